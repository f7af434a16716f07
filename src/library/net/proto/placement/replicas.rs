//! Reports each space's placement state and its number of reachable and unreachable replicas.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::encode;

use crate::net::proto::cluster::{Cluster, KnownNode};
use crate::net::proto::links::peer::Peer;
use crate::net::proto::membership::status::{is_gone, is_reachable};
use crate::net::proto::node::Node;
use crate::net::proto::time::Now;
use crate::net::proto::wire::{SpaceKey, hash64};
use crate::process::{PlacementChanges, PlacementCursor, PlacementState, SpacePlacement};

/// The placement of every space that this node stores, selects, or has paused or dropped.
pub fn list(node: &Node, now: Now) -> Vec<SpacePlacement> {
    let selection = node.spaces.selection();
    let stored = node.spaces.stored().names();
    let filter = selection.filter();
    let names: BTreeSet<_> = stored
        .chain(filter.iter().flatten())
        .chain(&selection.overrides().paused)
        .chain(selection.dropped())
        .filter(|space| !space.is_local())
        .collect();
    describe(names, node, now)
}

/// Like [`list`], for only the spaces that have changed after `cursor` if that is known.
pub fn changes(node: &Node, cursor: Option<PlacementCursor>, now: Now) -> PlacementChanges {
    let (journal, epoch) = node.spaces.placement_changes();
    let state_of = |other: KnownNode<'_>| {
        let has_list = node.spaces.session(&other.id).is_some();
        // The journal has the changes to a neighbor's list, which makes its announcement moot.
        let announced = (!has_list).then(|| {
            let version = other.announcement.map(|announcement| announcement.version);
            let is_in_own_group = other.group() == Some(node.cluster.own.spaces);
            (other.group(), version, is_in_own_group)
        });
        (
            other.key,
            announced,
            is_up(&other, &node.cluster, now),
            has_list,
        )
    };
    let others: Vec<_> = members(&node.cluster, now).map(state_of).collect();
    let end = PlacementCursor {
        epoch: hash64(&encode(&(epoch, others))),
        change: journal.end(),
    };

    let cursor = cursor.filter(|cursor| cursor.epoch == end.epoch);
    PlacementChanges {
        placements: match cursor {
            Some(cursor) => describe(
                journal.since(cursor.change).map(|(_, name)| name),
                node,
                now,
            ),
            None => list(node, now),
        },
        is_whole: cursor.is_none(),
        cursor: end,
    }
}

fn describe<'a>(
    spaces: impl IntoIterator<Item = &'a SpaceName>,
    node: &Node,
    now: Now,
) -> Vec<SpacePlacement> {
    let placement = |space: &SpaceName| SpacePlacement {
        space: space.clone(),
        state: state(space, node),
        replicas: usize::from(node.spaces.replicates(space)),
        unreachable: 0,
        unknown: 0,
    };
    let mut placements: Vec<_> = spaces.into_iter().map(placement).collect();

    for other in members(&node.cluster, now) {
        let is_up = is_up(&other, &node.cluster, now);
        for placement in &mut placements {
            let space = &placement.space;
            // A neighbor's offer is more up to date than its directory entry.
            let offered = node.spaces.is_replica(&other.id, space);
            match offered.or_else(|| is_announced(&other, node.spaces.key(space), node)) {
                Some(true) if is_up => placement.replicas += 1,
                Some(true) => placement.unreachable += 1,
                Some(false) => {}
                None => placement.unknown += 1,
            }
        }
    }
    placements
}

/// The other nodes that may have replicas.
fn members(cluster: &Cluster, now: Now) -> impl Iterator<Item = KnownNode<'_>> {
    cluster.nodes().filter(move |other| {
        cluster.peers.rules().allows(&other.id, now.instant)
            && (other.announcement.is_some() || !is_gone(other, cluster, now))
    })
}

/// The application spaces that this node and a neighbor should both offer, and do not. Each comes
/// with the limit that is the cause, if there is one.
pub fn stranded(node: &Node) -> BTreeMap<SpaceName, Option<String>> {
    let Node {
        cluster, spaces, ..
    } = node;
    let mut stranded = BTreeMap::new();
    for id in cluster.peers.select(Peer::is_linked) {
        let neighbor = cluster.node(id);
        let limit = spaces.limit_problem(&neighbor);
        for space in spaces.absent(&neighbor) {
            let space = spaces.stored().owner_of(space).unwrap_or(space);
            if !space.is_local() {
                let cause: &mut Option<_> = stranded.entry(space.clone()).or_default();
                *cause = cause.take().or_else(|| limit.clone());
            }
        }
    }
    stranded
}

pub fn keeps_local(space: &SpaceName, node: &Node, now: Now) -> bool {
    !node.spaces.replicates(space) && is_in_cluster(node, now)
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
    } else if node.spaces.replicates(space) {
        PlacementState::Replicated
    } else {
        PlacementState::NotReplicated
    }
}

/// Whether another node has made known that it replicates a space. `None` if it has too many spaces
/// to announce this one.
fn is_announced(other: &KnownNode<'_>, space: SpaceKey, node: &Node) -> Option<bool> {
    // The hello can arrive long before the node's heartbeat.
    if other.peer.hello().is_some_and(|hello| hello.all_spaces) {
        return Some(true);
    }
    match (other.group(), other.announcement) {
        (Some(0), _) => Some(true),
        (Some(group), _) if group == node.cluster.own.spaces => {
            Some(node.spaces.selected().contains(space))
        }
        (_, Some(announcement)) => announcement.includes(space),
        (_, None) => Some(false),
    }
}

fn is_up(other: &KnownNode<'_>, cluster: &Cluster, now: Now) -> bool {
    // In a large cluster, an announcement arrives long before the node's first heartbeat.
    let is_new = other.info().is_none() && !cluster.is_small();
    is_reachable(other, cluster, now) || (is_new && !cluster.is_suspect(other, now))
}
