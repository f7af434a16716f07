//! Everything that can happen to a node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use consilience_crdt::model::{ReplicaId, SpaceName};
use consilience_crdt::replica::Outcome;
use libp2p::{Multiaddr, PeerId};

use super::ids::{CallId, ConnectionId, DialId};
use super::membership::admission::Decisions;
use super::membership::key::ClusterKey;
use super::membership::ticket::Ticket;
use super::sync::offer::ReceivedOffer;
use super::sync::progress::Comparison;
use super::wire::{ControlMessage, Hello};
use crate::error::Result;
use crate::process::{Admission, Arrivals, Decision, Traffic};
use crate::writer::{ReplicaCheck, SpaceVersions};

/// An event for [`State::handle`](super::State::handle).
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Input {
    /// Must arrive every [`TICK`](super::TICK).
    Tick,
    /// The application wants something done. Each command is answered exactly once.
    Command(CallId, Command),

    /// The peers that have answered for all lost data, or `None` if none has to. All other nodes
    /// are dialed, even in a large cluster.
    Heard(Option<BTreeSet<PeerId>>),

    /// The node has started listening on this port.
    Listening(u16),
    /// This node's addresses have changed. `announced` are those that peers are told about, and
    /// `all` includes those at which peers have observed this node.
    LocalAddresses {
        listeners: Vec<Multiaddr>,
        all: Vec<Multiaddr>,
        announced: Vec<Multiaddr>,
    },
    /// A network interface has come up, so unreachable peers may be reachable again.
    NetworkChanged,
    /// mDNS has found nodes at these addresses.
    Discovered(Vec<Multiaddr>),
    /// The mDNS records of these addresses have expired.
    DiscoveryExpired(Vec<Multiaddr>),
    /// mDNS has found this node's own peer id at these addresses.
    OwnIdDiscovered(Vec<Multiaddr>),

    /// A dial has failed before a connection was established. There are no attempts if the
    /// peer is already being dialed.
    DialFailed(DialId, Vec<Attempt>),
    /// A dial has reached `owner` at an address of a different peer.
    AddressReassigned { address: Multiaddr, owner: PeerId },
    /// A connection is encrypted and authenticated. The peer may still refuse it.
    Connected(Connected),
    /// The peer has accepted a connection, and has reported the addresses on which it listens.
    Accepted {
        peer: PeerId,
        connection: ConnectionId,
        listen_addresses: Vec<Multiaddr>,
    },
    /// The total number of bytes that a connection has carried so far.
    Traffic {
        peer: PeerId,
        connection: ConnectionId,
        total: Traffic,
    },
    /// A connection has ended.
    Closed {
        peer: PeerId,
        connection: ConnectionId,
        reason: String,
    },

    /// The peer has opened a sync stream, which replaces its previous one.
    InboundStream(PeerId),
    /// This node has opened a sync stream to the peer.
    OutboundStream(PeerId),
    /// The peer does not support the sync protocol.
    Incompatible(PeerId),
    /// The peer does not support gossip.
    GossipUnsupported(PeerId),
    /// The peer has joined or left the gossip topic of all spaces.
    SharedTopic {
        /// The peer.
        peer: PeerId,
        /// Whether it has joined.
        is_subscribed: bool,
    },
    /// The peer has described itself.
    Hello(PeerId, Hello),
    /// The peer has sent a part of its list of spaces.
    Offer(PeerId, ReceivedOffer),
    /// The peer has sent a control message.
    Control(PeerId, ControlMessage),
    /// A control message for the peer was dropped, because its queue was full.
    NotSent(PeerId, ControlMessage),
    /// The peer has sent malformed or excessive data.
    Misbehaved { peer: PeerId, reason: String },
    /// The peer has started a pull. Its version vector was compared with ours just after `at`.
    Compared {
        peer: PeerId,
        space: SpaceName,
        at: Instant,
        comparison: Comparison,
    },
    /// Bytes have moved on the stream on which this node pulls from the peer.
    Transferred(PeerId, Transfer),
    /// Pulls by this node have ended.
    Pulled(Pulled),
    /// A poll by this node has ended.
    Polled(Polled),
    /// The store has committed this much more data from the peer.
    Arrived(PeerId, Arrivals),
    /// Gossip has shown that the peer has events of this space that this node is missing.
    GossipGap(PeerId, SpaceName),
    /// Gossip from the peer was dropped, because the store is overloaded.
    GossipDropped(PeerId, SpaceName),
    /// A clone handshake has ended.
    Encountered(Counterpart, Encounter),

    /// These spaces may have changed. After a change, this must arrive before any other input.
    StoredSpaces(StoredSpaces),
    /// The store has committed changes to a space, of which `local_events` were written here.
    /// `is_gossip` says that gossip has carried all of the changes, to or from this node.
    Committed {
        space: SpaceName,
        local_events: u64,
        is_gossip: bool,
    },
    /// A [`Job`](super::Job) has ended.
    JobDone(JobResult),
    /// The result of [`Save`](super::Output::Save) or of saving a key.
    Saved(Option<CallId>, Result<()>),
}

/// Some or all spaces of a store, including hidden and dropped ones. Each occurs at most once.
pub type StoredSpaces = Vec<(SpaceName, SpaceState)>;

/// The state of a space in the local store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceState {
    /// The space does not exist.
    Missing,
    /// The application space has been dropped.
    Dropped,
    /// The space has no events, or is a tombstone space that records no removal.
    Blank,
    /// The space has events.
    Used,
}

/// A request from the application. See the `Cluster` methods with the same names.
#[derive(Debug)]
pub enum Command {
    /// Joins the cluster of a ticket, unless this node already has peers in another one.
    Join(Ticket),
    /// Joins the cluster of a ticket, and leaves the current one.
    LeaveAndJoin(Ticket),
    /// Moves to the cluster with this key, without connecting to any of its nodes.
    JoinOffline {
        /// The key of that cluster.
        key: ClusterKey,
        /// Whether to leave a cluster in which this node has peers.
        replace: bool,
    },
    /// Leaves the cluster, and starts a new one with this key.
    Leave(ClusterKey),
    /// Replaces the cluster key with this one.
    RotateKey(ClusterKey),
    /// Admits or revokes a peer.
    Decide(PeerId, Decision),
    /// Forgets a peer that no longer exists.
    Forget(PeerId),
    /// Sets the admission policy.
    SetAdmission(Admission),
    /// Supplies the addresses of a configured host name, or why it has none.
    SetAddresses(Multiaddr, Result<Vec<Multiaddr>, String>),
    /// Sets this node's zone.
    SetZone(String),
    /// Refuses exactly these peers, to test a partition.
    Isolate(BTreeSet<PeerId>),
    /// Connects to an address, and waits up to this long to be in sync with the peer there.
    SyncWith(Multiaddr, Duration),
    /// Waits up to this long for all reachable nodes to be in sync.
    WaitInSync(Duration),
    /// Lists which nodes have completed the erasure request with this id.
    ErasureStatus(String),
    /// Replaces the saved choice of spaces.
    SetLists(crate::spaces::SpaceLists),
    /// Creates a space if necessary, and replicates it.
    AddSpace(SpaceName),
    /// Stops replicating a space, and keeps its data.
    PauseSpace(SpaceName),
    /// Deletes the local replica of a space, if another node takes over within this time.
    DropSpace(SpaceName, Duration),
}

/// A new connection.
pub struct Connected {
    /// The authenticated peer at the other end.
    pub peer: PeerId,
    /// The id by which later inputs and outputs refer to the connection.
    pub connection: ConnectionId,
    /// The address of the other end, without a peer id.
    pub remote: Multiaddr,
    /// The dial that opened the connection, or `None` if it is inbound.
    pub dial: Option<DialId>,
    /// The cluster key that both ends used, if known.
    pub key: Option<ClusterKey>,
}

/// A failed attempt to connect to one address.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The address that was dialed.
    pub address: Multiaddr,
    /// What went wrong, and what the user can do about it.
    pub reason: String,
}

/// The activity of an outbound sync stream since its last report.
#[derive(Clone, Copy, Default, Debug)]
pub struct Transfer {
    /// The bytes that have arrived. Zero if the stream has only sent some.
    pub received: u64,
    /// Whether the stream runs the one catch-up that a node allows at a time.
    pub is_catching_up: bool,
    /// Whether that catch-up is in its last step, which cannot be resumed.
    pub is_finishing: bool,
    /// Whether that catch-up has stored something that the next one would reuse.
    pub has_fetched: bool,
}

/// Pulls of one batch that have ended.
pub struct Pulled {
    /// The peer that was pulled from.
    pub peer: PeerId,
    /// When the batch started.
    pub started: Instant,
    /// The time spent waiting for the peer to report differences.
    pub comparing: Duration,
    /// The result for each space.
    pub results: Vec<(SpaceName, PullResult)>,
}

impl Pulled {
    /// Reports that the pulls of all these spaces have failed.
    pub fn failed(peer: PeerId, spaces: Vec<SpaceName>, started: Instant) -> Self {
        let results = spaces.into_iter().map(|space| (space, PullResult::Failed));
        Self {
            peer,
            started,
            comparing: Duration::ZERO,
            results: results.collect(),
        }
    }
}

/// What has become of a pull.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PullResult {
    /// The pull has run to its end.
    Ended(Outcome),
    /// The batch ended before it was the turn of this pull.
    Deferred,
    /// The stream or the store has failed.
    Failed,
}

/// A poll that has ended.
pub struct Polled {
    /// The peer that was polled.
    pub peer: PeerId,
    /// When the poll started.
    pub started: Instant,
    /// The spaces that have changed on either node since their last pull on the current stream.
    /// `None` if any space may have changed, because the poll failed or too many have.
    pub changed: Option<Vec<SpaceName>>,
}

impl Polled {
    /// Reports a poll that got no answer.
    pub fn unanswered(peer: PeerId, started: Instant) -> Self {
        Self {
            peer,
            started,
            changed: None,
        }
    }
}

/// The other end of a clone handshake.
#[derive(Clone, Debug)]
pub enum Counterpart {
    /// A connected peer.
    Peer(PeerId),
    /// A node with this node's own peer id, and its address if this node dialed it.
    SamePeerId(Option<Multiaddr>),
}

/// The result of a clone handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Encounter {
    /// The other end is a different store, with this replica id.
    Distinct(ReplicaId),
    /// This node has connected to itself.
    Loopback,
    /// The other end is a clone, and takes new ids. Holds its new peer id, if it needed one.
    Kept(Option<PeerId>),
    /// The other end is a clone, and keeps its ids. The driver must restart this node with new
    /// ones, without passing it further inputs.
    Yielded,
}

/// The result of the [`Job`](super::Job) of the same name.
#[allow(missing_docs, reason = "the jobs describe these fields")]
pub enum JobResult {
    CreateSpaces {
        all_created: bool,
    },
    CountEvents(SpaceName, Result<u64>),
    ReadMembers(SpaceName, Result<MemberList>),
    WriteMembers {
        list: SpaceName,
        changes: BTreeMap<PeerId, Option<Decision>>,
        result: Result<()>,
    },
    ReadErasure {
        list: SpaceName,
        call: CallId,
        /// The peer ids of the nodes that have completed the request.
        done: Result<BTreeSet<String>>,
    },
    ShareErasures(Result<()>),
    AddSpace(CallId, Result<()>),
    BeginDrop(SpaceName, Result<SpaceVersions>),
    FinishDrop(SpaceName, Result<()>),
    CheckReplica {
        peer: PeerId,
        id: u64,
        space: SpaceName,
        result: Result<ReplicaCheck>,
    },
}

/// The member list, as far as it has been read.
#[derive(Default)]
pub struct MemberList {
    /// The decisions that have been read.
    pub decisions: Decisions,
    /// Whether the list contains no other decisions. False while parts of it are damaged.
    pub is_complete: bool,
    /// Whether another read would make progress.
    pub has_more: bool,
}
