//! The state of one node: what survives a restart, and what does not.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use consilience::net::proto::links::address::tcp;
use consilience::net::proto::membership::admission::Rules;
use consilience::net::proto::membership::clone_detection::Greeter;
use consilience::net::proto::{
    ClusterKey, ConnectionId, DialId, Keys, Offered, Saved, State, Subscription,
};
use consilience::writer::{Journal, SpaceVersions};
use consilience_crdt::model::{Actor, ReplicaId, SpaceName};
use libp2p::{Multiaddr, PeerId};

use super::connections::Connection;
use super::store::Store;
use super::streams::{Link, Served, Stream};
use super::writer::Writer;
use crate::Random;

pub const PORT: u16 = 4747;
/// The default of [`Machine::frame_time`], which is about 8 Mbit/s.
pub const FRAME_TIME: Duration = Duration::from_millis(30);

/// A host with one store.
pub struct Machine {
    pub address: Multiaddr,
    /// False behind a firewall that drops inbound connections.
    pub is_dialable: bool,
    /// While a machine is off, dials time out instead of being refused.
    pub is_powered: bool,
    /// The time that its link takes to send one frame of a long answer.
    pub frame_time: Duration,
    pub files: Files,
    pub store: Store,
    pub process: Option<Process>,
}

/// The identity, configuration and saved state of a node.
#[derive(Clone)]
pub struct Files {
    pub peer: PeerId,
    pub replica: ReplicaId,
    pub is_moved: bool,
    pub key: ClusterKey,
    pub entry_points: Vec<Multiaddr>,
    /// The configured spaces. `None` for all.
    pub spaces: Option<Vec<SpaceName>>,
    pub saved: Saved,
}

/// Identifies one run of a node. Events for an earlier run are dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ProcessId {
    pub node: usize,
    pub run: u64,
}

/// A running node: the state machine, and the state of its driver and transport.
pub struct Process {
    pub id: ProcessId,
    pub state: State,
    pub greeter: Greeter,
    pub writer: Writer,
    /// The actor of the application's writes.
    pub actor: Actor,
    /// Replaces `actor` in the spaces that have been added since the process started.
    pub new_actors: BTreeMap<SpaceName, Actor>,
    /// The spaces that are being dropped, and their events when local writes stopped.
    pub fences: BTreeMap<SpaceName, SpaceVersions>,
    /// Until this time, the decisions in force may differ from the stored member list.
    pub decisions_due: Duration,

    // The transport's copies, which change only through outputs.
    pub keys: Keys,
    pub rules: Rules,
    pub offered: Offered,
    pub subscription: Subscription,

    /// The dials in progress that name a peer.
    pub dials: BTreeMap<DialId, PeerId>,
    pub connections: BTreeMap<ConnectionId, Connection>,
    pub links: BTreeMap<PeerId, Link>,
    /// The streams on which peers pull.
    pub inbound: BTreeMap<PeerId, Stream>,
    /// The state of the latest inbound stream of each peer.
    pub served: BTreeMap<PeerId, Served>,
    pub journal: Journal,
    pub seen_gossip: BTreeSet<u64>,
}

impl Machine {
    pub fn new(node: usize, files: Files, store: Store) -> Self {
        let host = u16::try_from(node + 1).expect("a cluster fits in one subnet");
        let [high, low] = host.to_be_bytes();
        Self {
            address: tcp(Ipv4Addr::new(198, 18, high, low).into(), PORT),
            is_dialable: true,
            is_powered: true,
            frame_time: FRAME_TIME,
            files,
            store,
            process: None,
        }
    }
}

impl Process {
    pub fn neighbors(&self) -> Vec<PeerId> {
        self.links.keys().copied().collect()
    }

    pub fn connection_ids(&self) -> Vec<ConnectionId> {
        self.connections.keys().copied().collect()
    }

    pub fn connections_to(&self, peer: PeerId) -> Vec<ConnectionId> {
        self.connections
            .iter()
            .filter(|(_, connection)| connection.peer == peer)
            .map(|(id, _)| *id)
            .collect()
    }
}

pub fn generate_key(random: &mut Random) -> ClusterKey {
    ClusterKey(blake3::hash(&random.number().to_le_bytes()).into())
}

pub fn generate_peer_id(random: &mut Random) -> PeerId {
    // The multihash header of an identity hash with 8 bytes.
    let bytes = [&[0, 8][..], &random.number().to_le_bytes()].concat();
    PeerId::from_bytes(&bytes).expect("a short identity hash is a valid peer id")
}
