//! Spreads the placement directory to all nodes.
//!
//! A new announcement is flooded: each node forwards it once to all of its neighbors. When a stream
//! opens, the two nodes exchange *summaries*, which list the version of each announcement, and then
//! send the announcements that the other is missing. Nodes that replicate everything announce
//! nothing, so a cluster of such nodes sends no announcements.
//!
//! A node that gets an announcement from its author *withholds* it from the neighbors that report
//! a link to that author, because the author sends it to them too. If such a neighbor stops
//! reporting the link, it may have missed the announcement, which is then forwarded after all.
//!
//! A node does not persist its announcement. If it receives a stale one from an earlier run, for
//! example after a restart with a wrong clock, it announces again with a higher version.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use libp2p::PeerId;

use super::directory::{ANNOUNCEMENTS_MAX, LIFETIME_MS};
use super::selection::SpaceSelection;
use crate::net::proto::cluster::Cluster;
use crate::net::proto::context::Context;
use crate::net::proto::links::overlay::NodeKey;
use crate::net::proto::links::peer::Peer;
use crate::net::proto::wire::{Announcement, ControlMessage, SpaceSet, node_key};
use crate::writer::milliseconds;

/// The shortest time between two announcements of this node. Changes in between are combined.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// The most announcements in a message.
const BATCH_MAX: usize = 256;
/// A batch of announcements is full once it has this many space keys, which take 72 KiB.
const BATCH_KEYS: usize = 8192;

#[derive(Default)]
pub struct Placement {
    /// This node's latest announcement, or one from an earlier run that must be replaced.
    own: Option<Arc<Announcement>>,
    last_announced: Option<Instant>,
    outboxes: BTreeMap<PeerId, Outbox>,
}

/// What remains to be sent to one neighbor.
#[derive(Default)]
struct Outbox {
    needs_summary: bool,
    /// The nodes whose announcements the neighbor may be missing.
    nodes: BTreeSet<NodeKey>,
}

impl Placement {
    /// Announces the selected spaces if they have changed, and sends one batch to each neighbor
    /// that needs one.
    pub fn on_tick(&mut self, selection: &SpaceSelection, cluster: &Cluster, cx: &mut Context) {
        self.announce(selection, cluster, cx);

        for (peer, mut outbox) in mem::take(&mut self.outboxes) {
            let link = cluster.peers.get(&peer).and_then(Peer::link);
            match link.map(|link| link.has_stream) {
                Some(true) => {}
                // The neighbor's summary can arrive before this node's own stream is open.
                Some(false) => {
                    self.outboxes.insert(peer, outbox);
                    continue;
                }
                // A new link begins with an exchange of summaries, which makes up for this.
                None => continue,
            }

            if mem::take(&mut outbox.needs_summary) {
                let entries = self.entries(cluster);
                let versions = entries.map(|(node, entry)| (node, entry.version));
                let summary = ControlMessage::PlacementSummary(versions.collect());
                cluster.peers.send(peer, summary, cx);
            }

            let batch = self.take_batch(&mut outbox.nodes, cluster);
            if !batch.is_empty() {
                let message = ControlMessage::Announcements(batch);
                cluster.peers.send(peer, message, cx);
            }
            if !outbox.nodes.is_empty() {
                self.outboxes.insert(peer, outbox);
            }
        }
    }

    /// Call this when a stream to or from `peer` has opened, because the previous stream may have
    /// lost messages.
    pub fn on_stream_opened(&mut self, peer: PeerId) {
        self.outboxes.entry(peer).or_default().needs_summary = true;
    }

    /// Queues the withheld announcements of the nodes that a neighbor's hello no longer lists.
    pub fn on_hello(&mut self, id: PeerId, peer: &mut Peer) {
        let listed: BTreeSet<_> = peer.neighbors().collect();
        let Some(link) = peer.link_mut() else {
            return;
        };
        for author in &link.withheld_announcements - &listed {
            link.withheld_announcements.remove(&author);
            let outbox = self.outboxes.entry(id).or_default();
            outbox.nodes.insert(node_key(&author));
        }
    }

    /// Queues the announcements that are newer than those in a neighbor's summary.
    pub fn on_summary(
        &mut self,
        from: PeerId,
        versions: &BTreeMap<NodeKey, u64>,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) {
        if versions.len() > ANNOUNCEMENTS_MAX + 1 {
            let reason = "its placement summary is too long";
            return cluster.peers.reject(from, reason, cx);
        }

        let newer: Vec<_> = self
            .entries(cluster)
            .filter(|(node, entry)| versions.get(node) < Some(&entry.version))
            .map(|(node, _)| node)
            .collect();
        self.outboxes.entry(from).or_default().nodes.extend(newer);

        let own_key = cluster.own_key();
        let is_missing = |node: NodeKey, version: u64| {
            let stored = cluster.directory.get(node);
            node != own_key && stored.is_none_or(|entry| entry.version < version)
        };
        let missing = versions
            .iter()
            .filter(|(node, version)| is_missing(**node, **version));
        let missing = missing.map(|(node, _)| *node).collect();
        if let Some(link) = cluster.peers.get_mut(&from).and_then(Peer::link_mut) {
            link.awaited_announcements = Some(missing);
        }
    }

    /// Stores new announcements, and queues them for the other neighbors. Returns whether they
    /// may change the partners of this node, which replicates `spaces`.
    pub fn on_announcements(
        &mut self,
        from: PeerId,
        announcements: Vec<Arc<Announcement>>,
        spaces: &SpaceSet,
        cluster: &mut Cluster,
        cx: &mut Context,
    ) -> bool {
        if announcements.len() > BATCH_MAX || !announcements.iter().all(|entry| entry.is_valid()) {
            let reason = "it sent too many or invalid placement announcements";
            cluster.peers.reject(from, reason, cx);
            return false;
        }

        let now_ms = milliseconds(cx.now.wall);
        let own_group = cluster.own.spaces;
        let is_related = |entry: &Announcement| {
            entry.group == own_group
                || entry
                    .complete_spaces()
                    .is_none_or(|set| set.overlaps(spaces))
        };
        let mut outbox = self.outboxes.get_mut(&from);
        let mut changed = Vec::new();
        let mut received = Vec::new();
        let mut affects_partners = false;
        for announcement in announcements {
            let id = announcement.contact.id;
            if id == cluster.own_id() {
                let own_version = self.own.as_ref().map(|own| own.version);
                if own_version <= Some(announcement.version) {
                    self.own = Some(announcement);
                }
                continue;
            }

            let node = node_key(&id);
            received.push(node);
            let previous = cluster.directory.get(node);
            let previous_version = previous.map(|entry| entry.version);
            if previous_version <= Some(announcement.version)
                && let Some(outbox) = &mut outbox
            {
                // The sender does not need it back.
                outbox.nodes.remove(&node);
            }
            if previous_version >= Some(announcement.version) {
                continue;
            }

            let is_relevant =
                previous.is_none_or(|entry| is_related(entry)) || is_related(&announcement);
            if cluster.directory.insert(node, announcement, now_ms) {
                changed.push(id);
                affects_partners |= is_relevant;
                // A node announces itself after each restart.
                if let Some(peer) = cluster.peers.get_mut(&id) {
                    peer.redial.restart_backoff();
                }
            }
        }

        for neighbor in cluster
            .peers
            .select(|peer| peer.is_sending_directory(cx.now))
        {
            let link = cluster.peers.get_mut(&neighbor).and_then(Peer::link_mut);
            if let Some(awaited) = link.and_then(|link| link.awaited_announcements.as_mut()) {
                for node in &received {
                    awaited.remove(node);
                }
            }
        }

        for author in changed {
            self.forward(author, from, cluster);
        }
        affects_partners
    }

    /// Schedules a retry of a message that was dropped because a neighbor's send queue was full.
    pub fn on_not_sent(&mut self, to: PeerId, message: &ControlMessage) {
        let outbox = self.outboxes.entry(to).or_default();
        if let ControlMessage::Announcements(batch) = message {
            let nodes = batch.iter().map(|entry| node_key(&entry.contact.id));
            outbox.nodes.extend(nodes);
        } else {
            outbox.needs_summary = true;
        }
    }

    fn announce(&mut self, selection: &SpaceSelection, cluster: &Cluster, cx: &Context) {
        let now_ms = milliseconds(cx.now.wall);
        let is_current = match &self.own {
            None => cluster.own.spaces == 0,
            Some(own) => {
                own.group == cluster.own.spaces
                    && own.contact == cluster.own.contact
                    && now_ms.saturating_sub(own.version) < LIFETIME_MS / 3
            }
        };
        let last = self.last_announced;
        if is_current || last.is_some_and(|last| cx.now.since(last) < ANNOUNCE_INTERVAL) {
            return;
        }
        // A change that is still being saved may be taken back.
        if selection.group() != cluster.own.spaces {
            return;
        }

        let previous_version = self.own.as_ref().map_or(0, |own| own.version);
        self.own = Some(Arc::new(Announcement {
            contact: cluster.own.contact.clone(),
            version: now_ms.max(previous_version.saturating_add(1)),
            group: cluster.own.spaces,
            spaces: selection.keys().truncated(),
        }));
        self.last_announced = Some(cx.now.instant);
        for peer in cluster.peers.select(Peer::accepts_control) {
            let outbox = self.outboxes.entry(peer).or_default();
            outbox.nodes.insert(cluster.own_key());
        }
    }

    /// Queues a new announcement, which `source` has sent, for the other neighbors.
    fn forward(&mut self, author: PeerId, source: PeerId, cluster: &mut Cluster) {
        let node = node_key(&author);
        for id in cluster.peers.select(Peer::accepts_control) {
            let Some(peer) = cluster.peers.get_mut(&id).filter(|_| id != source) else {
                continue;
            };
            let gets_it_from_author = author == source && peer.neighbors().any(|id| id == author);
            match peer.link_mut() {
                Some(link) if gets_it_from_author => _ = link.withheld_announcements.insert(author),
                _ => _ = self.outboxes.entry(id).or_default().nodes.insert(node),
            }
        }
    }

    /// All announcements, including this node's own.
    fn entries<'a>(
        &'a self,
        cluster: &'a Cluster,
    ) -> impl Iterator<Item = (NodeKey, &'a Arc<Announcement>)> {
        let own = self.own.as_ref().map(|own| (cluster.own_key(), own));
        let is_current = |(node, _): &(NodeKey, _)| !cluster.roster.is_forgotten(*node);
        cluster.directory.iter().filter(is_current).chain(own)
    }

    fn take_batch(
        &self,
        nodes: &mut BTreeSet<NodeKey>,
        cluster: &Cluster,
    ) -> Vec<Arc<Announcement>> {
        let own_key = cluster.own_key();
        let mut batch = Vec::new();
        let mut keys = 0;
        while batch.len() < BATCH_MAX
            && keys < BATCH_KEYS
            && let Some(node) = nodes.pop_first()
        {
            let own = self.own.as_ref().filter(|_| node == own_key);
            if let Some(announcement) = own.or(cluster.directory.get(node)) {
                keys += announcement.spaces.listed().len();
                batch.push(announcement.clone());
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use consilience_crdt::model::ReplicaId;

    use super::*;
    use crate::net::proto::ids::ConnectionId;
    use crate::net::proto::links::peers::Peers;
    use crate::net::proto::time::Now;
    use crate::net::proto::wire::{Contact, Hello, NodeInfo};

    fn contact(id: PeerId) -> Contact {
        let addresses = Vec::new();
        Contact { id, addresses }
    }

    fn hello(neighbors: &[PeerId]) -> Hello {
        Hello {
            name: String::new(),
            all_spaces: false,
            peers: neighbors.iter().copied().map(contact).collect(),
        }
    }

    /// Returns a cluster in which this node has a link to `neighbor`, which has one to `author`.
    fn linked(neighbor: PeerId, author: PeerId) -> Cluster {
        let now = Now {
            instant: Instant::now(),
            wall: SystemTime::now(),
        };
        let own = NodeInfo {
            contact: contact(PeerId::random()),
            name: String::new(),
            zone: String::new(),
            replica: ReplicaId(1),
            spaces: 0,
        };
        let cx = &mut Context::new(now, 1, None);
        #[allow(clippy::default_trait_access)]
        let mut peers = Peers::new(own.contact.id, Vec::new(), Default::default(), cx);

        let peer = peers.get_or_insert(neighbor);
        let address = "/ip4/10.0.0.1/tcp/1".parse().unwrap();
        peer.add_connection(ConnectionId(1), address, true, now.instant);
        peer.accept(ConnectionId(1), &[], now);
        peer.on_stream_opened();
        peer.set_hello(hello(&[author]));
        Cluster::new(own, peers, now)
    }

    #[test]
    fn an_announcement_is_withheld_only_while_a_neighbor_gets_it_from_its_author() {
        let [neighbor, author, relay] = [(); 3].map(|()| PeerId::random());
        let is_queued = |placement: &Placement| {
            let outbox = placement.outboxes.get(&neighbor);
            outbox.is_some_and(|outbox| outbox.nodes.contains(&node_key(&author)))
        };

        let mut placement = Placement::default();
        placement.forward(author, relay, &mut linked(neighbor, author));
        assert!(is_queued(&placement));

        let (mut placement, mut cluster) = (Placement::default(), linked(neighbor, author));
        placement.forward(author, author, &mut cluster);
        let peer = cluster.peers.get_mut(&neighbor).unwrap();
        placement.on_hello(neighbor, peer);
        assert!(!is_queued(&placement));

        peer.set_hello(hello(&[relay]));
        placement.on_hello(neighbor, peer);
        assert!(is_queued(&placement));
    }
}
