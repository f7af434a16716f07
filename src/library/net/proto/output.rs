//! Everything that a node can ask its driver to do.

use std::collections::BTreeMap;
use std::sync::Arc;

use consilience_crdt::model::SpaceName;
use libp2p::{Multiaddr, PeerId};

use super::ids::{CallId, ConnectionId, DialId};
use super::links::address::without_peer;
use super::membership::admission::Rules;
use super::membership::key::{ClusterKey, Keys};
use super::saved::Saved;
use super::sync::offer::OfferUpdate;
use super::sync::topics::Subscription;
use super::wire::ControlMessage;
use crate::error::Result;
use crate::process::{Decision, ErasedNode, Joined, Synced};
use crate::writer::SpaceVersions;

/// An effect of an input. The driver performs outputs in order.
#[derive(Debug)]
pub enum Output {
    /// Work for the transport.
    Network(Action),
    /// Work for the store.
    Store(Job),
    /// Writes the state to disk. The driver passes the result back as
    /// [`Input::Saved`](super::Input::Saved), before it handles any new event.
    Save(Option<CallId>, Saved),
    /// Writes the cluster key to disk, and is answered like [`Save`](Self::Save).
    SaveKey(CallId, ClusterKey),
    /// Answers a command.
    Reply(CallId, Result<Response>),
}

/// Work for the transport.
#[derive(Debug)]
pub enum Action {
    /// Replaces the keys for new connections.
    SetKeys(Keys),
    /// Replaces the admission rules for new connections.
    SetRules(Rules),
    /// Changes this node's description or its spaces, and sends that over all links.
    Offer(OfferUpdate),
    /// Replaces the gossip topics, which are derived from the current key.
    Subscribe(Subscription),
    /// Opens a connection.
    Dial(DialId, DialTarget),
    /// Closes one connection.
    Close(ConnectionId),
    /// Closes all connections to a peer.
    Disconnect(PeerId),
    /// Opens a sync stream to a peer, and reopens it whenever it fails.
    OpenLink(PeerId),
    /// Closes the sync streams in both directions.
    CloseLink(PeerId),
    /// Closes the [inbound stream](super::sync::offer::ReceivedOffer::stream) with this number, if
    /// it is open.
    CloseStream(PeerId, u64),
    /// Starts a clone handshake with a connected peer.
    Greet(PeerId),
    /// Pulls a batch of spaces over a link. There is at most one batch per link at a time.
    Pull(PeerId, Vec<SpaceName>),
    /// Resets the stream of the running batch, whose unfinished pulls then fail.
    AbortPull(PeerId),
    /// Finds out which spaces have changed since they were pulled over a link. There is at most one
    /// poll per link at a time. Polls and batches must run, and be reported, one after another.
    Poll(PeerId),
    /// Sends a control message over a link.
    Send(PeerId, ControlMessage),
    /// Disconnects those of these peers that have not subscribed to any gossip topic.
    RequireSubscriptions(Vec<PeerId>),
    /// Sets how often mDNS queries are sent.
    ThrottleDiscovery(bool),
    /// Turns mDNS off for good.
    StopDiscovery,
}

/// What to dial.
#[derive(Clone, Debug)]
pub enum DialTarget {
    /// A peer at all of these addresses at once, unless it is connected or being dialed.
    Peer(PeerId, Vec<Multiaddr>),
    /// Like [`Peer`](Self::Peer), even if a connection exists, since that may use another key.
    Inviter(PeerId, Vec<Multiaddr>),
    /// Whichever node listens at an address, or the peer that the address names.
    Address(Multiaddr),
}

impl DialTarget {
    /// The address to name in errors that concern no particular one.
    pub fn first_address(&self) -> Multiaddr {
        match self {
            Self::Peer(_, addresses) | Self::Inviter(_, addresses) => {
                addresses.first().cloned().unwrap_or_else(Multiaddr::empty)
            }
            Self::Address(address) => without_peer(address),
        }
    }
}

/// Work for the store. Jobs on one space run in order, and most produce a
/// [`JobResult`](super::JobResult).
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Job {
    /// Creates spaces that peers have.
    CreateSpaces(Vec<SpaceName>),
    /// Counts all events of a space.
    CountEvents(SpaceName),
    /// Creates the space for a member list. Has no result.
    CreateMemberList(SpaceName),
    /// Reads the changed entries of a member list.
    ReadMembers(SpaceName),
    /// Writes decisions to a member list. `None` removes an admission. A retry, unlike a new
    /// decision, never overrides a revocation.
    WriteMembers {
        list: SpaceName,
        changes: BTreeMap<PeerId, Option<Decision>>,
        is_retry: bool,
    },
    /// Reads which nodes have acknowledged an erasure request in a member list.
    ReadErasure {
        list: SpaceName,
        request: String,
        call: CallId,
    },
    /// Copies erasure requests between the store and this member list, in both directions.
    ShareErasures(SpaceName),
    /// Rewrites the opinions of this node that a clone has overwritten. Has no result.
    RestoreOpinions,
    /// Creates a space for a command, even if it has been dropped.
    AddSpace(CallId, SpaceName),
    /// Stops local writes to a space, and reads its version vectors.
    BeginDrop(SpaceName),
    /// Allows writes again. Has no result.
    CancelDrop(SpaceName),
    /// Deletes the local replica of a space, after [`BeginDrop`](Self::BeginDrop).
    FinishDrop(SpaceName),
    /// Checks whether this store can take a space over from `peer`, for its request `id`.
    CheckReplica {
        peer: PeerId,
        id: u64,
        space: SpaceName,
        versions: Arc<SpaceVersions>,
    },
}

/// The result of a successful [`Command`](super::Command).
#[derive(Clone, PartialEq, Debug)]
pub enum Response {
    /// The command has no result.
    Done,
    /// Whether the forgotten peer was known.
    Forgot(bool),
    /// The node has joined a cluster.
    Joined(Joined),
    /// The sync with one peer has finished or timed out.
    Synced(Synced),
    /// The progress of an erasure request on each node.
    Erased(Vec<ErasedNode>),
}
