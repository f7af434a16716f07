//! Decides which spaces may leave this machine.
//!
//! The network, remotes, folders and the prompts that list an upload all ask
//! [`SavedSpaces::allows`]. Tombstones follow their space, and a dropped space has nothing to send.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::ids::SpaceName;

/// The most application spaces that a node replicates through any channel.
pub const SPACES_MAX: usize = 1024;

/// A way in which a space leaves this machine: see [`SavedSpaces::allows`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Channel {
    /// The network. The named spaces are `Config::spaces`, which replace the saved choice.
    Peers,
    /// A saved remote. The named spaces are those of the running node, which narrow the choice.
    Remote,
    /// A folder that is not saved. It gets exactly the named spaces, and ignores pauses.
    Exchange,
}

/// The spaces that a store has been told to replicate, or not to: see
/// [`Cluster::saved_spaces`](crate::Cluster::saved_spaces). Dropped spaces are not listed.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SavedSpaces {
    /// Takes the place of `Config::spaces` where that is `None`. `None` stands for all spaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chosen: Option<Vec<SpaceName>>,
    /// Replicated, even if they are neither chosen nor configured.
    pub added: BTreeSet<SpaceName>,
    /// Kept in the store, but not replicated.
    pub paused: BTreeSet<SpaceName>,
}

impl SavedSpaces {
    /// Returns whether `space` may be sent through `channel`. `named` lists the spaces to which
    /// the caller's options limit the channel, if they do. A local space is never allowed.
    pub fn allows(&self, space: &SpaceName, channel: Channel, named: Option<&[SpaceName]>) -> bool {
        !space.is_local() && self.selects(space, channel, named)
    }

    /// Returns whether [`SavedSpaces::allows`] holds for every space that is not local.
    pub fn allows_all(&self, channel: Channel, named: Option<&[SpaceName]>) -> bool {
        let is_limited = named.is_some() || self.chosen.is_some();
        !is_limited
            && self
                .paused
                .iter()
                .all(|space| self.selects(space, channel, None))
    }

    /// Returns whether a node without `Config::spaces` selects `space`.
    pub fn includes(&self, space: &SpaceName) -> bool {
        self.selects(space, Channel::Peers, None)
    }

    /// Like `allows`, but treats a local space like any other.
    pub(crate) fn selects(
        &self,
        space: &SpaceName,
        channel: Channel,
        named: Option<&[SpaceName]>,
    ) -> bool {
        let is_in = |list: Option<&[SpaceName]>| list.is_none_or(|list| list.contains(space));
        let chosen = self.chosen.as_deref();
        let is_added = self.added.contains(space);
        let is_paused = self.paused.contains(space);
        match channel {
            Channel::Peers => !is_paused && (is_added || is_in(named.or(chosen))),
            Channel::Remote => !is_paused && (is_added || is_in(chosen)) && is_in(named),
            Channel::Exchange if named.is_some() => is_in(named),
            Channel::Exchange => is_added || is_in(chosen),
        }
    }
}
