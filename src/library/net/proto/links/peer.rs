//! The state of one peer.
//!
//! A peer is *connected* while it has an authenticated connection, and *linked* once it has also
//! accepted one. Only linked peers are synced with. They are this node's *neighbors*.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant, SystemTime};

use consilience_crdt::model::ReplicaId;
use libp2p::{Multiaddr, PeerId};

use super::address::{is_local, of_peer, peer_of, port, remember};
use super::overlay::NodeKey;
use crate::net::proto::backoff::Redial;
use crate::net::proto::ids::ConnectionId;
use crate::net::proto::saved::SavedPeer;
use crate::net::proto::time::Now;
use crate::net::proto::wire::Hello;
use crate::process::{Arrivals, Traffic};

/// A connection is dead after this long without incoming data, which is two failed pings. Pings
/// alone are no test, because they queue behind bulk data on a slow connection.
const SILENCE_MAX: Duration = Duration::from_secs(24);
/// A working connection receives a ping or a pong more often than this.
const PING_PERIOD: Duration = Duration::from_secs(8);
/// Connections that open within this time of each other result from a simultaneous dial.
const SIMULTANEOUS: Duration = Duration::from_secs(5);
/// After this long, both ends know a new connection and have announced their gossip topics.
const SETTLE: Duration = Duration::from_secs(1);
/// A link has stalled if it lasted this long without progress on the missing events.
const STALL: Duration = Duration::from_secs(10);
/// A link that has carried fewer bytes than this may have delivered only short messages, such as
/// the changes to the member list after a join.
const PROGRESS_BYTES_MIN: u64 = 64 * 1024;
/// This many stalls point to a path MTU black hole, because the handshake that opens a link fits
/// in small packets. One stall can be any failure of the network.
const STALLS_FOR_HINT: u32 = 2;
/// A lost packet blocks all later data of its connection, which then times out after
/// [`SILENCE_MAX`]. So a link that still receives data at this age carries large packets.
const PROVEN_AGE: Duration = Duration::from_secs(60);
const MTU_HINT: &str = "long messages do not arrive: the network may lose large packets, as some \
                        VPNs and bridges do; try a smaller MTU on this machine, for example 1280";
/// How long a peer is blocked after its first offence. Doubles with each further one.
const COOLDOWN_MIN: Duration = Duration::from_secs(10);
const COOLDOWN_MAX: Duration = Duration::from_secs(3600);

/// A peer, which may or may not be connected.
#[derive(Default)]
pub struct Peer {
    pub name: String,
    /// Starts with the address that worked last.
    pub addresses: Vec<Multiaddr>,
    /// The peer's main address, once another node has answered there.
    pub reassigned_address: Option<Multiaddr>,
    pub last_contact: Option<SystemTime>,
    pub replica: Option<ReplicaId>,
    pub redial: Redial,
    /// Why the last connection failed or ended.
    pub failure: Option<String>,
    /// The number of completed pulls and polls of the peer.
    pub pulls: u64,
    /// The time that those pulls spent waiting for the peer to report differences.
    pub comparing: Duration,
    pub arrivals: Arrivals,
    /// How many of this node's writes since its start the peer is known to have.
    pub confirmed_writes: u64,
    pub gossip: GossipUse,
    /// Whether the peer has refused the sync protocol, and has not accepted it since.
    pub needs_upgrade: bool,

    // Reset when the last connection ends.
    connections: BTreeMap<ConnectionId, Connection>,
    link: Option<Link>,
    hello: Option<Hello>,
    was_in_sync: bool,

    /// The traffic of all connections, including closed ones.
    traffic: Traffic,
    offences: u32,
    /// The number of events that were missing when the last link ended, among those that knew.
    missing_events: u64,
    /// The value of `traffic` when the last link ended.
    earlier_traffic: Traffic,
    /// The links that have stalled since one was last shown to work.
    stalls: u32,
    /// Consecutive connections that ended early, probably because the peer has too many.
    early_closes: u32,
}

struct Connection {
    remote: Multiaddr,
    is_outbound: bool,
    opened: Instant,
    traffic: Traffic,
    last_received: Instant,
}

/// The sync session with a peer that has accepted a connection.
pub struct Link {
    pub opened: Instant,
    /// The addresses on which the peer itself listens.
    listeners: Vec<Multiaddr>,
    /// Whether this node has opened its sync stream. It never does if the peer needs an upgrade.
    pub has_stream: bool,
    /// When either node asked to close the link because it has enough others.
    pub pruned: Option<Instant>,
    /// The announcements that the peer's placement summary lists and this node has yet to receive.
    /// `None` until that summary arrives.
    pub awaited_announcements: Option<BTreeSet<NodeKey>>,
    /// The nodes whose announcements were not forwarded, because the peer has links to them.
    pub withheld_announcements: BTreeSet<PeerId>,
}

/// How a peer receives gossip.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum GossipUse {
    Unsupported,
    #[default]
    OwnTopics,
    SharedTopic,
}

impl Peer {
    pub fn restore(saved: SavedPeer) -> Self {
        Self {
            name: saved.name,
            addresses: saved.addresses,
            last_contact: saved.last_contact,
            replica: saved.replica,
            ..Self::default()
        }
    }

    /// Whether the peer has ever been connected, or has an address.
    pub fn is_known(&self) -> bool {
        self.last_contact.is_some() || !self.addresses.is_empty()
    }

    pub fn is_connected(&self) -> bool {
        !self.connections.is_empty()
    }

    pub fn is_linked(&self) -> bool {
        self.link.is_some()
    }

    pub fn link(&self) -> Option<&Link> {
        self.link.as_ref()
    }

    pub fn link_mut(&mut self) -> Option<&mut Link> {
        self.link.as_mut()
    }

    /// Records that the peer has accepted this node's sync stream.
    pub fn on_stream_opened(&mut self) {
        self.needs_upgrade = false;
        if let Some(link) = &mut self.link {
            link.has_stream = true;
        }
    }

    /// Whether control messages can be sent to the peer.
    pub fn accepts_control(&self) -> bool {
        self.link().is_some_and(|link| link.has_stream)
    }

    /// Whether the peer is about to send announcements that this node does not have.
    pub fn is_sending_directory(&self, now: Now) -> bool {
        let Some(link) = self.link() else {
            return false;
        };
        if !link.has_stream {
            return now.since(link.opened) < SETTLE;
        }
        let awaited = link.awaited_announcements.as_ref();
        awaited.is_none_or(|nodes| !nodes.is_empty())
    }

    /// The address of a connection, if the peer is linked.
    pub fn linked_address(&self) -> Option<&Multiaddr> {
        self.link()?;
        let connection = self.connections.values().next()?;
        Some(&connection.remote)
    }

    /// Whether the peer is linked, and listens on `address` itself rather than behind a router or a
    /// load balancer.
    pub fn listens_at(&self, address: &Multiaddr) -> bool {
        // A node with other addresses does not report its local ones.
        let is_on_this_host = is_local(address) && self.addresses.contains(address);
        let mut listeners = self.link.iter().flat_map(|link| &link.listeners);
        listeners.any(|own| own == address || (is_on_this_host && port(own) == port(address)))
    }

    /// When data last arrived on an open connection.
    pub fn last_received(&self) -> Option<Instant> {
        let connections = self.connections.values();
        connections.map(|connection| connection.last_received).max()
    }

    /// Whether the peer is connected, but has missed a ping.
    pub fn is_quiet(&self, now: Now) -> bool {
        self.last_received()
            .is_some_and(|last| now.since(last) > PING_PERIOD)
    }

    pub fn hello(&self) -> Option<&Hello> {
        self.hello.as_ref()
    }

    /// Stores the peer's description. Returns whether its name has changed.
    pub fn set_hello(&mut self, hello: Hello) -> bool {
        let is_renamed = self.name != hello.name;
        self.name.clone_from(&hello.name);
        self.hello = Some(hello);
        is_renamed
    }

    /// The peer's own neighbors, as it last reported them.
    pub fn neighbors(&self) -> impl Iterator<Item = PeerId> {
        self.hello
            .iter()
            .flat_map(|hello| &hello.peers)
            .map(|contact| contact.id)
    }

    /// All traffic with the peer since this node started.
    pub fn traffic(&self) -> Traffic {
        self.traffic
    }

    /// Records whether the peer is in sync. Returns whether that has changed.
    pub fn set_in_sync(&mut self, is_in_sync: bool) -> bool {
        if is_in_sync {
            self.clear_stalls();
        }
        mem::replace(&mut self.was_in_sync, is_in_sync) != is_in_sync
    }

    fn clear_stalls(&mut self) {
        self.stalls = 0;
        self.missing_events = 0;
    }

    /// Why the last connection failed, and why no events arrive if that is known.
    pub fn problem(&self) -> Option<String> {
        if self.stalls < STALLS_FOR_HINT {
            return self.failure.clone();
        }
        Some(match &self.failure {
            Some(failure) => format!("{failure}; when connected, {MTU_HINT}"),
            None => format!("connected, but {MTU_HINT}"),
        })
    }

    /// Counts a protocol violation, and returns how long the peer must be blocked.
    pub fn record_offence(&mut self, reason: &str) -> Duration {
        let cooldown = COOLDOWN_MAX.min(COOLDOWN_MIN * (1 << self.offences.min(16)));
        self.offences += 1;
        self.failure = Some(format!("rejected for {cooldown:?}: {reason}"));
        cooldown
    }

    pub fn add_connection(
        &mut self,
        id: ConnectionId,
        remote: Multiaddr,
        is_outbound: bool,
        now: Instant,
    ) {
        let connection = Connection {
            remote,
            is_outbound,
            opened: now,
            traffic: Traffic::default(),
            last_received: now,
        };
        self.connections.insert(id, connection);
    }

    pub fn has_connection(&self, id: ConnectionId) -> bool {
        self.connections.contains_key(&id)
    }

    pub fn connection_ids(&self) -> Vec<ConnectionId> {
        self.connections.keys().copied().collect()
    }

    pub fn remove_connection(&mut self, id: ConnectionId) {
        self.connections.remove(&id);
    }

    /// Records that the peer has accepted a connection, and links it. Returns whether this is the
    /// first contact or the peer's addresses have changed.
    pub fn accept(&mut self, id: ConnectionId, listens: &[Multiaddr], now: Now) -> bool {
        let Some(connection) = self.connections.get(&id) else {
            return false;
        };

        let addresses = of_peer(&connection.remote, connection.is_outbound, listens);
        let has_changed = remember(&mut self.addresses, addresses) || self.last_contact.is_none();

        self.last_contact = Some(now.wall);
        self.failure = None;
        self.redial = Redial::default();
        self.reassigned_address = None;
        let link = self.link.get_or_insert(Link {
            opened: now.instant,
            listeners: Vec::new(),
            has_stream: false,
            pruned: None,
            awaited_announcements: None,
            withheld_announcements: BTreeSet::new(),
        });
        // An address with a peer id is one at which others have only observed the peer.
        let listeners = listens.iter().filter(|address| peer_of(address).is_none());
        link.listeners.clear();
        remember(&mut link.listeners, listeners.cloned());
        has_changed
    }

    /// Ends the link after the last connection has closed. `missing_events` counts both sides.
    pub fn unlink(&mut self, missing_events: u64, now: Now) -> Option<Link> {
        self.hello = None;
        self.gossip = GossipUse::default();
        let was_in_sync = mem::take(&mut self.was_in_sync);

        let link = self.link.take()?;
        let carried = self.traffic - mem::replace(&mut self.earlier_traffic, self.traffic);
        let made_no_progress = if missing_events > 0 {
            missing_events >= mem::replace(&mut self.missing_events, missing_events)
                || carried.sent + carried.received < PROGRESS_BYTES_MIN
        } else {
            // The first comparison can be lost too, if it shares a packet with events.
            !was_in_sync && !self.needs_upgrade
        };
        self.stalls += u32::from(made_no_progress && now.since(link.opened) > STALL);
        Some(link)
    }

    /// Records whether the last connection ended early. Returns how many have in a row.
    pub fn record_close(&mut self, was_early: bool) -> u32 {
        self.early_closes = if was_early { self.early_closes + 1 } else { 0 };
        self.early_closes
    }

    pub fn record_traffic(&mut self, id: ConnectionId, total: Traffic, now: Now) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };

        let added = total - connection.traffic;
        connection.traffic = total;
        self.traffic = self.traffic + added;

        if added.received > 0 {
            connection.last_received = now.instant;
            // A peer that refuses this node also sends a few bytes, but is no contact.
            if let Some(link) = &self.link {
                self.last_contact = Some(now.wall);
                if now.since(link.opened) > PROVEN_AGE {
                    self.clear_stalls();
                }
            }
        }
    }

    /// Whether a long-lived connection still receives data, which shows that this node is online.
    pub fn proves_connectivity(&self, now: Now) -> bool {
        self.connections.values().any(|connection| {
            now.since(connection.opened) > SILENCE_MAX
                && now.since(connection.last_received) < PING_PERIOD
        })
    }

    /// The connections that have timed out.
    pub fn silent_connections(&self, now: Now) -> Vec<ConnectionId> {
        self.connections
            .iter()
            .filter(|(_, connection)| now.since(connection.last_received) > SILENCE_MAX)
            .map(|(id, _)| *id)
            .collect()
    }

    /// The connections to close if there are several.
    ///
    /// After a simultaneous dial, both nodes keep the one that the node with the smaller id opened.
    /// Otherwise the peer has lost the old connection, for example after a change of IP address.
    /// Gossipsub announces topics only on the first connection, so then all are closed.
    pub fn redundant_connections(&self, peer_id_is_larger: bool, now: Now) -> Vec<ConnectionId> {
        let opened = self.connections.values().map(|c| c.opened);
        let (Some(oldest), Some(newest)) = (opened.clone().min(), opened.max()) else {
            return Vec::new();
        };

        // A probe of a configured address closes its connection at once.
        if now.since(newest) < SETTLE {
            return Vec::new();
        }

        let mut kept = None;
        if newest - oldest <= SIMULTANEOUS {
            kept = self
                .connections
                .iter()
                .max_by_key(|(_, c)| (c.is_outbound == peer_id_is_larger, c.opened))
                .map(|(id, _)| *id);
        }

        self.connections
            .keys()
            .copied()
            .filter(|id| Some(*id) != kept)
            .collect()
    }
}
