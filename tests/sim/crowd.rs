//! Simulates large clusters to measure overlay connectivity, failure detection and how fast a write
//! spreads.
//!
//! Nodes run the production overlay and roster code, and can hold real replicas. Connections open
//! instantly, and time advances in steps of one heartbeat interval.

mod schedules;

use std::collections::{BTreeMap, BTreeSet};

pub use self::schedules::{Convergence, Schedule};
use consilience::net::proto::links::overlay;
use consilience::net::proto::links::overlay::{Candidate, Neighbor, NodeKey, Plan, Side, Sides};
use consilience::net::proto::membership::roster::{
    BATCH, BATCH_MAX, GONE, Heartbeat, INTERVAL, Roster, Row,
};
use consilience_crdt::model::codec::encode;
use consilience_crdt::model::{Change, ReplicaId};
use consilience_crdt::replica::{Client, Error, Memory, Next, Replica, pull_with};

use super::Random;
use super::cluster::{episode, pattern};

/// Overlay maintenance rounds per heartbeat interval: one per second.
const MAINTENANCE_ROUNDS: u64 = INTERVAL;
/// The number of rounds after which a write is considered stuck.
const ROUNDS_MAX: u32 = 1_000;

/// The nodes of one cluster.
pub struct Crowd {
    members: BTreeMap<NodeKey, Member>,
    now: u64,
    random: Random,
    layout: Layout,
    zone_rule: ZoneRule,
    /// The percentage of messages that are lost.
    lost: u64,
    is_partitioned: bool,
    /// Traffic counters for the whole cluster.
    pub sent: Sent,
}

/// Assigns zones, spaces and reachability to nodes. By default, all nodes are alike.
#[derive(Clone, Copy)]
pub struct Layout {
    /// The zone of a node.
    pub zone: fn(NodeKey) -> u64,
    /// A number that identifies the set of spaces a node replicates.
    pub spaces: fn(NodeKey) -> u64,
    /// Whether a node accepts inbound connections. A node behind NAT may not.
    pub can_be_dialed: fn(NodeKey) -> bool,
}

impl Default for Layout {
    fn default() -> Self {
        Self {
            zone: |_| 0,
            spaces: |_| 0,
            can_be_dialed: |_| true,
        }
    }
}

/// Which zone a node prefers for its links, and for the partner of a heartbeat or a periodic pull.
///
/// Every rule runs the production overlay code, and changes only which nodes count as near.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ZoneRule {
    /// Prefers the same zone for links and partners, as real nodes do.
    Same,
    /// Prefers the same zone for links, but other zones for partners.
    OtherPartners,
    /// Prefers other zones for links and partners.
    Other,
    /// Has no preference.
    Ignore,
}

struct Member {
    /// The number of known nodes on each side.
    sides: Sides,
    links: BTreeSet<NodeKey>,
    /// Nodes for which the last dial failed.
    failed: BTreeSet<NodeKey>,
    roster: Roster<()>,
    /// `None` if the simulation does not need data.
    replica: Option<Replica<Memory>>,
}

/// Bytes that nodes have sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sent {
    /// Bytes of heartbeats.
    pub heartbeats: u64,
    /// Bytes of pull requests and responses.
    pub pulls: u64,
    /// Bytes of either kind that crossed a zone boundary.
    pub far: u64,
    /// How many connections were opened.
    pub connections: u64,
}

/// The age of the heartbeats that nodes hold for each other, and the resulting error rates.
#[derive(Clone, Copy, Debug)]
pub struct Ages {
    /// The median age, in seconds.
    pub median: u64,
    /// The 99th percentile of the age, in seconds.
    pub most: u64,
    /// Live nodes that appear to be down, per million.
    pub wrong: u64,
    /// Nodes that are not yet known, per thousand.
    pub unknown: u64,
}

impl Crowd {
    /// Builds a cluster by adding nodes one at a time, each invited by a random member. `lost` is
    /// the percentage of messages to drop.
    pub fn new(nodes: usize, layout: Layout, has_data: bool, lost: u64, seed: u64) -> Self {
        Self::with_zone_rule(ZoneRule::Same, nodes, layout, has_data, lost, seed)
    }

    /// Like [`Self::new`], for nodes that follow `zone_rule`.
    pub fn with_zone_rule(
        zone_rule: ZoneRule,
        nodes: usize,
        layout: Layout,
        has_data: bool,
        lost: u64,
        seed: u64,
    ) -> Self {
        let random = Random::new(seed);
        let mut crowd = Self {
            members: BTreeMap::new(),
            now: 2 * GONE,
            random,
            layout,
            zone_rule,
            lost,
            is_partitioned: false,
            sent: Sent::default(),
        };
        for _ in 0..nodes {
            crowd.join(has_data);
        }
        crowd
    }

    fn join(&mut self, has_data: bool) {
        let key = self.random.number();
        let mut random = Random::new(key);
        let replica = has_data.then(|| {
            let random = Box::new(move || random.number());
            Replica::open("space", ReplicaId(key), Memory::default(), random)
                .expect("in-memory storage cannot fail")
        });
        let inviter = self.pick();
        let member = Member {
            sides: Sides::new(),
            links: BTreeSet::new(),
            failed: BTreeSet::new(),
            roster: Roster::default(),
            replica,
        };
        self.members.insert(key, member);

        if let Some(inviter) = inviter {
            self.connect(key, inviter);
        }
        self.count_sides(key);
        self.maintain_overlay(key);
    }

    fn pick(&mut self) -> Option<NodeKey> {
        let number = self.random.number();
        let after = self
            .members
            .range(number..)
            .next()
            .or_else(|| self.members.iter().next());
        after.map(|(key, _)| *key)
    }

    /// Advances time. Each hour, `churn` percent of the nodes leave and are replaced by new ones.
    pub fn advance(&mut self, seconds: u64, churn: u64) {
        for _ in 0..seconds / INTERVAL {
            self.now += INTERVAL;
            for key in self.keys() {
                self.count_sides(key);
                if self.random.number() % (100 * 3600) < churn * INTERVAL {
                    self.kill(key);
                    self.join(false);
                }
            }
            for _ in 0..MAINTENANCE_ROUNDS {
                for key in self.keys() {
                    self.maintain_overlay(key);
                }
            }
            for key in self.keys() {
                if let Some(to) = self.partner(key) {
                    self.send_heartbeats(key, to, BATCH);
                }
            }
        }
    }

    /// The nodes, in the order of their keys.
    pub fn keys(&self) -> Vec<NodeKey> {
        self.members.keys().copied().collect()
    }

    /// Removes a node without notice. Only its neighbors detect the failure.
    pub fn kill(&mut self, key: NodeKey) {
        let Some(killed) = self.members.remove(&key) else {
            return;
        };

        for other in killed.links {
            if let Some(member) = self.members.get_mut(&other) {
                member.links.remove(&key);
                member.roster.mark_lost(key, self.now);
            }
        }
    }

    /// Returns the number of nodes that consider this node alive.
    pub fn seen_alive_by(&self, key: NodeKey) -> usize {
        let believes = |member: &&Member| member.roster.get(key).is_some_and(|row| !row.is_lost());
        self.members.values().filter(believes).count()
    }

    /// Partitions the cluster into two halves, or heals the partition.
    pub fn cut(&mut self, is_partitioned: bool) {
        self.is_partitioned = is_partitioned;
        for key in self.keys() {
            let links = self.members[&key].links.clone();
            for other in links {
                if !self.can_reach(key, other) {
                    self.disconnect(key, other);
                }
            }
        }
    }

    fn can_reach(&self, node: NodeKey, other: NodeKey) -> bool {
        let half = |key: NodeKey| key >> 32 & 1;
        self.members.contains_key(&other) && (!self.is_partitioned || half(node) == half(other))
    }

    fn count_sides(&mut self, key: NodeKey) {
        let mut sides = Sides::new();
        for (other, _) in self.members[&key].roster.iter() {
            *sides.entry(self.side(key, other)).or_default() += 1;
        }
        self.members
            .get_mut(&key)
            .expect("the node is running")
            .sides = sides;
    }

    /// Classifies `other` by its spaces and zone, relative to `node`.
    fn side(&self, node: NodeKey, other: NodeKey) -> Side {
        let spaces = (self.layout.spaces)(other);
        let is_avoided = match self.zone_rule {
            ZoneRule::Same | ZoneRule::OtherPartners => self.is_far(node, other),
            ZoneRule::Other => !self.is_far(node, other),
            ZoneRule::Ignore => false,
        };
        if spaces != (self.layout.spaces)(node) {
            Side::Other(spaces)
        } else if is_avoided {
            Side::Far
        } else {
            Side::Near
        }
    }

    /// The neighbors of a node.
    pub fn links(&self, key: NodeKey) -> &BTreeSet<NodeKey> {
        &self.members[&key].links
    }

    fn connect(&mut self, node: NodeKey, other: NodeKey) {
        self.sent.connections += 1;
        for (from, to) in [(node, other), (other, node)] {
            self.members
                .get_mut(&from)
                .expect("the node is running")
                .links
                .insert(to);
        }
        // The first exchange is part of opening the connection, so it is never dropped.
        let lost = std::mem::take(&mut self.lost);
        self.send_heartbeats(node, other, BATCH);
        self.send_heartbeats(other, node, BATCH);
        self.lost = lost;
    }

    fn disconnect(&mut self, node: NodeKey, other: NodeKey) {
        for (from, to) in [(node, other), (other, node)] {
            self.members
                .get_mut(&from)
                .expect("the node is running")
                .links
                .remove(&to);
        }
    }

    fn is_far(&self, node: NodeKey, other: NodeKey) -> bool {
        (self.layout.zone)(node) != (self.layout.zone)(other)
    }

    /// Chooses the neighbor for a node's next heartbeat or pull.
    fn partner(&mut self, key: NodeKey) -> Option<NodeKey> {
        let preferred = if self.zone_rule == ZoneRule::OtherPartners {
            Side::Far
        } else {
            Side::Near
        };
        let links = self.members[&key].links.iter();
        let links: Vec<_> = links
            .map(|other| (*other, self.side(key, *other) != preferred))
            .collect();
        overlay::partner(&links, |end| self.random.below(end))
    }

    /// Sends up to `count` relayed heartbeats, plus the sender's own. A receiver that knows more
    /// nodes replies with its heartbeats.
    fn send_heartbeats(&mut self, from: NodeKey, to: NodeKey, count: usize) {
        let linked = self.members[&to].links.clone();
        let sender = self.members.get_mut(&from).expect("the node is running");
        let mut heartbeats = sender
            .roster
            .choose(count, self.now, |node| node == to || linked.contains(&node));
        heartbeats.push(Heartbeat {
            node: from,
            age: 0,
            events: 0,
            info_checksum: 0,
            is_lost: false,
        });

        let bytes = encode(&heartbeats).len() as u64;
        self.sent.heartbeats += bytes;
        self.sent.far += if self.is_far(from, to) { bytes } else { 0 };
        if self.random.percent(self.lost) {
            return;
        }

        let known = self.members[&from].roster.live_nodes(self.now);
        let roster = &mut self
            .members
            .get_mut(&to)
            .expect("the node is running")
            .roster;
        for heartbeat in heartbeats
            .into_iter()
            .filter(|heartbeat| !(heartbeat.is_lost && linked.contains(&heartbeat.node)))
        {
            roster.receive(heartbeat, self.now);
            roster.set_info(heartbeat.node, 0, ());
        }
        if roster.knows_more_than(known, self.now) {
            self.send_heartbeats(to, from, BATCH_MAX);
        }
    }

    /// Runs one round of overlay maintenance, in which a node opens and closes connections.
    fn maintain_overlay(&mut self, key: NodeKey) {
        let member = &self.members[&key];
        let neighbors = member.links.iter().map(|other| Neighbor {
            key: *other,
            side: self.side(key, *other),
            connections: self.members[other].links.len(),
        });
        let neighbors: Vec<_> = neighbors.collect();
        let is_small = overlay::is_small(member.roster.size());
        let extra = overlay::extra(|end| self.random.below(end));
        if !is_small && extra.is_none() && !overlay::needs_plan(key, &neighbors, &member.sides) {
            return;
        }

        let late = self.now.saturating_sub(member.roster.late_after());
        let unconnected = member
            .roster
            .iter()
            .filter(|(other, _)| !member.links.contains(other));
        let candidates: Vec<_> = unconnected
            .map(|(other, row)| Candidate {
                key: other,
                side: self.side(key, other),
                is_suspect: row.is_lost() || row.seen < late || member.failed.contains(&other),
            })
            .collect();

        let plan = if is_small {
            Plan {
                open: candidates.iter().map(|candidate| candidate.key).collect(),
                close: Vec::new(),
            }
        } else {
            overlay::plan(key, &neighbors, &candidates, &member.sides, extra, |end| {
                self.random.below(end)
            })
        };

        for other in plan.open {
            let can_reach = self.can_reach(key, other) && (self.layout.can_be_dialed)(other);
            let failed = &mut self
                .members
                .get_mut(&key)
                .expect("the node is running")
                .failed;
            if can_reach {
                failed.remove(&other);
                self.connect(key, other);
            } else {
                failed.insert(other);
            }
        }
        for other in plan.close {
            self.disconnect(key, other);
        }
    }

    /// Returns the sizes of the overlay's connected components, largest first.
    pub fn components(&self) -> Vec<usize> {
        self.components_of(|_| true)
    }

    /// Like [`Self::components`], for the subgraph of nodes for which `is_included` is true.
    pub fn components_of(&self, is_included: impl Fn(NodeKey) -> bool) -> Vec<usize> {
        let keys = self.members.keys().copied().filter(|key| is_included(*key));
        let mut unvisited: BTreeSet<_> = keys.collect();
        let mut parts = Vec::new();

        while let Some(first) = unvisited.pop_first() {
            let mut stack = vec![first];
            let mut size = 0;
            while let Some(node) = stack.pop() {
                size += 1;
                stack.extend(
                    self.members[&node]
                        .links
                        .iter()
                        .filter(|other| unvisited.remove(other)),
                );
            }
            parts.push(size);
        }
        parts.sort_unstable_by(|a, b| b.cmp(a));
        parts
    }

    /// Measures the age of the heartbeats that nodes hold for non-neighbors.
    pub fn ages(&self) -> Ages {
        let mut ages = Vec::new();
        let mut wrong = 0;
        let mut unknown = 0;
        for (key, member) in &self.members {
            let late = member.roster.late_after();
            for other in self.members.keys().filter(|other| *other != key) {
                let row = member.roster.get(*other);
                unknown += u64::from(row.is_none());
                let age = row
                    .filter(|_| !member.links.contains(other))
                    .map(|row| self.now - row.seen);
                wrong += u64::from(age > Some(late) || row.is_some_and(Row::is_lost));
                ages.extend(age);
            }
        }

        ages.sort_unstable();
        let percentile = |percent| {
            ages.get(ages.len() * percent / 100)
                .copied()
                .unwrap_or_default()
        };
        let count = (ages.len() as u64).max(1);
        let wrong = wrong * 1_000_000 / count;
        let unknown = unknown * 1_000 / count;
        Ages {
            median: percentile(50),
            most: percentile(99),
            wrong,
            unknown,
        }
    }

    /// Writes on a random node and returns the number of rounds until all nodes have the write. In
    /// each round, every node pulls from one neighbor, which pulls back.
    pub fn spread(&mut self) -> u32 {
        let Some(writer) = self.pick() else { return 0 };
        let number = self.random.below(1 << 30);
        let change = Change::CiteMissing(pattern(number), [episode(0)].into());
        if let Some(replica) = &mut self
            .members
            .get_mut(&writer)
            .expect("the node is running")
            .replica
        {
            replica.write(&change, 0).expect("a small change");
        }

        let mut informed = BTreeSet::from([writer]);
        for round in 0..ROUNDS_MAX {
            if informed.len() == self.members.len() {
                let replicas = self
                    .members
                    .values()
                    .filter_map(|member| member.replica.as_ref());
                let roots: BTreeSet<_> = replicas
                    .map(|replica| replica.root().expect("in-memory storage cannot fail"))
                    .collect();
                assert!(roots.len() < 2, "the replicas differ");
                return round;
            }
            for key in self.keys() {
                let partner = self.partner(key);
                for (puller, other) in partner
                    .iter()
                    .flat_map(|other| [(key, *other), (*other, key)])
                {
                    if !self.random.percent(self.lost) && self.pull(puller, other, &informed) {
                        informed.insert(puller);
                    }
                }
            }
        }
        ROUNDS_MAX
    }

    /// Makes `node` pull from `other`. Returns whether `node` has the write afterwards.
    fn pull(&mut self, node: NodeKey, other: NodeKey, informed: &BTreeSet<NodeKey>) -> bool {
        let has_write = informed.contains(&node) || informed.contains(&other);
        let mut replica = |key| {
            self.members
                .get_mut(&key)
                .expect("the node is running")
                .replica
                .take()
        };
        let (Some(mut client), Some(mut server)) = (replica(node), replica(other)) else {
            return has_write;
        };

        let mut state = Client::default();
        let mut bytes = 0;
        pull_with(&mut server, |response| {
            let next = match response {
                None => state.pull(&client)?,
                Some(response) => {
                    bytes += encode(&response).len();
                    state.receive(&mut client, response)?
                }
            };
            if let Next::Send(requests) = &next {
                bytes += requests
                    .iter()
                    .map(|request| encode(request).len())
                    .sum::<usize>();
            }
            Ok::<_, Error>(next)
        })
        .expect("in-memory storage cannot fail");

        self.sent.pulls += bytes as u64;
        self.sent.far += if self.is_far(node, other) {
            bytes as u64
        } else {
            0
        };
        for (key, replica) in [(node, client), (other, server)] {
            self.members
                .get_mut(&key)
                .expect("the node is running")
                .replica = Some(replica);
        }
        has_write
    }
}
