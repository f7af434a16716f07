//! What other threads can ask the driver.

use std::sync::mpsc::SyncSender;

use consilience_crdt::model::SpaceName;
use libp2p::{Multiaddr, PeerId};

use super::proto::Command;
use crate::process::PlacementCursor;
use crate::writer::Result;

/// Receives the encoded response. The caller may have stopped waiting for it.
pub type Reply = SyncSender<Result<Vec<u8>>>;

pub enum Request {
    Query(Query),
    Command(Command),
    /// Restarts the network with new ids, as a clone that was made at this time, in milliseconds
    /// since the Unix epoch.
    Separate(Option<u64>),
    /// Switches to a successor of the ordinary key that is current at that moment.
    RotateKey,
    /// Records that the store is a member of its cluster.
    EndPrivacy,
    /// Switches to the key in the store's key file, if that has changed.
    ReloadKey,
    /// Connects to a node of this cluster, with the key that is current at that moment.
    Dial(PeerId, Vec<Multiaddr>),
}

/// A request that changes nothing, and is answered at once.
pub enum Query {
    PeerId,
    MemberList,
    ReplicaNames,
    SpaceFilter,
    Placement,
    PlacementChanges(Option<PlacementCursor>),
    Addresses,
    /// Creates a ticket with these addresses, or with the announced ones if there are none.
    Invite(Vec<Multiaddr>),
    Peers,
    ConfiguredPeers,
    /// Whether the nodes behind this configured host name are answering.
    IsAnswering(Multiaddr),
    ReplacedPeers,
    StrandedSpaces,
    KeepsLocal(SpaceName),
    FindPeer(String),
    Decisions,
    Admission,
}
