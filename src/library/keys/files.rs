//! The files in a store's directory that show with whom it syncs. Reading them needs no key.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;
use std::{fs, io};

use serde::Deserialize;
use serde::de::IgnoredAny;

/// The file in the store's directory that holds the node's private key. Created on first connect.
pub const NETWORK_KEY: &str = "network.key";
/// The file in the store's directory that holds its cluster key.
pub(super) const CLUSTER_KEY: &str = "cluster.key";
/// The file in the store's directory that holds the saved state of its node.
pub const PEERS: &str = "peers.json";
/// An empty file, which records that a marked store has used its key for a folder or a remote.
const KEY_IN_USE: &str = "key-in-use";
/// An empty file that each exchange with a shared folder touches.
pub const LAST_EXCHANGE: &str = "last-exchange";
/// The directory with one subdirectory for each remote that the store has synced with.
const REMOTES: &str = "remotes";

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
        || !is_networked(directory) && is_key_in_use(directory)
}

/// Whether the store has run a node that has used the network.
pub(super) fn is_networked(directory: &Path) -> bool {
    directory.join(NETWORK_KEY).exists() && !is_marked(directory)
}

/// Whether a folder or a remote uses the key of a store that is not [networked](is_networked).
pub(super) fn is_key_in_use(directory: &Path) -> bool {
    let name = if is_marked(directory) {
        KEY_IN_USE
    } else {
        CLUSTER_KEY
    };
    directory.join(name).exists()
}

/// A contact overrides the mark, in case a full disk has kept the node from clearing it.
fn is_marked(directory: &Path) -> bool {
    let saved = Saved::read(directory).unwrap_or_default();
    saved.is_private && saved.peers.iter().all(|peer| peer.last_contact.is_none())
}

/// Returns whether the content of [`CLUSTER_KEY`] is a shared key. Only such a key is JSON.
pub fn is_shared_key(content: &[u8]) -> bool {
    content.starts_with(b"{")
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
