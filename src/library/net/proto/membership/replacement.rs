//! Forgets a node once another one has taken its place, for example with an empty disk.
//!
//! A successor has the replica id or the replica name of the node, or has its name and itself
//! listens at its address. That is evidence and no proof, so each node decides for itself and
//! leaves the member list alone. A connection or a new heartbeat undoes a wrong decision.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use consilience_crdt::model::ReplicaId;
use libp2p::{Multiaddr, PeerId};

use super::roster::GONE;
use super::status::is_reachable;
use crate::net::proto::cluster::{Cluster, KnownNode};
use crate::net::proto::saved::Replaced;
use crate::net::proto::time::Now;
use crate::process::{Decision, ReplacedPeer};

/// How many replaced nodes are remembered for the operator.
const REMEMBERED_MAX: usize = 256;
/// A node has given up its replica name after this long without contact. Longer than a restart,
/// because each change of the replica id rewrites the opinions.
const NAME_RELEASE: Duration = Duration::from_secs(20);

pub struct Replacements {
    /// Oldest first.
    replaced: Vec<Replaced>,
    started: Now,
}

/// A node that is running, and so may have replaced another.
#[derive(Clone, Copy)]
enum Successor<'a> {
    ThisNode,
    Other(&'a KnownNode<'a>),
}

impl Replacements {
    pub fn new(replaced: Vec<Replaced>, started: Now) -> Self {
        Self { replaced, started }
    }

    pub fn saved(&self) -> Vec<Replaced> {
        self.replaced.clone()
    }

    pub fn list(&self) -> Vec<ReplacedPeer> {
        let describe = |node: &Replaced| ReplacedPeer {
            id: node.id.to_string(),
            name: node.name.clone(),
            replica: node.replica.map(|replica| replica.to_string()),
        };
        self.replaced.iter().map(describe).collect()
    }

    /// Where the node that was replaced last would answer if it were still running.
    pub fn last_addresses(&self) -> &[Multiaddr] {
        self.replaced.last().map_or(&[], |node| &node.addresses)
    }

    /// Stops listing a replaced node. Returns whether it was listed.
    pub fn dismiss(&mut self, id: PeerId) -> bool {
        self.replaced.extract_if(.., |node| node.id == id).count() > 0
    }

    /// Returns the nodes that the caller must forget.
    pub fn update(&mut self, cluster: &Cluster, now: Now) -> Vec<PeerId> {
        let mut forgotten = Vec::new();
        self.replaced.retain(|replaced| {
            let node = cluster.node(replaced.id);
            if node.peer.last_contact.is_some() || node.row.is_some() {
                return false;
            }
            // A neighbor has passed the address on, before it noticed that its link was dead.
            if node.peer.failure.is_some() && !node.peer.is_connected() {
                forgotten.push(node.id);
            }
            now.seconds_since(replaced.at) < GONE
        });

        for node in self.find(cluster, now) {
            debug_assert!(!cluster.node(node.id).peer.is_connected());
            tracing::info!(peer = %node.id, "forgetting a node that has been replaced");
            forgotten.push(node.id);
            self.replaced.push(node);
        }
        let excess = self.replaced.len().saturating_sub(REMEMBERED_MAX);
        self.replaced.drain(..excess);
        forgotten
    }

    fn find(&self, cluster: &Cluster, now: Now) -> Vec<Replaced> {
        let nodes: Vec<_> = cluster.nodes().collect();
        let own = &cluster.own;
        let mut by_replica = BTreeMap::from([(own.replica, vec![Successor::ThisNode])]);
        let mut by_name = BTreeMap::from([(&*own.name, vec![Successor::ThisNode])]);
        for node in nodes.iter().filter(|node| is_reachable(node, cluster, now)) {
            let running = Successor::Other(node);
            by_name.entry(node.name()).or_default().push(running);
            if let Some(replica) = node.replica() {
                by_replica.entry(replica).or_default().push(running);
            }
        }

        let mut replaced = Vec::new();
        for node in nodes.iter().filter(|node| may_be_gone(node, cluster)) {
            let outlives = |other: &Successor<'_>| self.outlives(*other, node, cluster, now);
            let same_replica = node.replica().and_then(|id| by_replica.get(&id));
            let mut has_replica = same_replica.into_iter().flatten().any(outlives);
            // A node can stop before it has its replica name back, or before its peers know that.
            if let Some(ids) = node.replica().and_then(ReplicaId::yielded_name) {
                has_replica |= by_replica.range(ids).flat_map(|(_, all)| all).any(outlives);
            }

            // A name that several nodes share, such as that of their host, identifies none.
            let namesakes = by_name.get(node.name()).into_iter().flatten();
            let mut namesakes = namesakes.filter(|other| !other.is(node));
            let has_name = match (namesakes.next(), namesakes.next()) {
                (Some(only), None) if !node.name().is_empty() => {
                    outlives(only) && only.has_address_of(node, cluster)
                }
                _ => false,
            };

            if has_replica || has_name {
                let addresses = node
                    .peer
                    .addresses
                    .iter()
                    .filter(|address| !cluster.listeners.contains(address))
                    .filter_map(|address| address.clone().with_p2p(node.id).ok());
                replaced.push(Replaced {
                    addresses: addresses.collect(),
                    id: node.id,
                    name: node.name().into(),
                    replica: node.replica(),
                    at: now.wall,
                });
            }
        }
        replaced
    }

    /// Whether `node` has failed, or has not been heard from since `successor` appeared.
    fn outlives(
        &self,
        successor: Successor<'_>,
        node: &KnownNode<'_>,
        cluster: &Cluster,
        now: Now,
    ) -> bool {
        let heard = last_heard(node, cluster, now);
        let appeared = match successor {
            Successor::ThisNode => self.started.instant,
            Successor::Other(other) => match other.peer.link() {
                Some(link) => link.opened,
                None => {
                    return !is_reachable(node, cluster, now)
                        && heard < last_heard(other, cluster, now);
                }
            },
        };
        !is_reachable(node, cluster, now) || heard < now.wall.checked_sub(now.since(appeared))
    }
}

impl Successor<'_> {
    fn is(self, node: &KnownNode<'_>) -> bool {
        matches!(self, Self::Other(other) if other.id == node.id)
    }

    /// Considers only the main address of `node`. Many machines have the same secondary ones, such
    /// as that of a container bridge.
    fn has_address_of(self, node: &KnownNode<'_>, cluster: &Cluster) -> bool {
        let reassigned = node.peer.reassigned_address.as_ref();
        let dialed = reassigned.or(node.peer.addresses.first());
        let mut addresses = dialed.into_iter().chain(node.own_addresses().first());
        match self {
            // A node that has been connected to this one was not its predecessor.
            Self::ThisNode => {
                let is_own = |address: &Multiaddr| cluster.listeners.contains(address);
                node.peer.last_contact.is_none() && addresses.any(is_own)
            }
            Self::Other(other) if other.peer.is_linked() => {
                addresses.any(|address| other.peer.listens_at(address))
            }
            Self::Other(other) => {
                !node.own_addresses().is_empty() && node.own_addresses() == other.own_addresses()
            }
        }
    }
}

/// Whether the nodes that have the replica id `replica` all seem to have stopped. False if none is
/// known, because the id may be in use by a node that syncs only through a folder.
pub fn is_released(replica: ReplicaId, cluster: &Cluster, now: Now) -> bool {
    let has_stopped = |node: KnownNode<'_>| {
        let is_away = may_be_gone(&node, cluster) && !is_reachable(&node, cluster, now);
        (is_away || is_revoked(&node, cluster))
            && last_heard(&node, cluster, now) < now.wall.checked_sub(NAME_RELEASE)
    };
    let holders = cluster
        .nodes()
        .filter(|node| node.replica() == Some(replica));
    let mut holders = holders.peekable();
    holders.peek().is_some() && holders.all(has_stopped)
}

/// A revoked node stays listed, and so does one that is yet to be dialed.
fn may_be_gone(node: &KnownNode<'_>, cluster: &Cluster) -> bool {
    let peer = node.peer;
    let awaits_dial =
        cluster.is_small() && peer.redial.failures() == 0 && !peer.addresses.is_empty();
    !peer.is_connected() && !awaits_dial && !is_revoked(node, cluster)
}

fn is_revoked(node: &KnownNode<'_>, cluster: &Cluster) -> bool {
    cluster.peers.rules().decisions.get(&node.id) == Some(&Decision::Revoked)
}

fn last_heard(node: &KnownNode<'_>, cluster: &Cluster, now: Now) -> Option<SystemTime> {
    let heartbeat = node.row.map(|row| cluster.clock.to_wall(row.seen, now));
    heartbeat.max(node.peer.last_contact)
}
