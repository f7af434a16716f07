//! Decides which spaces may leave this machine.
//!
//! A store has one list of spaces, which peers, remotes and exchanges all follow: the one that a
//! program or a command has named last, or else the one chosen for a join. Added spaces extend the
//! list, and paused ones leave it. `SavedSpaces::excludes` is that rule. The network applies it
//! directly, and everything else through `SpacePolicy`. Tombstones follow their space.

use std::collections::BTreeSet;
use std::fmt;

use consilience_crdt::model::SpaceName;
use serde::{Deserialize, Serialize};

use super::limits::list_spaces;

/// A way in which a space leaves this machine. All channels follow the saved settings, and differ
/// only in what it means to name spaces: see [`SavedSpaces::allows`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Channel {
    /// The network. The named spaces replace the saved list.
    Peers,
    /// A saved remote. The named spaces narrow the saved list.
    Remote,
    /// A folder that is not saved. It gets exactly the named spaces, even paused ones.
    Exchange,
}

/// Why a space does not leave this machine. It is displayed as a few words.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Withheld {
    /// Its name starts with a dot.
    Local,
    /// This node has deleted its replica.
    Dropped,
    /// It is among [`SavedSpaces::paused`].
    Paused,
    /// It is not on the store's [list](SavedSpaces::list).
    Excluded,
}

impl fmt::Display for Withheld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Local => "local",
            Self::Dropped => "dropped",
            Self::Paused => "paused",
            Self::Excluded => "excluded",
        })
    }
}

/// The spaces that a store has been told to replicate, or not to: see
/// [`Cluster::saved_spaces`](crate::Cluster::saved_spaces). Dropped spaces are not listed.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SavedSpaces {
    /// The spaces that were chosen for a join, which apply unless [`ServerLimits::spaces`] has
    /// replaced them. `None` stands for all spaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chosen: Option<Vec<SpaceName>>,
    /// Replicated, even if they are not on the list.
    pub added: BTreeSet<SpaceName>,
    /// Kept in the store, but not replicated.
    pub paused: BTreeSet<SpaceName>,
    /// The limits of the last server that ran the node.
    #[serde(skip_serializing_if = "ServerLimits::is_empty")]
    pub limits: ServerLimits,
    /// Where `limits.spaces` comes from. A file from before format 5 does not say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) named_by: Option<NamedBy>,
    /// In stored form, the digest of the lists, which have a file of their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lists_digest: Option<String>,
}

/// What has named the spaces of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NamedBy {
    /// A command or a call, whose list stays until another one replaces or lifts it.
    Call,
    /// A server's configuration, whose list also ends when it is deleted there.
    Configuration,
}

/// The lists of a store, without its added and paused spaces.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SpaceLists {
    /// See [`SavedSpaces::chosen`].
    pub chosen: Option<Vec<SpaceName>>,
    /// See [`ServerLimits::spaces`].
    pub named: Option<(Vec<SpaceName>, NamedBy)>,
}

/// The limits of a store's node. Programs inherit each of them that their own `Config` leaves open.
/// Only `consilience serve` and a `Host` save addresses and mDNS.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServerLimits {
    /// The spaces that a program or a command has named last. They replace
    /// [`SavedSpaces::chosen`], which applies if this is `None`.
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

    /// Returns these addresses and this choice of mDNS, or the `saved` ones if they are left open.
    pub(crate) fn or(&self, saved: &Self) -> Self {
        let listen = if self.listen.is_empty() {
            &saved.listen
        } else {
            &self.listen
        };
        Self {
            spaces: saved.spaces.clone(),
            listen: listen.clone(),
            no_mdns: self.no_mdns || saved.no_mdns,
        }
    }

    /// Returns those of these limits that `new` removes or widens.
    #[doc(hidden)]
    #[must_use]
    pub fn lifted_by(&self, new: &Self) -> Self {
        let mut lifted = self.clone();
        if let (Some(old), Some(new)) = (&self.spaces, &new.spaces)
            && new.iter().all(|space| old.contains(space))
        {
            lifted.spaces = None;
        }
        if !new.listen.is_empty() && new.listen.iter().all(|own| self.listen.contains(own)) {
            lifted.listen.clear();
        }
        lifted.no_mdns &= !new.no_mdns;
        lifted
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
                parts.push(format!("only the spaces {}", list_spaces(spaces)));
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
    pub fn allows_all(&self, _channel: Channel, named: Option<&[SpaceName]>) -> bool {
        named.is_none() && self.list().is_none() && self.paused.is_empty()
    }

    /// Returns the spaces to which the store is limited, before additions and pauses. `None` stands
    /// for all spaces.
    ///
    /// A store with a list also keeps its [settings](crate::Cluster::settings), which hold the keys
    /// of its shared memories.
    pub fn list(&self) -> Option<&[SpaceName]> {
        self.limits.spaces.as_deref().or(self.chosen.as_deref())
    }

    pub(crate) fn lists(&self) -> SpaceLists {
        let named_by = self.named_by.unwrap_or(NamedBy::Call);
        SpaceLists {
            chosen: self.chosen.clone(),
            named: self.limits.spaces.clone().map(|spaces| (spaces, named_by)),
        }
    }

    pub(crate) fn set_lists(&mut self, lists: SpaceLists) {
        self.chosen = lists.chosen;
        (self.limits.spaces, self.named_by) = lists.named.unzip();
    }

    /// Converts a file without `named_by`, in which both lists apply.
    #[must_use]
    pub(crate) fn upgraded(mut self) -> Self {
        if let (None, Some(chosen), Some(named)) =
            (self.named_by, &self.chosen, &mut self.limits.spaces)
        {
            let chosen = BTreeSet::from_iter(chosen);
            named.retain(|space| chosen.contains(space));
        }
        self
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
        self.excludes(space, channel, named).is_none()
    }

    /// Returns why `space` is not selected.
    pub(crate) fn excludes(
        &self,
        space: &SpaceName,
        channel: Channel,
        named: Option<&[SpaceName]>,
    ) -> Option<Withheld> {
        self.excludes_by(space, channel, named, |list| list.contains(space))
    }

    /// Like `excludes`, with a function that looks `space` up in a list.
    fn excludes_by(
        &self,
        space: &SpaceName,
        channel: Channel,
        named: Option<&[SpaceName]>,
        is_in: impl Fn(&[SpaceName]) -> bool,
    ) -> Option<Withheld> {
        let is_added = self.added.contains(space);
        let is_selected = match (channel, named.map(&is_in)) {
            (Channel::Exchange, Some(true)) => true,
            _ if self.paused.contains(space) => return Some(Withheld::Paused),
            (Channel::Peers, Some(is_named)) => is_named || is_added,
            (_, Some(false)) => false,
            _ => is_added || self.list().is_none_or(is_in),
        };
        (!is_selected).then_some(Withheld::Excluded)
    }
}

/// A list of spaces in ascending order.
#[derive(Clone, PartialEq)]
pub struct SortedNames(Vec<SpaceName>);

impl SortedNames {
    pub fn new(mut names: Vec<SpaceName>) -> Self {
        names.sort_unstable();
        Self(names)
    }
}

/// [`SavedSpaces`] for a caller that decides about many spaces. A decision takes logarithmic time.
#[derive(Clone, PartialEq, Default)]
pub struct SortedSpaces(SavedSpaces);

impl SortedSpaces {
    pub fn new(mut saved: SavedSpaces) -> Self {
        for list in saved.chosen.iter_mut().chain(&mut saved.limits.spaces) {
            list.sort_unstable();
        }
        Self(saved)
    }

    pub fn saved(&self) -> &SavedSpaces {
        &self.0
    }

    /// See [`SavedSpaces::excludes`].
    pub fn excludes(
        &self,
        space: &SpaceName,
        channel: Channel,
        named: Option<&SortedNames>,
    ) -> Option<Withheld> {
        let named = named.map(|names| names.0.as_slice());
        let is_in = |list: &[SpaceName]| list.binary_search(space).is_ok();
        self.0.excludes_by(space, channel, named, is_in)
    }
}
