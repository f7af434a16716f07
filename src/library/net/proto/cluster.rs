//! This node's view of its cluster, which all components read and update.
//!
//! Other nodes are known from three sources. The peer table has those that this node has connected
//! to or heard of from a neighbor. The roster has a heartbeat and a description of every node,
//! relayed through the overlay. The directory has the spaces of the nodes that replicate only some.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use consilience_crdt::model::ReplicaId;
use libp2p::{Multiaddr, PeerId};

use super::context::Context;
use super::links::overlay;
use super::links::overlay::{NodeKey, Side, Sides};
use super::links::partners::{Group, Partners};
use super::links::peer::{Link, Peer};
use super::links::peers::Peers;
use super::membership::roster::{Roster, Row};
use super::placement::directory::Directory;
use super::time::{Now, RosterClock};
use super::wire::{Announcement, EVERYTHING, NodeInfo, SpaceKey, SpaceSet, node_key};

/// How long a node with too many partner groups stays with one subset of them.
const PARTNER_TURN_SECONDS: u64 = 30;
/// A neighbor has sent its whole directory within this time of the link opening.
const DIRECTORY_DELAY: Duration = Duration::from_secs(3);
/// The most groups with unknown spaces that become partners before the directory has arrived.
const EARLY_UNKNOWN_MAX: usize = 8;

pub struct Cluster {
    /// This node's own description.
    pub own: NodeInfo,
    /// The number of events that this node has, over all replicated spaces.
    pub own_events: u64,
    /// The number of events that this node has written to those spaces since it started.
    pub own_writes: u64,
    /// The addresses on which this node itself listens.
    pub listeners: Vec<Multiaddr>,
    pub peers: Peers,
    pub roster: Roster<NodeInfo>,
    pub(super) directory: Directory,
    pub partners: Partners,
    /// The number of overlay nodes on each side, when the partners were last chosen.
    sides: Sides,
    pub clock: RosterClock,
    /// The peer state of every node that is not in the peer table.
    blank_peer: Peer,
}

/// Another node, as known from the peer table, the roster and the directory.
pub struct KnownNode<'a> {
    pub id: PeerId,
    pub key: NodeKey,
    /// Blank if the node is not in the peer table.
    pub peer: &'a Peer,
    pub row: Option<&'a Row<NodeInfo>>,
    pub announcement: Option<&'a Announcement>,
}

/// The spaces that a neighbor replicates, even if it has yet to create them.
#[derive(Clone, Copy)]
pub enum Wants<'a> {
    Known(&'a SpaceSet),
    /// The neighbor has announced nothing, or a set that is truncated.
    Unknown,
}

impl Wants<'_> {
    /// Whether the neighbor is known to replicate a space.
    pub fn contains(self, space: SpaceKey) -> bool {
        matches!(self, Self::Known(spaces) if spaces.contains(space))
    }
}

impl Cluster {
    pub fn new(own: NodeInfo, peers: Peers, now: Now) -> Self {
        Self {
            own,
            own_events: 0,
            own_writes: 0,
            listeners: Vec::new(),
            peers,
            roster: Roster::default(),
            directory: Directory::default(),
            partners: Partners::default(),
            sides: Sides::new(),
            clock: RosterClock::new(now),
            blank_peer: Peer::default(),
        }
    }

    pub fn own_id(&self) -> PeerId {
        self.own.contact.id
    }

    pub fn own_key(&self) -> NodeKey {
        node_key(&self.own_id())
    }

    /// An estimate of the number of other nodes.
    pub fn size(&self) -> usize {
        let forgotten = self.roster.forgotten();
        let stale = forgotten.filter(|(node, _)| self.directory.get(*node).is_some());
        let announced = self.directory.len() - stale.count();
        self.peers.count().max(self.roster.size()).max(announced)
    }

    /// Whether each neighbor reports links to exactly this node and its other neighbors. Nodes that
    /// none of them can reach make no difference.
    pub fn is_full_mesh(&self) -> bool {
        let neighbors = || self.peers.iter().filter(|(_, peer)| peer.is_linked());
        let count = neighbors().count();
        let is_in_mesh = |id| id == self.own_id() || self.peers.is_linked(&id);
        neighbors()
            .all(|(_, peer)| peer.neighbors().count() == count && peer.neighbors().all(is_in_mesh))
    }

    /// Whether the cluster is small enough for a full mesh.
    pub fn is_small(&self) -> bool {
        overlay::is_small(self.size())
    }

    pub fn info(&self, node: NodeKey) -> Option<&NodeInfo> {
        self.roster.get(node)?.info()
    }

    /// Looks up another node, which may be unknown.
    pub fn node(&self, id: PeerId) -> KnownNode<'_> {
        self.node_with_key(id, node_key(&id))
    }

    fn node_with_key(&self, id: PeerId, key: NodeKey) -> KnownNode<'_> {
        let announcement = self.directory.get(key).map(Arc::as_ref);
        KnownNode {
            id,
            key,
            peer: self.peers.get(&id).unwrap_or(&self.blank_peer),
            row: self.roster.get(key),
            announcement: announcement.filter(|_| !self.roster.is_forgotten(key)),
        }
    }

    /// All other nodes: first the peers, then those that are only in the roster or the directory.
    pub fn nodes(&self) -> impl Iterator<Item = KnownNode<'_>> {
        let peers = self.peers.iter().map(|(id, _)| self.node(*id));

        let described = self.roster.iter();
        let described = described.filter_map(|(key, row)| Some((row.info()?.contact.id, key)));
        let announced = self
            .directory
            .iter()
            .filter(|(key, _)| self.info(*key).is_none() && !self.roster.is_forgotten(*key))
            .map(|(key, announcement)| (announcement.contact.id, key));
        let others = described
            .chain(announced)
            .filter(|(id, _)| self.peers.get(id).is_none())
            .map(|(id, key)| self.node_with_key(id, key));
        peers.chain(others)
    }

    /// The nodes that may connect, and are either linked or have an address.
    pub fn overlay_nodes(&self, now: Now) -> impl Iterator<Item = KnownNode<'_>> {
        self.nodes()
            .filter(|node| node.peer.is_linked() || !node.addresses().is_empty())
            .filter(move |node| self.peers.rules().allows(&node.id, now.instant))
    }

    /// Classifies a node by its spaces and zone. If those are unknown, it counts as near.
    pub fn side(&self, node: &KnownNode<'_>) -> Side {
        match node.group().filter(|group| *group != self.own.spaces) {
            Some(group) => self.partners.side(group),
            None if node.info().is_some_and(|info| info.zone != self.own.zone) => Side::Far,
            None => Side::Near,
        }
    }

    /// The number of overlay nodes on each side, as of the last [`Self::choose_partners`].
    pub fn sides(&self) -> &Sides {
        &self.sides
    }

    /// Whether the addresses that a neighbor reports for a node belong in the peer table. In a
    /// large cluster, unrelated nodes would crowd out the partners, and they announce their own
    /// addresses.
    pub fn needs_addresses(&self, id: PeerId) -> bool {
        if self.is_small() || self.peers.get(&id).is_some() {
            return true;
        }
        let node = self.node(id);
        self.side(&node) != Side::Unrelated || node.own_addresses().is_empty()
    }

    /// The groups to which this node has a link.
    pub fn linked_groups(&self) -> BTreeSet<u64> {
        let neighbors = self.peers.select(Peer::is_linked).into_iter();
        neighbors.filter_map(|id| self.node(id).group()).collect()
    }

    /// Chooses the partner groups again, and counts the nodes on each side. `spaces` are those of
    /// this node.
    pub fn choose_partners(&mut self, spaces: &SpaceSet, now: Now) {
        let mut groups: BTreeMap<u64, Group<'_>> = BTreeMap::new();
        let mut sides = Sides::new();
        for node in self.overlay_nodes(now) {
            let Some(id) = node.group().filter(|group| *group != self.own.spaces) else {
                *sides.entry(self.side(&node)).or_default() += 1;
                continue;
            };
            let announced = node.announcement.and_then(Announcement::complete_spaces);
            let group = groups.entry(id).or_default();
            group.spaces = group
                .spaces
                .or(announced)
                .or((id == 0).then_some(&EVERYTHING));
            group.nodes += 1;
            group.is_alive |= node.peer.is_linked() || !self.is_suspect(&node, now);
        }

        // After a start, heartbeats can arrive before the directory. Every group would then seem to
        // have too many spaces to announce, and be dialed.
        let is_unknown = |group: &Group<'_>| group.spaces.is_none();
        let unknown_count = groups.values().filter(|group| is_unknown(group)).count();
        if unknown_count > EARLY_UNKNOWN_MAX && !self.has_received_directory(now) {
            let unknown = groups.values().filter(|group| is_unknown(group));
            sides.insert(Side::Unrelated, unknown.map(|group| group.nodes).sum());
            groups.retain(|_, group| !is_unknown(group));
        }

        let turn = self.clock.seconds(now) / PARTNER_TURN_SECONDS;
        let own_sides = [Side::Near, Side::Far].map(|side| sides.get(&side).unwrap_or(&0));
        let own_nodes = 1 + own_sides.into_iter().sum::<usize>();
        let partners = Partners::choose(self.own.spaces, own_nodes, spaces, &groups, turn);
        for (id, group) in groups {
            *sides.entry(partners.side(id)).or_default() += group.nodes;
        }
        self.partners = partners;
        self.sides = sides;
    }

    fn has_received_directory(&self, now: Now) -> bool {
        let is_settled = |link: &Link| now.since(link.opened) >= DIRECTORY_DELAY;
        let mut peers = self.peers.iter();
        peers.any(|(_, peer)| peer.link().is_some_and(is_settled))
    }

    /// Chooses one of `neighbors` for the next heartbeat or pull: see [`overlay::partner`].
    pub fn partner(&self, neighbors: &[PeerId], cx: &mut Context) -> Option<PeerId> {
        let neighbors: Vec<_> = neighbors
            .iter()
            .map(|id| (*id, self.side(&self.node(*id)) != Side::Near))
            .collect();
        overlay::partner(&neighbors, |end| cx.random_below(end))
    }

    /// Whether a node seems to be down: a dial has failed, or its heartbeat is overdue.
    pub fn is_suspect(&self, node: &KnownNode<'_>, now: Now) -> bool {
        let is_overdue = |row: &Row<NodeInfo>| {
            let age = self.clock.seconds(now).saturating_sub(row.seen);
            row.is_lost() || age > self.roster.late_after()
        };
        node.peer.redial.failures() > 0 || node.row.is_some_and(is_overdue)
    }

    /// Whether this node has no link to one of the selected sides, and will probably open one soon.
    pub fn expects_new_link(&self, is_selected: impl Fn(Side) -> bool, now: Now) -> bool {
        let own_key = self.own_key();
        let mut unlinked: BTreeSet<Side> = self.sides.keys().copied().collect();
        unlinked.retain(|side| is_selected(*side) && overlay::wants(own_key, *side, &self.sides));
        for id in self.peers.select(Peer::is_linked) {
            unlinked.remove(&self.side(&self.node(id)));
        }

        !unlinked.is_empty()
            && self
                .overlay_nodes(now)
                .any(|node| unlinked.contains(&self.side(&node)) && !self.is_suspect(&node, now))
    }
}

impl<'a> KnownNode<'a> {
    pub fn info(&self) -> Option<&'a NodeInfo> {
        self.row?.info()
    }

    /// The node's name. May be empty.
    pub fn name(&self) -> &'a str {
        match self.info() {
            Some(info) if self.peer.name.is_empty() => &info.name,
            _ => &self.peer.name,
        }
    }

    /// The id under which the node writes opinions, if known.
    pub fn replica(&self) -> Option<ReplicaId> {
        self.peer.replica.or(self.info().map(|info| info.replica))
    }

    /// The spaces that the node replicates, if it is a neighbor.
    pub fn wants(&self) -> Wants<'a> {
        if self.peer.hello().is_some_and(|hello| hello.all_spaces) {
            return Wants::Known(&EVERYTHING);
        }
        match self.announcement.and_then(Announcement::complete_spaces) {
            Some(spaces) => Wants::Known(spaces),
            None => Wants::Unknown,
        }
    }

    /// The hash of the node's set of spaces, if known.
    pub fn group(&self) -> Option<u64> {
        // Announcements spread faster than heartbeats.
        let announced = self.announcement.map(|announcement| announcement.group);
        announced.or(self.info().map(|info| info.spaces))
    }

    pub fn addresses(&self) -> &'a [Multiaddr] {
        if self.peer.addresses.is_empty() {
            self.own_addresses()
        } else {
            &self.peer.addresses
        }
    }

    /// The addresses that the node itself has published.
    pub fn own_addresses(&self) -> &'a [Multiaddr] {
        let announced = self.announcement.map(|announcement| &announcement.contact);
        let contact = announced.or(self.info().map(|info| &info.contact));
        contact.map_or(&[], |contact| &contact.addresses)
    }
}
