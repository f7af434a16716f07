//! Decides which spaces may leave this machine.
//!
//! The network, remotes, folders and the prompts that list an upload all ask
//! [`SavedSpaces::allows`]. Tombstones follow their space, and a dropped space has nothing to send.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::ids::SpaceName;

/// The most application spaces that a node replicates through any channel.
pub const SPACES_MAX: usize = 1024;

/// A way in which a space leaves this machine: see [`SavedSpaces::allows`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Channel {
    /// The network. The named spaces are `Config::spaces`, which replace the saved choice and
    /// the limits of the last server.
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
    /// The limits of the last server that ran the node.
    #[serde(skip_serializing_if = "ServerLimits::is_empty")]
    pub limits: ServerLimits,
}

/// The settings with which `consilience serve` or a `Host` has last limited a store's node. Other
/// programs inherit each of them that their own `Config` leaves open.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServerLimits {
    /// Narrows [`SavedSpaces::chosen`] for [`Channel::Peers`]. `None` stands for all spaces.
    pub spaces: Option<Vec<SpaceName>>,
    /// The addresses to listen on. Empty for all interfaces.
    pub listen: Vec<String>,
    /// Whether discovery on the local network is turned off.
    pub no_mdns: bool,
}

impl ServerLimits {
    /// Returns whether nothing is limited.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Lists the limits in words.
impl fmt::Display for ServerLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        match self.spaces.as_deref() {
            None => {}
            Some([]) => parts.push("only added spaces".into()),
            Some(spaces) => {
                let names: Vec<_> = spaces.iter().map(SpaceName::as_str).collect();
                parts.push(format!("only the spaces {}", names.join(", ")));
            }
        }
        if !self.listen.is_empty() {
            parts.push(format!("listening on {}", self.listen.join(", ")));
        }
        if self.no_mdns {
            parts.push("no mDNS".into());
        }
        f.write_str(&parts.join("; "))
    }
}

impl SavedSpaces {
    /// Returns whether `space` may be sent through `channel`. `named` lists the spaces to which
    /// the caller's options limit the channel, if they do. A local space is never allowed.
    pub fn allows(&self, space: &SpaceName, channel: Channel, named: Option<&[SpaceName]>) -> bool {
        !space.is_local() && self.selects(space, channel, named)
    }

    /// Returns whether [`SavedSpaces::allows`] holds for every space that is not local.
    pub fn allows_all(&self, channel: Channel, named: Option<&[SpaceName]>) -> bool {
        let is_limited = named.is_some()
            || self.chosen.is_some()
            || channel == Channel::Peers && self.limits.spaces.is_some();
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
        let inherited = self.limits.spaces.as_deref().filter(|_| named.is_none());
        match channel {
            Channel::Peers => {
                !is_paused && (is_added || is_in(named.or(chosen)) && is_in(inherited))
            }
            Channel::Remote => !is_paused && (is_added || is_in(chosen)) && is_in(named),
            Channel::Exchange if named.is_some() => is_in(named),
            Channel::Exchange => is_added || is_in(chosen),
        }
    }
}
