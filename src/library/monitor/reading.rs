//! What one poll of a store has found, from which the status and the metrics are rendered.

use std::collections::BTreeMap;

use serde_json::Value;

use super::spaces::SpaceChanges;
use crate::writer::Latencies;
use crate::{ConfiguredPeer, FeedCounters, PeerState, PeerStatus, SpaceName, Status};

/// The result of polling the store once.
pub struct Reading {
    pub is_connected: bool,
    /// How to release the store, if it is a copy that is held.
    pub hold: Option<String>,
    /// Why the connection settings are not in effect, such as a missing key file.
    pub settings_problem: Option<String>,
    /// Whether readers get no beliefs, because the store has yet to sync with a configured peer.
    pub withholds_beliefs: bool,
    /// The status of the store, without its spaces.
    pub status: Status,
    pub spaces: SpaceChanges,
    /// How many of the log's space numbers are taken. `None` if another process has the store open.
    pub space_numbers: Option<usize>,
    /// The sums of the counters of all cached feeds, including those of dropped spaces.
    pub feed_totals: FeedCounters,
    /// Descriptions of the damage to the log and to internal spaces.
    pub damage: Vec<String>,
    pub peers: Vec<PeerStatus>,
    /// Empty if the store is not connected.
    pub configured_peers: Vec<ConfiguredPeer>,
    /// The spaces that should replicate and do not, each with the limit that prevents it.
    pub stranded: BTreeMap<SpaceName, Option<String>>,
    /// `None` for a store in memory, or if the file system does not tell.
    pub free_bytes: Option<u64>,
    pub commit_latencies: Latencies,
    /// `None` if the requests cannot be read.
    pub unfinished_erasures: Option<usize>,
    /// Changes since the previous reading, oldest first.
    pub changes: Vec<Value>,
}

/// Whether all that is known about a peer is that it is running. Its heartbeats are relayed, and
/// its event count cannot be compared because it replicates other spaces. This state is permanent
/// and healthy in a large cluster with placed spaces.
pub fn is_only_alive(peer: &PeerStatus) -> bool {
    peer.through_others && peer.state == PeerState::Connecting
}
