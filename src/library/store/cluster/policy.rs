//! [`SpacePolicy`]: whether a space leaves this machine, given all that can limit it.

use std::fmt;

use consilience_crdt::model::SpaceName;

use crate::spaces::{Channel, SortedNames, SortedSpaces, Withheld};
use crate::store::handle::Store;
use crate::writer::ErrorReason;

/// Combines the saved settings of a store, its running node and its drops. Returned by
/// [`Cluster::space_policy`](crate::Cluster::space_policy).
///
/// Remotes, prompts and warnings all ask [`SpacePolicy::withholds`].
#[derive(Clone)]
pub struct SpacePolicy {
    pub(crate) store: Store,
    pub(crate) saved: SortedSpaces,
    pub(crate) node: NodeSpaces,
    pub(crate) requested: Option<SpaceName>,
}

impl fmt::Debug for SpacePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpacePolicy")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

/// The spaces that a running node replicates.
#[derive(Clone, PartialEq)]
#[cfg_attr(not(feature = "net"), allow(dead_code))]
pub enum NodeSpaces {
    /// No node is running, or it follows the saved settings.
    Saved,
    Only(SortedNames),
}

impl SpacePolicy {
    /// Returns why `space` is not sent through `channel`, or `None` if it is.
    pub fn withholds(&self, space: &SpaceName, channel: Channel) -> Option<Withheld> {
        match self.store.existing_space(space) {
            Err(error) if error.reason() == Some(ErrorReason::SpaceDropped) => {
                Some(Withheld::Dropped)
            }
            _ => self.excludes(space, channel),
        }
    }

    /// Like [`SpacePolicy::withholds`], for a caller that skips dropped spaces itself.
    pub(crate) fn excludes(&self, space: &SpaceName, channel: Channel) -> Option<Withheld> {
        if space.is_local() {
            return Some(Withheld::Local);
        }
        match channel {
            Channel::Exchange => {
                let requested = self.requested.clone();
                let requested = requested.map(|space| SortedNames::new(vec![space]));
                self.saved.excludes(space, channel, requested.as_ref())
            }
            Channel::Remote if self.requested.as_ref() == Some(space) => None,
            _ => self.saved.excludes(space, channel, self.running()),
        }
    }

    /// Whether no setting keeps any space from a remote, including spaces that this store has not
    /// seen.
    pub(crate) fn sends_all_to_remotes(&self) -> bool {
        self.saved.allows_all(Channel::Remote, self.running())
    }

    /// Whether two policies of one store exclude the same spaces for the same reasons.
    pub(crate) fn has_rules_of(&self, other: &Self) -> bool {
        self.saved == other.saved && self.node == other.node && self.requested == other.requested
    }

    fn running(&self) -> Option<&SortedNames> {
        match &self.node {
            NodeSpaces::Saved => None,
            NodeSpaces::Only(spaces) => Some(spaces),
        }
    }

    /// Returns the policy for a command that names `space`. Remotes get that space whatever the
    /// limits are, and an exchange sends no other.
    #[must_use]
    pub fn requesting(self, space: Option<SpaceName>) -> Self {
        Self {
            requested: space,
            ..self
        }
    }

    /// Returns the policy that applies once the running node has stopped.
    #[must_use]
    pub fn ignoring_node(self) -> Self {
        Self {
            node: NodeSpaces::Saved,
            ..self
        }
    }

    /// Returns the policy that applies after [`choose_spaces`](crate::Cluster::choose_spaces).
    #[must_use]
    pub fn choosing(mut self, spaces: Vec<SpaceName>) -> Self {
        self.saved.choose(spaces);
        self
    }
}
