//! Validates edits and plans their writes.

mod removals;
mod statements;

use std::sync::Arc;

use self::removals::Removals;
pub(super) use self::removals::has_outlived;
use self::statements::Statements;
pub use self::statements::{Applied, HOW_TO_CORRECT, Secrets};
use super::commit::{Committed, Plan, Retraction};
use super::edit::Edit;
use super::resolve::Resolver;
use super::session::Session;
use crate::error::Result;
use crate::graph::cache::ViewCache;
use crate::graph::deleter::deleter_name;

/// The edits of one request. Nothing is written before [`Batch::commit`].
pub struct Batch {
    resolver: Resolver,
    session: Arc<Session>,
    trash: Arc<ViewCache>,
    secrets: Secrets,
    plan: Plan,
}

impl Batch {
    /// `trash` caches the graph of the space's tombstones.
    pub(super) fn new(resolver: Resolver, session: Arc<Session>, trash: Arc<ViewCache>) -> Self {
        Self {
            resolver,
            session,
            trash,
            secrets: Secrets::RefusedIfShared,
            plan: Plan::default(),
        }
    }

    /// Looks up facts as they are without this batch.
    pub fn resolver(&self) -> &Resolver {
        &self.resolver
    }

    /// Lets a shared memory accept the following statements although they look like secrets.
    pub fn allow_secrets(&mut self) {
        self.secrets = Secrets::Allowed;
    }

    /// Adds a message to the result of the commit.
    pub fn warn(&mut self, warning: Option<String>) {
        self.plan.warnings.extend(warning);
    }

    /// Adds an edit. After an error, the batch must be dropped.
    pub fn apply(&mut self, edit: Edit<'_>) -> Result<Applied> {
        let Self {
            resolver,
            session,
            trash,
            secrets,
            plan,
        } = self;
        let removals = Removals { resolver, trash };
        let mut statements = Statements {
            resolver,
            session,
            secrets: *secrets,
            plan,
        };

        match edit {
            Edit::Entity { name, kind, source } => return statements.entity(name, kind, &source),
            Edit::State {
                entity,
                text,
                source,
            } => return statements.state(entity, text, &source),
            Edit::Succeed {
                entity,
                text,
                inherited,
            } => return statements.succeed(entity, text, inherited),
            Edit::Relation(relation) => statements.relation(relation)?,
            Edit::Correct { fact, text } => statements.correct(fact, text, &removals)?,
            Edit::Assign { fact, place } => statements.assign(fact, place)?,
            Edit::Pin {
                fact,
                is_pinned,
                personal,
            } => statements.pin(fact, is_pinned, personal)?,
            Edit::Revise {
                fact,
                entity,
                text,
                episodes,
            } => statements.revise(fact, entity, text, episodes)?,
            Edit::Retract {
                id,
                episodes,
                restored,
            } => plan.retractions.push(Retraction {
                id: id.clone(),
                episodes: episodes.clone(),
                restored: restored.map(Into::into),
                is_retired: resolver.is_retired(id.as_str())?,
            }),
            Edit::Delete(id) => removals.delete(plan, id)?,
            Edit::Restore(id) => removals.restore(plan, id)?,
            Edit::Erase { ids, timeout } => removals.erase(plan, ids, timeout)?,
            Edit::ErasePins { ids, personal } => removals.erase_pins(plan, ids, personal)?,
            Edit::EraseSpace { timeout } => plan.space_erasure = Some(timeout),
        }
        Ok(Applied::Planned)
    }

    /// Returns the ids of all patterns that the batch erases.
    pub fn erased_ids(&self) -> Vec<String> {
        self.plan
            .erasure
            .iter()
            .flat_map(|erasure| erasure.ids.clone())
            .collect()
    }

    /// Writes the edits. All statements and corrections are one atomic write.
    pub fn commit(self) -> Result<Committed> {
        self.plan
            .commit(self.resolver.space(), &deleter_name(self.session.name()))
    }
}
