//! Whether a store belongs to a cluster, and through which channels.
//!
//! Every node creates keys, even that of a command which then fails. Before it does, the network
//! therefore marks a store that has never used it, in `peers.json`. An invitation, a new key, a server
//! or an authenticated connection clears the mark. Without a mark, the store's files show its
//! membership.

use std::path::Path;

use super::files::{NETWORK_KEY, is_key_in_use, is_networked};
use super::keyring::Keyring;

/// How a store is connected to other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Membership {
    /// No other node has the store's key or its data.
    Private,
    /// The store syncs through folders or remotes, and has never used the network.
    RemotesOnly,
    /// The store has run a server, issued a ticket, joined or reached a peer.
    Networked,
    /// The store has left its cluster, and has neither invited nor joined since.
    Left,
}

impl Membership {
    /// Reads the membership of the store in `directory`, which need not be open.
    pub fn of(directory: &Path) -> Self {
        let has_node = directory.join(NETWORK_KEY).exists();
        // Whatever needs the key reports damage to its records.
        if has_node && Keyring::of(Some(directory)).has_left() == Ok(true) {
            Self::Left
        } else if is_networked(directory) {
            Self::Networked
        } else if is_key_in_use(directory) {
            Self::RemotesOnly
        } else {
            Self::Private
        }
    }

    /// Whether the store has ever been part of a network. Only then do programs start its node
    /// without being asked.
    pub fn has_used_network(self) -> bool {
        matches!(self, Self::Networked | Self::Left)
    }
}
