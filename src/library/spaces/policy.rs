//! Decides which spaces may leave this machine.
//!
//! `SavedSpaces::excludes` is the rule. The network applies it directly, and everything else
//! through `SpacePolicy`, which gathers its inputs. Tombstones follow their space.

use std::collections::BTreeSet;
use std::fmt;

use consilience_crdt::model::SpaceName;
use serde::{Deserialize, Serialize};

use super::limits::list_spaces;

/// A way in which a space leaves this machine: see [`SavedSpaces::allows`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Channel {
    /// The network. The named spaces are `Config::spaces`, which replace the saved choice and
    /// the limits of the last server.
    Peers,
    /// A saved remote. The named spaces are those of the running node, which narrow the saved
    /// choice and the limits of the last server.
    Remote,
    /// A folder that is not saved. It gets exactly the named spaces, and ignores pauses.
    Exchange,
}

/// Why a space is not sent through a [`Channel`]. It is displayed as a few words.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Withheld {
    /// Its name starts with a dot.
    Local,
    /// This node has deleted its replica.
    Dropped,
    /// It is among [`SavedSpaces::paused`].
    Paused,
    /// It is not among [`SavedSpaces::chosen`].
    NotChosen,
    /// It is not among [`ServerLimits::spaces`].
    ServerLimit,
    /// Only the options of the running node or of the command exclude it, and they are not saved.
    NotNamed,
}

impl fmt::Display for Withheld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Local => "local",
            Self::Dropped => "dropped",
            Self::Paused => "paused",
            Self::NotChosen => "excluded by join",
            Self::ServerLimit => "excluded by the server's limits",
            Self::NotNamed => "excluded by the running program",
        })
    }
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
    /// Narrows [`SavedSpaces::chosen`] for peers and remotes. `None` stands for all spaces.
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

    /// Returns these limits, and the `saved` ones wherever these leave a setting open.
    pub(crate) fn or(&self, saved: &Self) -> Self {
        let listen = if self.listen.is_empty() {
            &saved.listen
        } else {
            &self.listen
        };
        Self {
            spaces: self.spaces.clone().or_else(|| saved.spaces.clone()),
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
    pub fn allows_all(&self, channel: Channel, named: Option<&[SpaceName]>) -> bool {
        let is_limited = named.is_some()
            || self.chosen.is_some()
            || channel != Channel::Exchange && self.limits.spaces.is_some();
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
        self.excludes(space, channel, named).is_none()
    }

    /// Returns why `space` is not selected. A saved reason goes first, because it lasts longer.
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
        let omits = |list: Option<&[SpaceName]>| list.is_some_and(|list| !is_in(list));
        let is_exchange = channel == Channel::Exchange;
        if self.paused.contains(space) && !is_exchange {
            return Some(Withheld::Paused);
        }

        let is_added = self.added.contains(space);
        let saved = if is_added {
            None
        } else if omits(self.chosen.as_deref()) {
            Some(Withheld::NotChosen)
        } else if omits(self.limits.spaces.as_deref()) && !is_exchange {
            Some(Withheld::ServerLimit)
        } else {
            None
        };
        match channel {
            Channel::Peers if is_added => None,
            _ if omits(named) => saved.or(Some(Withheld::NotNamed)),
            Channel::Peers | Channel::Exchange if named.is_some() => None,
            _ => saved,
        }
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

    /// Replaces [`SavedSpaces::chosen`].
    pub fn choose(&mut self, spaces: Vec<SpaceName>) {
        self.0.chosen = Some(SortedNames::new(spaces).0);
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

    /// See [`SavedSpaces::allows_all`].
    pub fn allows_all(&self, channel: Channel, named: Option<&SortedNames>) -> bool {
        let named = named.map(|names| names.0.as_slice());
        self.0.allows_all(channel, named)
    }
}
