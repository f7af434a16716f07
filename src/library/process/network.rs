//! The interface between a store and its network, and the status types that it returns.
//!
//! The `net` module implements [`Network`] if its feature is enabled. These types are also sent
//! between processes, and programs store the serde forms of the public ones.

mod configured;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Add, AddAssign, Sub};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

pub use self::configured::{ConfiguredPeer, ConfiguredState};
use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::encode_fields;

use super::request::Effect::{self, Control, Read};
use super::request::{LONG, SHORT, call_enum};
use crate::error::{Error, ErrorKind, Result};
use crate::keys::SharedKey;
use crate::spaces::SpaceLists;

pub trait Network: Send + Sync {
    /// Closes all connections and cancels running calls. Later calls fail.
    fn end(&self);
    /// Opens the port again if leaving the cluster or a failed join has closed it. Unless the node
    /// `is_temporary`, the store is a member of its cluster from then on.
    #[cfg(feature = "net")]
    fn listen(&self, is_temporary: bool) -> Result<()>;
    /// Reads the saved spaces, which for an in-memory store only the node has.
    #[cfg(feature = "net")]
    fn saved_spaces(&self) -> Result<crate::spaces::SavedSpaces>;
    /// Executes a call, and returns the reply of the same name.
    fn call(&self, call: NetworkCall) -> Result<NetworkReply>;
}

/// A network call whose result has the type `T`.
pub struct NetworkRequest<T> {
    pub(super) call: NetworkCall,
    pub(super) take: fn(NetworkReply) -> Option<T>,
}

/// Defines [`NetworkCall`] from rows like those in `calls.rs`. The network implements the calls.
macro_rules! network_calls {
    ($(
        $(#[$meta:meta])* $new:ident = $name:ident $(($($field:ident: $type:ty),*))?
            -> $result:ty, $effect:expr, $timeout:expr;
    )*) => {
        call_enum! {
            /// A request from one of the [`Cluster`](crate::Cluster) methods.
            NetworkCall { $($(#[$meta])* $name $(($($field: $type),*))?, $effect, $timeout;)* }
        }

        /// The result of the call of the same name. The variant itself is never sent.
        #[cfg_attr(test, derive(Deserialize))]
        pub enum NetworkReply {
            $($name($result),)*
        }

        impl NetworkReply {
            /// Encodes the value for another process.
            pub fn into_bytes(self) -> Vec<u8> {
                match self {
                    $(Self::$name(value) => encode_fields(&value),)*
                }
            }
        }

        #[allow(dead_code, reason = "the holder makes some calls itself, and ignores their replies")]
        impl NetworkCall {$(
            pub fn $new($($($field: $type),*)?) -> NetworkRequest<$result> {
                NetworkRequest {
                    call: Self::$name $(($($field),*))?,
                    take: |reply| match reply {
                        NetworkReply::$name(value) => Some(value),
                        _ => None,
                    },
                }
            }
        )*}
    };
}

network_calls! {
    peer_id = PeerId -> String, Read, SHORT;
    addresses = Addresses -> Vec<String>, Read, SHORT;
    /// Returns a ticket, which grants write access.
    invite = Invite(addresses: Vec<String>) -> String, Control, SHORT;
    rotate_key = RotateKey -> (), Control, SHORT;
    join = Join(ticket: String, replace: bool) -> Joined, Control, SHORT;
    peers = Peers -> Vec<PeerStatus>, Read, SHORT;
    decisions = Decisions -> Vec<(String, Decision)>, Read, SHORT;
    forget = Forget(peer: String) -> bool, Control, SHORT;
    set_zone = SetZone(zone: String) -> (), Control, SHORT;
    admission = Admission -> Admission, Read, SHORT;
    decide = Decide(peer: String, decision: Decision) -> (), Control, SHORT;
    set_admission = SetAdmission(admission: Admission) -> (), Control, SHORT;
    isolate = Isolate(peers: Vec<String>) -> (), Control, SHORT;
    find_peer = FindPeer(text: String) -> String, Read, SHORT;
    /// Gives the node new ids. The field is the time of cloning in Unix milliseconds, if known.
    separate = Separate(cloned_at: Option<u64>) -> (), Control, SHORT;
    leave = Leave -> (), Control, SHORT;
    /// Lists which nodes have completed an erasure.
    erased = Erased(request: String) -> Vec<ErasedNode>, Read, SHORT;
    /// Sends new erasure requests to the other nodes: see `erasure/list.rs`.
    share = Share -> (), Control, SHORT;
    replicas = Replicas -> BTreeMap<String, String>, Read, SHORT;
    sync = Sync(address: String, wait: Duration) -> Synced, Control, wait.saturating_add(SHORT);
    wait_in_sync = WaitInSync(wait: Duration) -> (), Read, wait.saturating_add(SHORT);
    space_filter = SpaceFilter -> Option<Vec<SpaceName>>, Read, SHORT;
    placement = Placement -> Vec<SpacePlacement>, Read, SHORT;
    add_space = AddSpace(space: SpaceName) -> (), Control, LONG;
    pause_space = PauseSpace(space: SpaceName) -> (), Control, SHORT;
    drop_space = DropSpace(space: SpaceName, wait: Duration) -> (), Control, LONG;
    /// Merges a key into that of a shared store. Also works while the network is not running.
    merge_shared_key = MergeSharedKey(key: SharedKey) -> (), Control, SHORT;
    set_lists = SetLists(lists: SpaceLists) -> (), Control, SHORT;
    /// Like `Join`, without connecting to the issuer of the ticket.
    join_offline = JoinOffline(ticket: String, replace: bool) -> (), Control, SHORT;
    /// Asks what is wrong with the connection settings, if anything. Needs no running network.
    settings_problem = SettingsProblem -> Option<String>, Read, SHORT;
    configured_peers = ConfiguredPeers -> Vec<ConfiguredPeer>, Read, SHORT;
    /// Whether a store with configured peers has never synced. Needs no running network.
    awaits_first_sync = AwaitsFirstSync -> bool, Read, SHORT;
    replaced_peers = ReplacedPeers -> Vec<ReplacedPeer>, Read, SHORT;
    /// Lets a key file bring in this key, and returns whether a running node has switched to it.
    accept_key = AcceptKey(key: [u8; 32]) -> bool, Control, SHORT;
    /// Lists the spaces that should replicate and do not, each with the limit that prevents it.
    /// Without one, a node has yet to create the space.
    stranded_spaces = StrandedSpaces -> BTreeMap<SpaceName, Option<String>>, Read, SHORT;
    /// Whether this node knows of other nodes, but does not replicate the space.
    keeps_local = KeepsLocal(space: SpaceName) -> bool, Read, SHORT;
    /// Like `Placement`, but may leave out the spaces that have not changed after the cursor.
    placement_changes = PlacementChanges(cursor: Option<PlacementCursor>) -> PlacementChanges, Read, SHORT;
    /// Ends the hold on a copy. Needs no running network, and brings a running one online.
    release = Release -> (), Control, SHORT;
}

/// A position in the changes to the placement of a node's spaces.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PlacementCursor {
    /// Differs after anything that may concern all spaces, such as the failure of a peer.
    pub epoch: u64,
    pub change: u64,
}

/// The placement of the spaces that have changed after a cursor.
#[derive(Serialize, Deserialize)]
pub struct PlacementChanges {
    pub placements: Vec<SpacePlacement>,
    /// Whether these are all spaces.
    pub is_whole: bool,
    pub cursor: PlacementCursor,
}

impl NetworkCall {
    /// Whether the call fails on a copy that is held, because it involves other nodes.
    #[cfg(feature = "net")]
    pub fn needs_release(&self) -> bool {
        matches!(
            self,
            Self::Invite(_) | Self::Sync(..) | Self::WaitInSync(_) | Self::DropSpace(..)
        )
    }

    /// Whether the call brings a store online that is in no cluster.
    pub fn enters_cluster(&self) -> bool {
        matches!(
            self,
            Self::Invite(_) | Self::Join(..) | Self::JoinOffline(..)
        )
    }
}

/// The status of a peer, as seen by this node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerStatus {
    /// The peer id.
    pub id: String,
    /// The name chosen by the peer's operator. May be empty.
    pub name: String,
    /// The last address that worked.
    pub address: Option<String>,
    /// Whether the peer is in sync with this node.
    pub state: PeerState,
    /// Traffic to and from the peer since the store was opened.
    pub traffic: Traffic,
    /// When the last message from the peer arrived.
    pub last_contact: Option<SystemTime>,
    /// Why the last connection failed or ended, or which limit or damage keeps spaces from syncing.
    pub failure: Option<String>,
    // A status that a program has stored may lack the following fields.
    /// The number of completed pulls from the peer since the store was opened. A pull fetches the
    /// new events of one space. A poll, which checks all spaces for changes, counts as one.
    #[serde(default)]
    pub pulls: u64,
    /// The time that those pulls spent waiting for the peer to report differences, excluding the
    /// transfer of patterns.
    #[serde(default)]
    pub comparing: Duration,
    /// Whether the state was relayed by other nodes, because there is no direct connection. The
    /// state is then as of `last_contact`.
    #[serde(default)]
    pub through_others: bool,
    /// The peer's zone: see [`Cluster::set_zone`](crate::Cluster::set_zone).
    #[serde(default)]
    pub zone: String,
    /// The events and patterns received from the peer since the store was connected.
    #[serde(default)]
    pub arrivals: Arrivals,
    /// The id under which the peer writes opinions, if known.
    #[serde(default)]
    pub replica: Option<String>,
    /// How many of the events that this node has written since it was connected the peer has not
    /// confirmed. Zero if the state was relayed.
    #[serde(default)]
    pub unconfirmed_events: u64,
}

/// A node whose place another one has taken: see
/// [`Cluster::replaced_peers`](crate::Cluster::replaced_peers).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplacedPeer {
    /// The peer id that the node had.
    pub id: String,
    /// The name chosen by the node's operator. May be empty.
    pub name: String,
    /// The id under which the node wrote opinions, if known.
    pub replica: Option<String>,
}

impl PeerStatus {
    /// The number of events missing on either side, if known.
    pub fn events_behind(&self) -> Option<u64> {
        match self.state {
            PeerState::InSync => Some(0),
            PeerState::Behind { events } => Some(events),
            _ => None,
        }
    }

    /// Seconds since the last message from the peer.
    pub fn seconds_since_contact(&self) -> Option<u64> {
        Some(self.last_contact?.elapsed().unwrap_or_default().as_secs())
    }

    /// Formats the status as JSON, with the same keys as `consilience peers --json`.
    pub fn to_json(&self) -> String {
        self.row().to_string()
    }

    pub(crate) fn row(&self) -> serde_json::Value {
        serde_json::json!({
            "peer_id": self.id,
            "name": self.name,
            "state": self.state.to_string(),
            "events_behind": self.events_behind(),
            "address": self.address,
            "sent_bytes": self.traffic.sent,
            "received_bytes": self.traffic.received,
            "last_contact_seconds": self.seconds_since_contact(),
            "failure": self.failure,
            "pulls": self.pulls,
            "comparing_seconds": self.comparing.as_secs_f64(),
            "through_others": self.through_others,
            "zone": self.zone,
            "gossip_events": self.arrivals.gossip_events,
            "pull_events": self.arrivals.pull_events,
            "catch_up_patterns": self.arrivals.catch_up_patterns,
        })
    }
}

impl PeerStatus {
    /// Returns the end of a peer id, by which commands show and find the peer.
    #[doc(hidden)]
    pub fn short_id(id: &str) -> &str {
        id.get(id.len().saturating_sub(8)..).unwrap_or(id)
    }
}

/// Shows the name and the end of the id.
impl fmt::Display for PeerStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = Self::short_id(&self.id);
        if self.name.is_empty() {
            f.write_str(short)
        } else {
            write!(f, "{} ({short})", self.name)
        }
    }
}

/// Whether a peer is in sync, and if not, why.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PeerState {
    /// The peer has every event that this node had 5 seconds ago, and this node has every event
    /// that the peer has reported. Peers report every few seconds, so this state can lag behind.
    /// A peer whose link has gone silent must have all events.
    InSync,
    /// Events are missing on one side or the other.
    Behind {
        /// The number of missing events as of the peer's last report.
        events: u64,
    },
    /// The connection is being established, or the peer has not reported its state yet.
    Connecting,
    /// The peer cannot be reached.
    Unreachable {
        /// The time of the last contact.
        since: Option<SystemTime>,
    },
    /// The peer speaks another version of the sync protocol, and is refused.
    NeedsUpgrade,
    /// The peer has been revoked.
    Revoked,
    /// The peer has not been admitted, and only admitted peers may connect.
    NotAdmitted,
}

/// Shows the state in words, without numbers.
impl fmt::Display for PeerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InSync => "in sync",
            Self::Behind { .. } => "behind",
            Self::Connecting => "connecting",
            Self::Unreachable { since: Some(_) } => "unreachable",
            Self::Unreachable { since: None } => "never reached",
            Self::NeedsUpgrade => "needs an upgrade",
            Self::Revoked => "revoked",
            Self::NotAdmitted => "not admitted",
        })
    }
}

/// Where a space is replicated, as seen by this node: see
/// [`Cluster::placement`](crate::Cluster::placement).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SpacePlacement {
    /// The name of the space.
    pub space: SpaceName,
    /// Whether this node replicates the space.
    pub state: PlacementState,
    /// The number of reachable nodes that replicate the space, including this one if it does. A
    /// node counts as soon as it has added the space, even if it is still catching up.
    pub replicas: usize,
    /// The number of unreachable nodes that are known to replicate the space. A node forgets them
    /// when it restarts, until a neighbor reports them again.
    pub unreachable: usize,
    /// The number of other nodes that may replicate the space, and are in neither count. They are
    /// not connected to this node, and have too many spaces to announce them all.
    #[serde(default)]
    pub unknown: usize,
}

/// Whether this node replicates a space.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PlacementState {
    /// The space is synced with other nodes.
    Replicated,
    /// The space stays on this node, because it is paused or the configuration does not list it.
    NotReplicated,
    /// A drop is waiting for another node to take over. Writes fail in the meantime.
    Dropping,
    /// The local replica has been deleted.
    Dropped,
}

/// Shows the state in words.
impl fmt::Display for PlacementState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Replicated => "replicated",
            Self::NotReplicated => "not replicated",
            Self::Dropping => "dropping",
            Self::Dropped => "dropped",
        })
    }
}

/// Whether a node has erased removed patterns from its disk: see
/// [`Space::erase`](crate::Space::erase).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ErasedNode {
    /// The node's peer id. Empty for this node if no other node can have the patterns. A
    /// configured peer that has never answered has its address here, which starts with `/`.
    pub id: String,
    /// The name chosen by the node's operator. May be empty.
    pub name: String,
    /// Whether the node is connected. Disconnected nodes erase the patterns when they return.
    pub is_connected: bool,
    /// Whether the node has carried out the request, so that its files hold nothing that was
    /// removed from the patterns. This does not imply that it ever had them.
    pub is_done: bool,
}

impl ErasedNode {
    /// The entry for this node when no other node can have the patterns.
    pub fn only() -> Self {
        Self {
            id: String::new(),
            name: String::new(),
            is_connected: true,
            is_done: true,
        }
    }
}

/// Counts what a node has received and committed, by the mechanism that delivered it.
///
/// Covers all spaces, including internal ones. An event that is delivered twice counts once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Arrivals {
    /// New events that gossip delivered.
    pub gossip_events: u64,
    /// New events that pulls fetched from a peer's log.
    pub pull_events: u64,
    /// Completed catch-ups (Merkle repairs), which transfer whole patterns instead of events.
    pub catch_ups: u64,
    /// Patterns that those catch-ups fetched. A removal needs no fetch, and is not counted.
    pub catch_up_patterns: u64,
}

impl AddAssign for Arrivals {
    fn add_assign(&mut self, other: Self) {
        self.gossip_events += other.gossip_events;
        self.pull_events += other.pull_events;
        self.catch_ups += other.catch_ups;
        self.catch_up_patterns += other.catch_up_patterns;
    }
}

/// Bytes on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes sent.
    pub sent: u64,
    /// Bytes received.
    pub received: u64,
}

impl Add for Traffic {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            sent: self.sent + other.sent,
            received: self.received + other.received,
        }
    }
}

impl Sub for Traffic {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            sent: self.sent.saturating_sub(other.sent),
            received: self.received.saturating_sub(other.received),
        }
    }
}

/// The result of [`Cluster::join`](crate::Cluster::join).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Joined {
    /// The peer that issued the ticket.
    pub peer: String,
    /// The address that worked.
    pub address: String,
}

/// The result of [`Cluster::sync_with`](crate::Cluster::sync_with).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
#[must_use = "the sync may have timed out: check `is_up_to_date`"]
pub struct Synced {
    /// The peer that was synced with.
    pub peer: String,
    /// Traffic to and from the peer during the sync.
    pub traffic: Traffic,
    /// Whether both nodes have every event that either had when the sync began.
    pub is_up_to_date: bool,
}

/// The policy for which peers may connect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Admission {
    /// Every peer that has the cluster key and has not been revoked.
    #[default]
    Open,
    /// Only peers that have been admitted by their id.
    Listed,
}

/// An admission decision about a peer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Decision {
    /// The peer may connect, even under [`Admission::Listed`].
    Admitted,
    /// The peer may not connect.
    Revoked,
}

pub fn no_network() -> Error {
    Error::new(
        ErrorKind::NotConnected,
        "this store is not connected to its peers: run `consilience serve --keep-limits`. If \
         another program has the store open, stop it first or call `Cluster::connect` in it",
    )
}
