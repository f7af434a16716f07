//! [`SpacePolicy`]: whether a space leaves this machine, given all that can limit it.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use consilience_crdt::model::SpaceName;

use crate::error::{ErrorReason, Result};
use crate::spaces::{Channel, SortedSpaces, SpaceLists, Withheld};
use crate::store::handle::Store;

type Filter = dyn Fn(&SpaceName) -> bool + Send + Sync + UnwindSafe + RefUnwindSafe;

/// Combines the saved settings of a store with its drops and the options of one command. Returned
/// by [`Cluster::space_policy`](crate::Cluster::space_policy).
///
/// Remotes, exchanges, prompts and warnings all ask this policy.
#[derive(Clone)]
pub struct SpacePolicy {
    store: Store,
    saved: SortedSpaces,
    /// The space that the user has named, which is sent whatever the saved settings are.
    pub(crate) requested: Option<SpaceName>,
    /// If set, no space but one with this name is sent.
    pub(crate) only: Option<String>,
    /// If set, no space is sent unless this accepts it.
    pub(crate) filter: Option<Arc<Filter>>,
}

impl fmt::Debug for SpacePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpacePolicy")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

impl SpacePolicy {
    pub(crate) fn of(store: &Store) -> Result<Self> {
        Ok(Self {
            store: store.clone(),
            saved: SortedSpaces::new(store.cluster().saved_spaces()?),
            requested: None,
            only: None,
            filter: None,
        })
    }

    /// Reads the saved settings again, which other processes can change at any time. Returns
    /// whether any answer may have changed.
    #[cfg(feature = "exchange")]
    pub(crate) fn reload(&mut self) -> Result<bool> {
        let saved = SortedSpaces::new(self.store.cluster().saved_spaces()?);
        // A filter can change its answers at any time.
        Ok(std::mem::replace(&mut self.saved, saved) != self.saved || self.filter.is_some())
    }

    /// Returns why `space` is not sent, or `None` if it is.
    pub fn withholds(&self, space: &SpaceName) -> Option<Withheld> {
        match self.store.existing_space(space) {
            Err(error) if error.reason() == Some(ErrorReason::SpaceDropped) => {
                Some(Withheld::Dropped)
            }
            _ => self.excludes(space),
        }
    }

    /// Like [`SpacePolicy::withholds`], for a caller that skips dropped spaces itself.
    pub(crate) fn excludes(&self, space: &SpaceName) -> Option<Withheld> {
        if space.is_local() {
            return Some(Withheld::Local);
        }

        let is_other = matches!(&self.only, Some(only) if only != space.as_str());
        if is_other || matches!(&self.filter, Some(filter) if !filter(space)) {
            Some(Withheld::Excluded)
        } else if self.requested.as_ref() == Some(space) {
            None
        } else {
            self.saved.excludes(space, Channel::Peers, None)
        }
    }

    /// Returns whether the settings are sent, and with them the keys of the shared memories.
    pub fn sends_settings(&self) -> bool {
        self.only.is_none() && self.saved.saved().list().is_none()
    }

    /// Whether every space is sent, including those that this store has not seen.
    #[cfg(feature = "exchange")]
    pub(crate) fn sends_all(&self) -> bool {
        self.only.is_none()
            && self.filter.is_none()
            && self.saved.saved().allows_all(Channel::Peers, None)
    }

    /// Returns the policy for a command that names `space`, and so sends it in any case.
    #[must_use]
    pub fn requesting(self, space: Option<SpaceName>) -> Self {
        Self {
            requested: space,
            ..self
        }
    }

    /// Returns the policy for an exchange that names `space`, and so sends exactly that one.
    #[must_use]
    pub fn exchanging(self, space: Option<String>) -> Self {
        Self {
            requested: space.as_deref().and_then(|name| SpaceName::new(name).ok()),
            only: space,
            ..self
        }
    }

    /// Returns the policy that applies once `spaces` is the store's list, or it has none.
    #[must_use]
    pub fn choosing(mut self, spaces: Option<Vec<SpaceName>>) -> Self {
        let mut saved = self.saved.saved().clone();
        saved.set_lists(SpaceLists {
            chosen: spaces,
            named: None,
        });
        self.saved = SortedSpaces::new(saved);
        self
    }
}
