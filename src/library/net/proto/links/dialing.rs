//! Decides whom to dial, and tracks each dial until the peer accepts it or it fails.
//!
//! In a small cluster every known peer is dialed, with exponential backoff. In a large one,
//! `overlay.rs` decides which links to open and to prune, and configured or discovered addresses
//! serve only as entry points.
//!
//! A configured address on which no neighbor itself listens may be that of a load balancer. It is
//! *probed* about once a minute, so that groups of nodes that have met separately find each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use libp2p::{Multiaddr, PeerId};

use super::address::{peer_of, without_peer};
use super::configured::Configured;
use super::overlay::{self, Candidate, DEGREE_MAX, DEGREE_TARGET, Neighbor};
use super::peer::{Link, Peer};
use super::peers::PEERS_MAX;
use crate::net::proto::backoff::{Redial, back_off};
use crate::net::proto::cluster::Cluster;
use crate::net::proto::context::{Context, Safeguard};
use crate::net::proto::ids::{CallId, ConnectionId, DialId};
use crate::net::proto::input::Attempt;
use crate::net::proto::membership::roster::SILENCE;
use crate::net::proto::output::{Action, DialTarget};
use crate::net::proto::wire::{ControlMessage, node_key};

/// The peer must accept a connection within this time.
const DIAL_TIMEOUT: Duration = Duration::from_secs(15);
/// A peer closes a pruned link within this time, even if it first has to finish a pull.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(30);
/// In a large cluster, a peer that ends a link within this time probably has too many.
const EARLY_CLOSE: Duration = Duration::from_secs(60);
/// A node that has announced its spaces is redialed until this many dials in a row have failed,
/// even if the overlay does not need it. Otherwise one failure would leave it counted as an
/// unreachable replica until its next heartbeat arrives, which can take hours in a large cluster.
const REPLICA_DIALS_MAX: u32 = 6;
/// The steps of the backoff that probes skip, so that the first one follows after about 2 seconds.
const FIRST_PROBE_STEP: u32 = 2;

/// The most links and dials that a damaged node has to the peers that it has yet to hear.
const UNHEARD_LINKS_MAX: usize = 24;

/// The peer that accepted the connection, or why each address failed.
pub type DialResult = Result<PeerId, Vec<Attempt>>;

pub struct Dialer {
    pub configured: Configured,
    /// See [`Input::Heard`](crate::net::proto::Input::Heard).
    pub heard: Option<BTreeSet<PeerId>>,
    /// Configured and discovered addresses. A node that answers at one becomes a peer.
    entry_points: BTreeMap<Multiaddr, Redial>,
    /// The configured addresses that have led to a node that does not listen on them.
    indirect: BTreeSet<Multiaddr>,
    /// Entry points for as long as this node has no link.
    fallbacks: Vec<Multiaddr>,
    dials: BTreeMap<DialId, Dial>,
    next_id: u64,
    /// Peers in a large cluster whose link has failed. They are redialed until they answer or are
    /// reported as lost.
    unconfirmed: BTreeSet<PeerId>,
}

/// Why a connection is being opened.
pub enum Purpose {
    Peer(PeerId),
    EntryPoint(Multiaddr),
    /// To learn who else answers at an address that has led to a connected peer.
    Probe(Multiaddr),
    /// To run a clone handshake. The dial is expected to fail afterwards, and its result is
    /// ignored.
    CloneProbe,
    /// For a command, which needs the result.
    Command(CallId),
}

struct Dial {
    purpose: Purpose,
    first_address: Multiaddr,
    deadline: Instant,
    /// Set once the connection is established and waits to be accepted.
    connection: Option<ConnectionId>,
}

impl Dialer {
    pub fn new(configured: Configured) -> Self {
        let entry_points = configured
            .addresses()
            .map(|address| (address.clone(), Redial::default()))
            .collect();
        Self {
            configured,
            heard: None,
            entry_points,
            indirect: BTreeSet::new(),
            fallbacks: Vec::new(),
            dials: BTreeMap::new(),
            next_id: 0,
            unconfirmed: BTreeSet::new(),
        }
    }

    /// Takes the result of looking up a host name. Addresses that remain keep their backoff.
    pub fn on_resolved(&mut self, name: &Multiaddr, result: Result<Vec<Multiaddr>, String>) {
        let mut removed: BTreeSet<_> = self.configured.addresses().cloned().collect();
        self.configured.on_resolved(name, result);
        for address in self.configured.addresses() {
            removed.remove(address);
            self.entry_points.entry(address.clone()).or_default();
        }
        self.entry_points
            .retain(|address, _| !removed.contains(address));
        self.indirect.retain(|address| !removed.contains(address));
    }

    pub fn is_probe(&self, id: DialId) -> bool {
        let purpose = self.dials.get(&id).map(|dial| &dial.purpose);
        matches!(purpose, Some(Purpose::Probe(_)))
    }

    pub fn dial(&mut self, target: DialTarget, purpose: Purpose, cx: &mut Context) {
        let id = DialId(self.next_id);
        self.next_id += 1;

        let dial = Dial {
            purpose,
            first_address: target.first_address(),
            deadline: cx.now.instant + DIAL_TIMEOUT,
            connection: None,
        };
        self.dials.insert(id, dial);
        cx.network(Action::Dial(id, target));
    }

    pub fn on_connected(&mut self, id: DialId, connection: ConnectionId) {
        if let Some(dial) = self.dials.get_mut(&id) {
            dial.connection = Some(connection);
        }
    }

    /// The unfinished dial that opened a connection, if any.
    pub fn dial_of(&self, connection: ConnectionId) -> Option<DialId> {
        self.dials
            .iter()
            .find(|(_, dial)| dial.connection == Some(connection))
            .map(|(id, _)| *id)
    }

    /// The result for a dial that failed as a whole, rather than per address.
    pub fn failure(&self, id: DialId, reason: &str) -> DialResult {
        let attempt = self.dials.get(&id).map(|dial| Attempt {
            address: dial.first_address.clone(),
            reason: reason.into(),
        });
        Err(attempt.into_iter().collect())
    }

    /// Aborts the dials that have timed out. The caller must [`finish`](Self::finish) them.
    pub fn abort_overdue(&self, cx: &mut Context) -> Vec<DialId> {
        let mut overdue = Vec::new();
        for (id, dial) in &self.dials {
            if dial.deadline <= cx.now.instant && cx.is_enabled(Safeguard::DialTimeout) {
                if let Some(connection) = dial.connection {
                    cx.network(Action::Close(connection));
                }
                overdue.push(*id);
            }
        }
        overdue
    }

    /// Ends a dial. Returns the command that is waiting for the result, if any.
    pub fn finish(
        &mut self,
        id: DialId,
        result: &DialResult,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) -> Option<CallId> {
        let is_probe = self.is_probe(id);
        match self.dials.remove(&id)?.purpose {
            Purpose::Peer(peer) => self.finish_peer_dial(peer, result, cluster, cx),
            Purpose::EntryPoint(address) | Purpose::Probe(address) => {
                self.finish_entry_point(&address, is_probe, result, cluster, cx);
            }
            Purpose::CloneProbe => {}
            Purpose::Command(call) => return Some(call),
        }
        None
    }

    fn finish_entry_point(
        &mut self,
        address: &Multiaddr,
        is_probe: bool,
        result: &DialResult,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) {
        // A discovered node may belong to another cluster, so only configured ones are reported.
        let mut is_expected = true;
        match result.as_ref().map_err(|attempts| attempts.first()) {
            Ok(peer) => self.configured.on_answered(address, *peer, cluster, cx),
            Err(Some(attempt)) => {
                is_expected = !self.configured.on_failed(address, &attempt.reason, cluster);
            }
            Err(None) => {}
        }

        let Some(redial) = self.entry_points.get_mut(address) else {
            return;
        };
        record_result(redial, result, is_expected, cx);
        if let Ok(peer) = result
            && self.configured.contains(address)
            && peer_of(address).is_none()
        {
            if !cluster.node(*peer).peer.listens_at(address) {
                self.indirect.insert(address.clone());
            } else if !is_probe {
                return;
            }
            let step = redial.successes().saturating_add(FIRST_PROBE_STEP);
            redial.postpone(cx.now.instant + back_off(step, cx.jitter()));
        }
    }

    fn finish_peer_dial(
        &mut self,
        id: PeerId,
        result: &DialResult,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) {
        let now = cx.now;
        let is_online = cluster
            .peers
            .iter()
            .any(|(_, peer)| peer.proves_connectivity(now));
        // Linking the peer, in either direction, has already reset its backoff.
        let Some(peer) = cluster.peers.get_mut(&id).filter(|peer| !peer.is_linked()) else {
            return;
        };

        record_result(&mut peer.redial, result, false, cx);
        match result.as_ref().map_err(|attempts| attempts.first()) {
            Ok(_) => peer.failure = None,
            Err(Some(attempt)) => peer.failure = Some(attempt.reason.clone()),
            // Another dial is still running.
            Err(None) => {}
        }

        // Report the peer as lost only if it is not just restarting, and this node is not the one
        // that is offline.
        let silence = peer.last_contact.map_or(0, |time| now.seconds_since(time));
        let is_lost = peer.failure.is_some() && is_online && silence > SILENCE;
        if is_lost && self.unconfirmed.remove(&id) {
            let last_seen = cluster.clock.seconds(now).saturating_sub(silence);
            cluster.roster.mark_lost(node_key(&id), last_seen);
        }
    }

    /// Removes `peer` from `unconfirmed`, because it was alive to open the connection. If that
    /// connection carried a link, [`Self::on_disconnected`] may add the peer again.
    pub fn on_connection_closed(&mut self, peer: &PeerId) {
        self.unconfirmed.remove(peer);
    }

    /// Schedules the next dial after a peer's last connection has closed, ending `link`.
    pub fn on_disconnected(
        &mut self,
        id: PeerId,
        link: Option<&Link>,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) {
        let is_large = !cluster.is_small();
        if is_large && link.is_some_and(|link| link.pruned.is_none()) {
            self.unconfirmed.insert(id);
        }

        if let Some(peer) = cluster.peers.get_mut(&id) {
            let was_short = link.is_none_or(|link| cx.now.since(link.opened) < EARLY_CLOSE);
            let early_closes = peer.record_close(is_large && was_short);
            // Both ends redial, and the jitter lets one of them go first.
            let delay = back_off(1 + 2 * early_closes.min(4), cx.jitter());
            peer.redial.postpone(cx.now.instant + delay);
        }
    }

    pub fn on_discovered(&mut self, addresses: Vec<Multiaddr>, cx: &mut Context) {
        for address in addresses {
            self.entry_points.entry(address).or_default();
        }

        // libp2p keeps every announced address in an unbounded list, which it searches linearly.
        if self.entry_points.len() > PEERS_MAX {
            tracing::error!(
                "more than {PEERS_MAX} addresses are announced on the local network; turning off \
                 mDNS discovery"
            );
            cx.network(Action::StopDiscovery);
            self.entry_points
                .retain(|address, _| self.configured.contains(address));
        }
    }

    pub fn on_discovery_expired(&mut self, expired: &[Multiaddr]) {
        self.entry_points
            .retain(|address, _| self.configured.contains(address) || !expired.contains(address));
    }

    pub fn set_fallbacks(&mut self, addresses: &[Multiaddr]) {
        if self.fallbacks != addresses {
            let old = std::mem::replace(&mut self.fallbacks, addresses.to_vec());
            self.on_discovery_expired(&old);
            for address in addresses {
                self.entry_points.entry(address.clone()).or_default();
            }
        }
    }

    /// Forgets what was found in a cluster that this node has left.
    pub fn on_moved(&mut self) {
        self.configured.reset();
        self.entry_points
            .retain(|address, _| self.configured.contains(address));
    }

    /// Cancels the backoff of all entry points.
    pub fn expedite_entry_points(&mut self) {
        for redial in self.entry_points.values_mut() {
            redial.expedite();
        }
    }

    /// Dials the peers of a small cluster and the entry points that are due.
    pub fn dial_due(&mut self, cluster: &mut Cluster, cx: &mut Context) {
        if cluster.is_small() {
            for id in cluster.peers.select(|peer| !peer.is_linked()) {
                self.dial_peer(id, cluster, cx);
            }
        }

        for (address, purpose) in self.claim_due_entry_points(cluster, cx.now.instant) {
            self.dial(DialTarget::Address(address), purpose, cx);
        }
    }

    /// Selects the entry points to dial now, and marks them as being dialed.
    fn claim_due_entry_points(
        &mut self,
        cluster: &Cluster,
        now: Instant,
    ) -> Vec<(Multiaddr, Purpose)> {
        let mut due = Vec::new();
        if !self.entry_points.values().any(|redial| redial.is_due(now)) {
            return due;
        }

        let connected = cluster.peers.iter().filter(|(_, peer)| peer.is_connected());
        let peer_count = connected.clone().count();
        let needs_all = cluster.is_small() || peer_count == 0;
        if !needs_all
            && self.indirect.is_empty()
            && self.entry_points.values().all(Redial::has_succeeded)
        {
            return due;
        }

        let mut holders = BTreeMap::new();
        for (_, peer) in connected {
            for address in &peer.addresses {
                // A node behind another's NAT is seen at the address where the other listens.
                if peer.listens_at(address) || !holders.contains_key(address) {
                    holders.insert(address, peer);
                }
            }
        }
        for (address, redial) in &mut self.entry_points {
            let is_named_peer_connected =
                peer_of(address).is_some_and(|id| cluster.peers.is_connected(&id));
            if due.len() == DEGREE_MAX || !redial.is_due(now) || is_named_peer_connected {
                continue;
            }

            let is_configured = || self.configured.contains(address);
            let purpose = match holders.get(&without_peer(address)) {
                Some(peer) if peer.listens_at(address) || !peer.is_linked() => continue,
                Some(_) if peer_of(address).is_some() || !is_configured() => continue,
                Some(_) => Purpose::Probe,
                None if self.indirect.contains(address) => Purpose::Probe,
                None if needs_all => Purpose::EntryPoint,
                None if redial.has_succeeded() => continue,
                // mDNS may find far more nodes than a member of a large cluster needs.
                None if peer_count < DEGREE_TARGET || is_configured() => Purpose::EntryPoint,
                None => continue,
            };
            redial.try_start(now);
            due.push((address.clone(), purpose(address.clone())));
        }
        due
    }

    /// Dials a peer if it is allowed, disconnected and due.
    fn dial_peer(&mut self, id: PeerId, cluster: &mut Cluster, cx: &mut Context) {
        let now = cx.now.instant;
        if cluster.peers.rules().allows(&id, now)
            && let Some(peer) = cluster.peers.get_mut(&id)
            && !peer.addresses.is_empty()
            && !peer.is_connected()
            && peer.redial.try_start(now)
        {
            let target = DialTarget::Peer(id, peer.addresses.clone());
            self.dial(target, Purpose::Peer(id), cx);
        }
    }

    /// In a large cluster, opens and prunes links. Call this once a second.
    pub fn maintain_overlay(&mut self, cluster: &mut Cluster, cx: &mut Context) {
        if cluster.is_small() {
            return;
        }

        let now = cx.now;
        let ignores_prune = |peer: &Peer| {
            let pruned = peer.link().and_then(|link| link.pruned);
            pruned.is_some_and(|time| now.since(time) > PRUNE_TIMEOUT)
        };
        for id in cluster.peers.select(ignores_prune) {
            cx.network(Action::Disconnect(id));
        }

        self.unconfirmed
            .retain(|id| cluster.peers.get(id).is_some_and(|peer| !peer.is_linked()));
        for id in self.unconfirmed.clone() {
            self.dial_peer(id, cluster, cx);
        }

        let is_in_doubt = |peer: &Peer| (1..REPLICA_DIALS_MAX).contains(&peer.redial.failures());
        for id in cluster.peers.select(is_in_doubt) {
            if cluster.node(id).announcement.is_some() {
                self.dial_peer(id, cluster, cx);
            }
        }

        self.dial_unheard(cluster, cx);
        self.rebalance(cluster, cx);
    }

    fn is_unheard(&self, id: &PeerId) -> bool {
        matches!(&self.heard, Some(heard) if !heard.contains(id))
    }

    /// Dials the nodes that may have lost data of this one. All of them become known peers.
    fn dial_unheard(&mut self, cluster: &mut Cluster, cx: &mut Context) {
        if self.heard.is_none() {
            return;
        }
        let nodes = cluster.overlay_nodes(cx.now);
        let unheard: Vec<_> = nodes
            .map(|node| node.id)
            .filter(|id| self.is_unheard(id))
            .collect();
        let is_busy = |cluster: &Cluster, id| {
            let peer = cluster.node(id).peer;
            peer.is_connected() || peer.redial.is_dialing()
        };
        let mut busy = unheard.iter().filter(|id| is_busy(cluster, **id)).count();
        for id in unheard {
            let addresses = cluster.node(id).own_addresses().to_vec();
            cluster.peers.add_addresses(id, addresses, cx);
            if busy < UNHEARD_LINKS_MAX && !is_busy(cluster, id) {
                self.dial_peer(id, cluster, cx);
                busy += usize::from(is_busy(cluster, id));
            }
        }
    }

    fn rebalance(&mut self, cluster: &mut Cluster, cx: &mut Context) {
        let own_key = cluster.own_key();
        let neighbors = overlay_neighbors(cluster);
        let sides = cluster.sides();
        let extra = overlay::extra(|end| cx.random_below(end));
        if extra.is_none() && !overlay::needs_plan(own_key, &neighbors, sides) {
            return;
        }

        let now = cx.now;
        let mut ids = BTreeMap::new();
        let mut candidates = Vec::new();
        for node in cluster.overlay_nodes(now) {
            ids.insert(node.key, node.id);
            if !node.peer.is_connected() && node.peer.redial.is_due(now.instant) {
                candidates.push(Candidate {
                    key: node.key,
                    side: cluster.side(&node),
                    is_suspect: cluster.is_suspect(&node, now),
                });
            }
        }
        let plan = overlay::plan(own_key, &neighbors, &candidates, sides, extra, |end| {
            cx.random_below(end)
        });

        for key in plan.open {
            let addresses = cluster.node(ids[&key]).own_addresses().to_vec();
            cluster.peers.add_addresses(ids[&key], addresses, cx);
            self.dial_peer(ids[&key], cluster, cx);
        }
        let surplus = plan.close.iter().filter_map(|key| ids.get(key));
        for id in surplus.filter(|id| !self.is_unheard(id)) {
            tracing::debug!(peer = %id, "pruning a surplus link");
            cluster.peers.send(*id, ControlMessage::Prune, cx);
            mark_pruned(id, cluster, now.instant);
        }
    }

    /// Closes a link that the peer does not need.
    pub fn on_prune(from: PeerId, cluster: &mut Cluster, cx: &mut Context) {
        mark_pruned(&from, cluster, cx.now.instant);
        cx.network(Action::Disconnect(from));
    }
}

/// The peers that count towards this node's degree: unpruned links, and dials in progress.
fn overlay_neighbors(cluster: &Cluster) -> Vec<Neighbor> {
    let counts = |peer: &Peer| match peer.link() {
        // A link without a stream carries nothing, and cannot be pruned.
        Some(link) => link.has_stream && link.pruned.is_none(),
        None => peer.redial.is_dialing(),
    };
    cluster
        .peers
        .iter()
        .filter(|(_, peer)| counts(peer))
        .map(|(id, peer)| Neighbor {
            key: node_key(id),
            side: cluster.side(&cluster.node(*id)),
            connections: peer.neighbors().count(),
        })
        .collect()
}

fn mark_pruned(id: &PeerId, cluster: &mut Cluster, now: Instant) {
    if let Some(link) = cluster.peers.get_mut(id).and_then(Peer::link_mut) {
        link.pruned = Some(now);
    }
}

/// Updates the backoff, and warns about the first failure in a row unless it `is_expected`.
fn record_result(redial: &mut Redial, result: &DialResult, is_expected: bool, cx: &mut Context) {
    let Err(attempts) = result else {
        return redial.record_success();
    };

    if let Some(Attempt { address, reason }) = attempts.first() {
        let tried = attempts.len();
        if redial.failures() == 0 && !is_expected {
            tracing::warn!(tried, "cannot connect to {address}: {reason}");
        } else {
            tracing::debug!(tried, "cannot connect to {address}: {reason}");
        }
    }
    redial.record_failure(cx.now.instant, cx.jitter());
}
