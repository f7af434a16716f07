//! The heartbeat protocol, which fills the roster.
//!
//! Each node periodically sends one neighbor its own heartbeat and some that it has received. A
//! heartbeat names its node by a short key. When the key or its checksum is new to the receiver, it
//! asks the sender for the node's description.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::{iter, mem};

use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

use super::roster::{BATCH, BATCH_MAX, Heartbeat};
use crate::net::proto::cluster::Cluster;
use crate::net::proto::context::Context;
use crate::net::proto::links::overlay::NodeKey;
use crate::net::proto::links::peer::Peer;
use crate::net::proto::output::Job;
use crate::net::proto::wire::{Availability, ControlMessage, INFOS_MAX, NodeInfo, node_key};

#[derive(Default)]
pub struct Heartbeats {
    /// The number of events in each replicated space. `None` until it is first counted.
    event_counts: BTreeMap<SpaceName, Option<u64>>,
    /// The sum of `event_counts`, and how many of them are `None`.
    total: u128,
    uncounted: usize,
    /// Spaces that have changed since they were counted.
    stale_counts: BTreeSet<SpaceName>,
    /// The nodes whose descriptions are yet to be requested from each peer.
    missing_infos: BTreeMap<PeerId, VecDeque<NodeKey>>,
}

impl Heartbeats {
    /// Updates the spaces whose events this node's heartbeat counts, which are the offered ones.
    pub fn on_offered(&mut self, changes: Vec<(SpaceName, Availability)>, cluster: &mut Cluster) {
        for (space, availability) in changes {
            if availability == Availability::Withdrawn {
                match self.event_counts.remove(&space) {
                    Some(Some(count)) => self.total -= u128::from(count),
                    Some(None) => self.uncounted -= 1,
                    None => {}
                }
            } else if let Entry::Vacant(entry) = self.event_counts.entry(space.clone()) {
                entry.insert(None);
                self.uncounted += 1;
                self.stale_counts.insert(space);
            }
        }
        cluster.own_events = self.total_events();
    }

    pub fn on_space_changed(&mut self, space: SpaceName) {
        self.stale_counts.insert(space);
    }

    /// Advances the roster's clock, and recounts the spaces that have changed. Call this once a
    /// second.
    pub fn update(&mut self, cluster: &mut Cluster, cx: &mut Context) {
        cluster.clock.update(cx.now);
        let now = cluster.clock.seconds(cx.now);
        // Against an incomplete count, a node that is behind would appear to be in sync.
        if self.has_all_counts() {
            cluster.roster.record_own_events(cluster.own_events, now);
        }

        for space in mem::take(&mut self.stale_counts) {
            cx.store(Job::CountEvents(space));
        }
    }

    /// Takes the result of [`Job::CountEvents`], which is `None` after an error.
    pub fn on_counted(
        &mut self,
        space: &SpaceName,
        events: Option<u64>,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) {
        let was_complete = self.has_all_counts();
        if let Some(count) = self.event_counts.get_mut(space) {
            let events = events.or(*count).unwrap_or(0);
            self.total += u128::from(events);
            match count.replace(events) {
                Some(previous) => self.total -= u128::from(previous),
                None => self.uncounted -= 1,
            }
        }
        cluster.own_events = self.total_events();

        // Neighbors have not received this node's own heartbeat so far.
        if !was_complete && self.has_all_counts() {
            for peer in cluster.peers.select(Peer::accepts_control) {
                self.send(peer, 0, cluster, cx);
            }
        }
    }

    /// Sends heartbeats to a random neighbor, unless all nodes are connected to each other.
    pub fn gossip(&self, cluster: &mut Cluster, cx: &mut Context) {
        let size = cluster.size();
        let neighbors = cluster.peers.select(Peer::accepts_control);
        let has_fewer_links = |peer: &Peer| peer.hello().is_some_and(|h| h.peers.len() < size);
        let has_all_links =
            size <= neighbors.len() && !cluster.peers.iter().any(|(_, p)| has_fewer_links(p));

        if !has_all_links && let Some(peer) = cluster.partner(&neighbors, cx) {
            self.send(peer, BATCH, cluster, cx);
        }
    }

    /// Sends this node's heartbeat, and up to `count` of nodes that `to` is not connected to.
    pub fn send(&self, to: PeerId, count: usize, cluster: &mut Cluster, cx: &mut Context) {
        let Some(peer) = cluster.peers.get(&to).filter(|peer| peer.accepts_control()) else {
            return;
        };

        let now = cluster.clock.seconds(cx.now);
        let skipped: BTreeSet<_> = peer
            .neighbors()
            .chain([to])
            .map(|id| node_key(&id))
            .collect();
        let mut heartbeats = cluster
            .roster
            .choose(count, now, |node| skipped.contains(&node));

        // With an incomplete count, this node would appear to be behind.
        if self.has_all_counts() {
            heartbeats.push(Heartbeat {
                node: cluster.own_key(),
                age: 0,
                events: cluster.own_events,
                info_checksum: cluster.own.checksum(),
                is_lost: false,
            });
        }

        let message = ControlMessage::Heartbeats {
            live_nodes: cluster.roster.live_nodes(now),
            heartbeats,
        };
        cluster.peers.send(to, message, cx);
    }

    pub fn on_heartbeats(
        &mut self,
        from: PeerId,
        live_nodes: u64,
        mut heartbeats: Vec<Heartbeat>,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) {
        if heartbeats.len() > BATCH_MAX + 1 {
            return cluster
                .peers
                .reject(from, "it sent too many heartbeats", cx);
        }

        // A node that others have lost may still be a neighbor of this one.
        let own_key = cluster.own_key();
        let neighbors = cluster.peers.select(Peer::is_linked);
        let neighbors: BTreeSet<_> = neighbors.iter().map(node_key).collect();
        heartbeats.retain(|heartbeat| {
            heartbeat.node != own_key && !(heartbeat.is_lost && neighbors.contains(&heartbeat.node))
        });

        let now = cluster.clock.seconds(cx.now);
        for heartbeat in &heartbeats {
            cluster.roster.receive(*heartbeat, now);
        }

        let missing = heartbeats
            .iter()
            .map(|heartbeat| heartbeat.node)
            .filter(|node| cluster.roster.needs_info(*node));
        self.missing_infos.insert(from, missing.collect());
        self.request_infos(from, cluster, cx);

        // Help a node that has just joined or woken up.
        if cluster.roster.knows_more_than(live_nodes, now) {
            self.send(from, BATCH_MAX, cluster, cx);
        }
    }

    pub fn on_info_request(from: PeerId, nodes: &[NodeKey], cluster: &Cluster, cx: &mut Context) {
        let own_key = cluster.own_key();
        let info = |node: &NodeKey| {
            if *node == own_key {
                Some(&cluster.own)
            } else {
                cluster.info(*node)
            }
        };

        let infos = nodes.iter().take(INFOS_MAX).filter_map(info).cloned();
        let reply = ControlMessage::InfoReply(infos.collect());
        cluster.peers.send(from, reply, cx);
    }

    /// Stores the descriptions. Returns whether they may change the partners or sides.
    pub fn on_info_reply(
        &mut self,
        from: PeerId,
        infos: Vec<NodeInfo>,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) -> bool {
        if infos.len() > INFOS_MAX || !infos.iter().all(NodeInfo::is_valid) {
            let reason = "it sent too many or invalid node descriptions";
            cluster.peers.reject(from, reason, cx);
            return false;
        }

        let mut affects_partners = false;
        for info in infos {
            let node = node_key(&info.contact.id);
            if cluster.roster.needs_info(node) {
                // An announcement takes precedence, but does not include the zone.
                affects_partners |=
                    info.spaces == cluster.own.spaces || cluster.directory.get(node).is_none();
                // A greeting has the current id of a neighbor, but that of another peer can change.
                if let Some(peer) = cluster.peers.get_mut(&info.contact.id)
                    && !peer.is_linked()
                {
                    peer.replica = Some(info.replica);
                }
                let contact = info.contact.clone();
                cluster.roster.set_info(node, info.checksum(), info);

                // A full mesh dials only its peers, and this one may have been forgotten.
                if cluster.is_small() && !cluster.is_suspect(&cluster.node(contact.id), cx.now) {
                    cluster
                        .peers
                        .add_addresses(contact.id, contact.addresses, cx);
                }
            }
        }
        self.request_infos(from, cluster, cx);
        affects_partners
    }

    pub fn on_disconnected(&mut self, peer: &PeerId) {
        self.missing_infos.remove(peer);
    }

    /// Requests the next batch of descriptions from a peer. Each is requested once.
    fn request_infos(&mut self, from: PeerId, cluster: &Cluster, cx: &mut Context) {
        let Some(missing) = self.missing_infos.get_mut(&from) else {
            return;
        };

        // Other neighbors may have supplied some of them by now.
        let batch: Vec<_> = iter::from_fn(|| missing.pop_front())
            .filter(|node| cluster.roster.needs_info(*node))
            .take(INFOS_MAX)
            .collect();
        if !batch.is_empty() {
            let request = ControlMessage::InfoRequest(batch);
            cluster.peers.send(from, request, cx);
        }
    }

    fn has_all_counts(&self) -> bool {
        self.uncounted == 0
    }

    fn total_events(&self) -> u64 {
        u64::try_from(self.total).unwrap_or(u64::MAX)
    }
}
