//! What one poll of a store has found, from which the status and the metrics are rendered.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{FeedCounters, Overlaps, PeerState, PeerStatus, SpaceName, SpacePlacement, Status};

/// The result of polling the store once.
pub struct Reading {
    pub is_connected: bool,
    /// Why the connection settings are not in effect, such as a missing key file.
    pub settings_problem: Option<String>,
    pub status: Status,
    pub peers: Vec<PeerStatus>,
    /// Empty if the store is not connected, or is open in a process of an older version.
    pub placements: BTreeMap<SpaceName, SpacePlacement>,
    pub feeds: Vec<FeedReading>,
    /// Changes since the previous reading, oldest first.
    pub changes: Vec<Value>,
}

/// The metrics of a space that has a cached feed.
pub struct FeedReading {
    pub space: SpaceName,
    pub counters: FeedCounters,
    pub beliefs: usize,
    /// Whether the feed shows nothing until a peer has sent the removals back.
    pub awaits_tombstones: bool,
    pub overlaps: Overlaps,
}

/// Whether all that is known about a peer is that it is running. Its heartbeats are relayed, and
/// its event count cannot be compared because it replicates other spaces. This state is permanent
/// and healthy in a large cluster with placed spaces.
pub fn is_only_alive(peer: &PeerStatus) -> bool {
    peer.through_others && peer.state == PeerState::Connecting
}
