//! [`Memory`], the handle for the facts in one space.

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;

use consilience::{Pattern, Space, Store};

use super::apply::Batch;
use super::commit::Committed;
use super::edit::Edit;
use super::resolve::Resolver;
use super::session::Session;
use crate::error::Result;
use crate::graph::cache::ViewCache;
use crate::graph::view::GraphView;
use crate::search::searcher::Searcher;

/// The facts in one space.
///
/// The first edit reads the whole space. Later edits through the same handle only read what has
/// changed.
///
/// In a shared store, a write that appears to contain a [secret](crate::find_secret) fails without
/// changing anything.
pub struct Memory {
    space: Space,
    searcher: Searcher,
    pub(super) session: Arc<Session>,
    view: ViewCache,
    trash: Arc<ViewCache>,
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memory")
            .field("space", &self.space)
            .finish_non_exhaustive()
    }
}

impl Memory {
    /// Opens the facts in `space`. Call [`Memory::start_session`] before the first write.
    pub fn new(space: Space) -> Self {
        Self {
            searcher: Searcher::new(space.clone()),
            space,
            session: Session::new().into(),
            view: ViewCache::default(),
            trash: Arc::default(),
        }
    }

    /// Returns the space that holds the facts.
    pub fn space(&self) -> &Space {
        &self.space
    }

    /// Returns the searcher for these facts.
    pub fn searcher(&self) -> &Searcher {
        &self.searcher
    }

    /// Sets the session name for all later writes. Only the first call has an effect.
    ///
    /// A short hash suffix distinguishes sessions of clients with the same name.
    pub fn start_session(&self, name: &str) {
        self.session.start(name);
    }

    /// Declares that a person gives the commands, whose pins are in the `personal` store. A fact
    /// then keeps its pin when it moves to another memory, or is merged with a shared fact. Never
    /// call this for an assistant.
    pub fn act_for_user(&self, personal: &Store) {
        self.session.user.get_or_init(|| personal.clone());
    }

    /// Returns the current graph, including changes from other nodes: see [`ViewCache::current`].
    pub(crate) fn view(&self) -> Result<Arc<GraphView>> {
        self.view.current(&self.space)
    }

    /// Starts a batch of edits.
    pub(crate) fn batch(&self) -> Result<Batch> {
        self.batch_in(self.view()?)
    }

    /// Like [`Memory::batch`], with an earlier view. A large import thus need not load its writes.
    pub(crate) fn batch_in(&self, view: Arc<GraphView>) -> Result<Batch> {
        let resolver = Resolver::new(&self.space, view)?;
        Ok(Batch::new(
            resolver,
            self.session.clone(),
            self.trash.clone(),
        ))
    }

    /// Commits `edits` as one batch.
    pub(super) fn apply<'a>(&self, edits: impl IntoIterator<Item = Edit<'a>>) -> Result<Committed> {
        let mut batch = self.batch()?;
        for edit in edits {
            batch.apply(edit)?;
        }
        batch.commit()
    }

    /// Replaces the text of a fact on all nodes. If another fact of the same entity already has
    /// the new text, that fact takes over the projects and the pin of `old`, which is deleted.
    ///
    /// Fails if the text is blank, or if the fact has been deleted.
    pub fn correct(&self, old: &Pattern, text: &str) -> Result<()> {
        self.correct_with_warnings(old, text).map(drop)
    }

    /// Like [`Memory::correct`], but returns a warning if either text appears to contain a secret,
    /// or if a pin could not be kept.
    pub fn correct_with_warnings(&self, old: &Pattern, text: &str) -> Result<Vec<String>> {
        Ok(self.apply([Edit::Correct { fact: old, text }])?.warnings)
    }

    /// Deletes patterns so that they can be restored, and returns how many existed.
    pub fn forget<P: AsRef<str>>(&self, ids: impl IntoIterator<Item = P>) -> Result<usize> {
        let ids: Vec<P> = ids.into_iter().collect();
        Ok(self
            .apply(ids.iter().map(|id| Edit::Delete(id.as_ref())))?
            .deleted)
    }

    /// Restores deleted facts on all nodes, along with the entities that they belong to. A fact
    /// that has been stated again stays as it is. Of several deletions of one fact, the latest is
    /// undone.
    pub fn bring_back<P: AsRef<str>>(&self, ids: impl IntoIterator<Item = P>) -> Result<()> {
        let mut deletions = Vec::new();
        for id in ids {
            deletions.push((self.space.trash().get(&id)?.map(|deletion| deletion.at), id));
        }
        deletions.sort_by_key(|(at, _)| Reverse(*at));
        self.apply(deletions.iter().map(|(_, id)| Edit::Restore(id.as_ref())))
            .map(drop)
    }
}
