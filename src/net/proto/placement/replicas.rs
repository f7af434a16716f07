//! Reports each space's placement state and its number of reachable and unreachable replicas.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::SpaceName;
use crate::net::proto::cluster::{Cluster, KnownNode};
use crate::net::proto::links::peer::Peer;
use crate::net::proto::membership::status::{is_gone, is_reachable};
use crate::net::proto::node::Node;
use crate::net::proto::time::Now;
use crate::net::proto::wire::{EVERYTHING, SPACES_MAX, SpaceSet, space_key};
use crate::process::{PlacementState, SpacePlacement};

/// The placement of every space that this node stores, selects, or has paused or dropped.
pub fn list(node: &Node, now: Now) -> Vec<SpacePlacement> {
    let selection = node.spaces.selection();
    let stored = node.spaces.stored().iter();
    let names: BTreeSet<_> = stored
        .chain(selection.filter().into_iter().flatten())
        .chain(&selection.overrides().paused)
        .chain(selection.dropped())
        .filter(|space| !space.is_local())
        .collect();

    let mut placements = BTreeMap::new();
    for space in names {
        let state = state(space, node);
        let placement = SpacePlacement {
            space: space.clone(),
            state,
            replicas: usize::from(is_replicated(space, node)),
            unreachable: 0,
        };
        placements.insert(space, (space_key(space), placement));
    }

    let cluster = &node.cluster;
    for other in cluster.nodes() {
        let is_member = cluster.peers.rules().allows(&other.id, now.instant);
        if !is_member || is_gone(&other, cluster, now) && other.announcement.is_none() {
            continue;
        }

        // The spaces in a neighbor's `Hello` are more up to date than its directory entry.
        let hello = other.peer.hello();
        let offered: Option<BTreeSet<_>> = hello.map(|hello| hello.spaces.iter().collect());
        let announced = announced_spaces(&other, node);
        let is_up = is_up(&other, cluster, now);
        for (space, (key, placement)) in &mut placements {
            let is_replica = match &offered {
                Some(offered) => offered.contains(space),
                None => announced.is_some_and(|spaces| spaces.contains(*key)),
            };
            placement.replicas += usize::from(is_replica && is_up);
            placement.unreachable += usize::from(is_replica && !is_up);
        }
    }

    let placements = placements.into_values();
    placements.map(|(_, placement)| placement).collect()
}

/// The application spaces that are over this node's limit, or that this node and a neighbor should
/// both offer and do not. Each comes with the limit that is the cause, if there is one.
pub fn stranded(node: &Node, now: Now) -> BTreeMap<SpaceName, Option<String>> {
    let Node {
        cluster, spaces, ..
    } = node;
    let owners = spaces.stored().iter().filter(|space| !space.is_local());
    let owners: BTreeMap<_, _> = owners.map(|space| (spaces.key(space), space)).collect();
    let mut stranded = BTreeMap::new();
    for id in cluster.peers.select(Peer::is_linked) {
        let neighbor = cluster.node(id);
        let limit = spaces.limit_problem(&neighbor);
        for space in spaces.absent(&neighbor) {
            // Tombstones have the key of their application space.
            let space = owners.get(&spaces.key(space)).copied().unwrap_or(space);
            if !space.is_local() && !spaces.awaits_turn(space) {
                let cause: &mut Option<_> = stranded.entry(space.clone()).or_default();
                *cause = cause.take().or_else(|| limit.clone());
            }
        }
    }

    if is_in_cluster(node, now) {
        for space in spaces.stored() {
            if !space.is_local() && spaces.is_over_limit(space) {
                let limit = format!("a node replicates at most {SPACES_MAX} spaces");
                stranded.insert(space.clone(), Some(limit));
            }
        }
    }
    stranded
}

pub fn keeps_local(space: &SpaceName, node: &Node, now: Now) -> bool {
    // An empty space needs no slot, but would lose its tombstones' replicas with its first pattern.
    let slots = node.spaces.slots();
    let has_slot = slots.len() < SPACES_MAX || slots.contains(&node.spaces.key(space));
    !(is_replicated(space, node) && has_slot) && is_in_cluster(node, now)
}

/// Whether the node knows another member, or is configured with one.
fn is_in_cluster(node: &Node, now: Now) -> bool {
    let cluster = &node.cluster;
    let is_member = |other: KnownNode<'_>| cluster.peers.rules().allows(&other.id, now.instant);
    cluster.nodes().any(is_member) || !node.dialer.configured.others(cluster).is_empty()
}

fn state(space: &SpaceName, node: &Node) -> PlacementState {
    let selection = node.spaces.selection();
    if selection.dropped().contains(space) {
        PlacementState::Dropped
    } else if node.handoffs.is_dropping(space) {
        PlacementState::Dropping
    } else if is_replicated(space, node) {
        PlacementState::Replicated
    } else {
        PlacementState::NotReplicated
    }
}

fn is_replicated(space: &SpaceName, node: &Node) -> bool {
    node.spaces.replicates(space) && !node.spaces.is_over_limit(space)
}

/// The spaces of another node, if they are known.
fn announced_spaces<'a>(other: &KnownNode<'a>, node: &'a Node) -> Option<&'a SpaceSet> {
    if let Some(announcement) = other.announcement {
        return Some(&announcement.spaces);
    }
    match other.group()? {
        0 => Some(&EVERYTHING),
        group => (group == node.cluster.own.spaces).then(|| node.spaces.announced()),
    }
}

fn is_up(other: &KnownNode<'_>, cluster: &Cluster, now: Now) -> bool {
    // In a large cluster, an announcement arrives long before the node's first heartbeat.
    let is_new = other.info().is_none() && !cluster.is_small();
    is_reachable(other, cluster, now) || (is_new && !cluster.is_suspect(other, now))
}
