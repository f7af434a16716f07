//! The well-known names in a store, and reads from a store that may be offline.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use consilience::Decision;
use consilience::{Error, ErrorKind, Membership, PeerState, SpaceName, Store};
use serde::Deserialize;

/// The space that holds the facts unless another one is named.
pub const DEFAULT_SPACE: &str = "default";
/// The file in a store's directory that holds its cluster key.
pub const CLUSTER_KEY_FILE: &str = "cluster.key";
/// The file in a store's directory that holds the identity of its node. It exists once a node
/// has run.
pub const NODE_KEY_FILE: &str = "network.key";
/// The file in a store's directory that lists the peers of its node.
pub const PEERS_FILE: &str = "peers.json";

/// A peer, as the node's state file lists it.
#[derive(Debug, Deserialize)]
pub struct SavedPeer {
    /// The peer id.
    pub id: String,
    /// The name chosen by the peer's operator. May be empty.
    #[serde(default)]
    pub name: String,
    /// When data last arrived from the peer. A running node may know a later time.
    pub last_contact: Option<SystemTime>,
    /// The id under which the peer writes. `None` until the peer has reported it.
    pub replica: Option<u64>,
    /// Whether the peer has been admitted or revoked.
    pub decision: Option<Decision>,
}

/// Reads the peers of the store in `directory` without starting a node, which would already sync.
/// A damaged file counts as empty.
pub fn saved_peers(directory: &Path) -> Vec<SavedPeer> {
    #[derive(Default, Deserialize)]
    struct Saved {
        peers: Vec<SavedPeer>,
    }

    let bytes = fs::read(directory.join(PEERS_FILE)).unwrap_or_default();
    serde_json::from_slice::<Saved>(&bytes)
        .unwrap_or_default()
        .peers
}

/// Returns whether other nodes may have the key in the store's own file, which remotes also use.
pub fn has_key_in_use(directory: &Path) -> bool {
    Membership::of(directory) != Membership::Private && directory.join(CLUSTER_KEY_FILE).exists()
}

/// Returns whether a peer in this state has answered, and is still reachable.
pub fn is_connected(state: PeerState) -> bool {
    matches!(state, PeerState::InSync | PeerState::Behind { .. })
}

/// Replaces an error of the given kind with the default value.
pub fn default_if<T: Default>(kind: ErrorKind, result: Result<T, Error>) -> Result<T, Error> {
    result.or_else(|error| {
        if error.kind() == kind {
            Ok(T::default())
        } else {
            Err(error)
        }
    })
}

/// Returns the default value if the network cannot answer: the store is not connected, or its
/// network thread is overloaded or has crashed.
pub fn default_if_offline<T: Default>(result: Result<T, Error>) -> Result<T, Error> {
    let kinds = [
        ErrorKind::NotConnected,
        ErrorKind::Timeout,
        ErrorKind::Closed,
    ];
    kinds
        .into_iter()
        .fold(result, |result, kind| default_if(kind, result))
}

/// The names of the spaces that are replicated.
pub fn shared_spaces(store: &Store) -> Result<Vec<SpaceName>, Error> {
    let mut shared = store.spaces()?;
    shared.retain(|space| !space.is_local());
    Ok(shared)
}

/// Describes the erasure requests that a store passes on when it joins a cluster, if it has any.
pub fn describe_erasures(store: &Store) -> Result<Option<&'static str>, Error> {
    let erasures = default_if(ErrorKind::ReadOnly, store.erasures())?;
    let description = "your recent erasures, which can drop the history on other machines";
    Ok((!erasures.is_empty()).then_some(description))
}
