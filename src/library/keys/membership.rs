//! Whether a store belongs to a cluster, and through which channels.
//!
//! Every node creates keys, even that of a command which then fails. Before it does, the network
//! therefore marks a store that has never used it, in [`PEERS`]. An invitation, a new key, a server
//! or an authenticated connection clears the mark. Without a mark, the store's files show its
//! membership.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;
use std::{fs, io};

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::keyring::{CLUSTER_KEY, Keyring, NETWORK_KEY};

/// The file in the store's directory that holds the saved state of its node.
pub const PEERS: &str = "peers.json";
/// An empty file, which records that a marked store has used its key for a folder or a remote.
const KEY_IN_USE: &str = "key-in-use";
/// An empty file that each exchange with a shared folder touches.
pub const LAST_EXCHANGE: &str = "last-exchange";
/// The directory with one subdirectory for each remote that the store has synced with.
const REMOTES: &str = "remotes";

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
        let exists = |name| directory.join(name).exists();
        let (is_marked, has_node) = (is_marked(directory), exists(NETWORK_KEY));
        // Whatever needs the key reports damage to its records.
        if has_node && Keyring::of(Some(directory)).has_left() == Ok(true) {
            Self::Left
        } else if has_node && !is_marked {
            Self::Networked
        } else if exists(if is_marked { KEY_IN_USE } else { CLUSTER_KEY }) {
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

/// Whether a node has saved its state in `directory`. Starting another one then creates no keys.
pub fn has_run_node(directory: &Path) -> bool {
    directory.join(NETWORK_KEY).exists() || directory.join(PEERS).exists()
}

/// Records that a folder or a remote uses the key of the store in `directory`, if its files would
/// not show that.
pub fn record_exchange(directory: &Path) -> io::Result<()> {
    let path = directory.join(KEY_IN_USE);
    if is_marked(directory) && !path.exists() {
        crate::platform::write_store_file(&path, "")?;
    }
    Ok(())
}

/// Whether the store in `directory` knows another node, or has synced with a folder or a remote. A
/// list of peers that cannot be read may have some.
pub(super) fn has_peers_or_remotes(directory: &Path) -> bool {
    let has_peers = match Saved::read(directory) {
        Ok(saved) => !saved.peers.is_empty() || !saved.configured.is_empty(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    };
    has_peers || has_remotes(directory) || directory.join(LAST_EXCHANGE).exists()
}

/// Whether a remote or a folder uses the key in the store's own file. The exchanges of a store that
/// has used the network do not show that, because they may have had a key file.
pub(super) fn has_remotes(directory: &Path) -> bool {
    let remotes = fs::read_dir(directory.join(REMOTES)).into_iter().flatten();
    remotes.flatten().any(|remote| remote.path().is_dir())
        || Membership::of(directory) == Membership::RemotesOnly
}

/// A contact overrides the mark, in case a full disk has kept the node from clearing it.
fn is_marked(directory: &Path) -> bool {
    let saved = Saved::read(directory).unwrap_or_default();
    saved.is_private && saved.peers.iter().all(|peer| peer.last_contact.is_none())
}

/// The part of [`PEERS`] that shows the membership.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Saved {
    is_private: bool,
    peers: Vec<Peer>,
    configured: BTreeMap<String, Option<IgnoredAny>>,
}

#[derive(Deserialize)]
struct Peer {
    last_contact: Option<SystemTime>,
}

impl Saved {
    fn read(directory: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(directory.join(PEERS))?)?)
    }
}
