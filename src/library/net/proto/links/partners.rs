//! Chooses the groups that this node needs links to, so that the replicas of each space are
//! connected.
//!
//! A *group* consists of the nodes that replicate the same set of spaces, and is identified by a
//! hash of that set. The groups that share a space form a ring, ordered by that hash. In a short
//! ring, all groups are *partners*. In a longer one, a group's partners are its nearest live groups
//! in both directions, and a few at exponentially growing distances. The relation is
//! symmetric, and needs no coordination.
//!
//! The functions here are pure.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use super::overlay::{BRIDGE_DEGREE_TARGET, BRIDGES, Side};
use crate::net::proto::wire::{SpaceKey, SpaceSet};

/// The most groups in a ring in which all are partners.
const FULL_MESH_MAX: usize = 9;
/// The distances between partners in a longer ring. Linking to the two nearest groups on each side
/// keeps the ring connected until a failure is detected.
const DISTANCES: [usize; 6] = [1, 2, 8, 32, 128, 512];
/// The most links to partners. The transport allows 128 connections, and the overlay needs the
/// rest.
const LINKS_MAX: usize = 104;
/// Bounds the memory of the rings of a node that replicates all spaces, which has one for each
/// space that any other node lists.
const RING_ENTRIES_MAX: usize = 1 << 18;

/// This node's view of another group.
#[derive(Clone, Copy, Default)]
pub struct Group<'a> {
    /// `None` if the group's nodes have too many spaces to announce, or their announcements have
    /// yet to arrive.
    pub spaces: Option<&'a SpaceSet>,
    pub nodes: usize,
    /// Whether any of the nodes seems to be up.
    pub is_alive: bool,
}

/// The groups that this node's group links to.
#[derive(Default)]
pub struct Partners {
    groups: BTreeSet<u64>,
    /// The result of [`rings`].
    rings: BTreeMap<Option<SpaceKey>, Vec<u64>>,
}

impl Partners {
    /// Chooses the partners of the group `own`, which has `own_nodes` nodes and replicates
    /// `spaces`.
    ///
    /// If the partners need more than `LINKS_MAX` links, they are split into subsets, and the
    /// counter `turn` selects one in round-robin order.
    pub fn choose(
        own: u64,
        own_nodes: usize,
        spaces: &SpaceSet,
        others: &BTreeMap<u64, Group<'_>>,
        turn: u64,
    ) -> Self {
        let rings = rings(spaces, others);

        // A group whose spaces are unknown may share any of them.
        let unknown = others.iter().filter(|(_, group)| group.spaces.is_none());
        let mut groups: BTreeSet<u64> = unknown.map(|(id, _)| *id).collect();
        for ring in rings.values() {
            if ring.len() < FULL_MESH_MAX {
                groups.extend(ring);
                continue;
            }

            // Groups that are down stay partners, so that they are dialed again.
            let mut live = ring.clone();
            live.retain(|id| others[id].is_alive);
            groups.extend(at_distances(own, &live, &DISTANCES));
            groups.extend(at_distances(own, ring, &DISTANCES[..2]));
        }

        Self {
            groups: within_budget(groups, own_nodes, others, turn),
            rings,
        }
    }

    /// Classifies a group other than this node's own.
    pub fn side(&self, group: u64) -> Side {
        if self.groups.contains(&group) {
            Side::Other(group)
        } else {
            Side::Unrelated
        }
    }

    /// Whether a group other than the `linked` ones replicates a space.
    pub fn is_indirect(&self, space: SpaceKey, linked: &BTreeSet<u64>) -> bool {
        let ring = self.rings.get(&Some(space)).or(self.rings.get(&None));
        ring.is_some_and(|ring| !ring.iter().all(|id| linked.contains(id)))
    }
}

/// Lists the other groups that replicate each of the spaces in `own`, in ring order.
///
/// The key `None` stands for all spaces that no group lists by name.
fn rings(
    own: &SpaceSet,
    others: &BTreeMap<u64, Group<'_>>,
) -> BTreeMap<Option<SpaceKey>, Vec<u64>> {
    let known = || {
        let groups = others.iter();
        groups.filter_map(|(id, group)| Some((*id, group.spaces?)))
    };

    let mut rings: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    match own {
        SpaceSet::Only(keys) => rings.extend(keys.iter().map(|key| (Some(*key), Vec::new()))),
        SpaceSet::AllExcept(_) => {
            let listed = known().flat_map(|(_, spaces)| spaces.listed());
            let keys = listed.filter(|key| own.contains(**key));
            let in_every_ring =
                known().filter(|(_, spaces)| matches!(spaces, SpaceSet::AllExcept(_)));
            let keys = keys.take(RING_ENTRIES_MAX / (1 + in_every_ring.count()));
            rings.extend(keys.map(|key| (Some(*key), Vec::new())));
            rings.insert(None, Vec::new());
        }
    }

    for (id, spaces) in known() {
        match spaces {
            SpaceSet::Only(keys) => {
                for key in keys {
                    if let Some(ring) = rings.get_mut(&Some(*key)) {
                        ring.push(id);
                    }
                }
            }
            SpaceSet::AllExcept(_) => {
                for (key, ring) in &mut rings {
                    if key.is_none_or(|key| spaces.contains(key)) {
                        ring.push(id);
                    }
                }
            }
        }
    }
    rings
}

/// The groups that are these distances away from `own` in either direction. `ring` omits `own`.
fn at_distances(own: u64, ring: &[u64], distances: &[usize]) -> Vec<u64> {
    let length = ring.len();
    let successor = ring.partition_point(|id| *id < own);

    let mut groups = Vec::new();
    for distance in distances.iter().filter(|distance| **distance <= length) {
        groups.push(ring[(successor + distance - 1) % length]);
        groups.push(ring[(successor + length - distance) % length]);
    }
    groups
}

/// Returns all of `groups` if their links fit in the budget, and otherwise a subset that does.
/// Successive turns cycle through all groups.
fn within_budget(
    groups: BTreeSet<u64>,
    own_nodes: usize,
    others: &BTreeMap<u64, Group<'_>>,
    turn: u64,
) -> BTreeSet<u64> {
    let mut links = Vec::new();
    let mut most_needed = 1;
    for id in &groups {
        // The bridges of the other group dial too, and their links spread over this group's nodes.
        let nodes = others[id].nodes;
        let inbound = nodes.min(BRIDGES) * own_nodes.min(BRIDGE_DEGREE_TARGET) / own_nodes;
        let needed = nodes.min(BRIDGE_DEGREE_TARGET).max(inbound);
        most_needed = most_needed.max(needed);
        links.extend(iter::repeat_n(*id, needed));
    }
    if links.len() <= LINKS_MAX {
        return groups;
    }

    // A window that wraps around uses the whole budget in every turn. Each of its two ends can
    // fall within the links of a group.
    let window = LINKS_MAX - 2 * (most_needed - 1);
    let turn = usize::try_from(turn % links.len() as u64).unwrap_or_default();
    let start = turn * window % links.len();
    links.into_iter().cycle().skip(start).take(window).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::proto::wire::EVERYTHING;

    fn only<const N: usize>(keys: [SpaceKey; N]) -> SpaceSet {
        SpaceSet::Only(keys.into())
    }

    /// Chooses the partners of the group at index `own`. Each group has one node.
    fn choose(own: usize, sets: &[SpaceSet], down: &[u64], turn: u64) -> Partners {
        let mut others = BTreeMap::new();
        for (id, spaces) in (0..).zip(sets) {
            let group = Group {
                spaces: Some(spaces),
                nodes: 1,
                is_alive: !down.contains(&id),
            };
            others.insert(id, group);
        }
        others.remove(&(own as u64));
        Partners::choose(own as u64, 1, &sets[own], &others, turn)
    }

    #[test]
    fn only_groups_that_share_a_space_are_partners() {
        let sets = [
            only([1, 2]),
            only([2, 3]),
            only([3]),
            EVERYTHING.clone(),
            SpaceSet::AllExcept([1, 2].into()),
        ];
        let partners = |own| Vec::from_iter(choose(own, &sets, &[], 0).groups);
        assert_eq!(partners(0), [1, 3]);
        assert_eq!(partners(2), [1, 3, 4]);
        assert_eq!(partners(4), [1, 2, 3]);

        let partners = choose(0, &sets, &[], 0);
        assert!(!partners.is_indirect(2, &[1, 3].into()));
        assert!(partners.is_indirect(2, &[3].into()), "a link is down");
    }

    #[test]
    fn a_long_ring_has_few_symmetric_links() {
        let sets: Vec<_> = (0..100).map(|id| only([1000, id])).collect();
        let all: Vec<_> = (0..100).map(|own| choose(own, &sets, &[], 0)).collect();
        assert_eq!(all[0].groups, [1, 2, 8, 32, 68, 92, 98, 99].into());
        let linked = &all[0].groups;
        assert!(all[0].is_indirect(1000, linked) && !all[0].is_indirect(0, linked));
        for (own, partners) in (0..).zip(&all) {
            for other in &partners.groups {
                assert!(all[usize::try_from(*other).unwrap()].groups.contains(&own));
            }
        }
    }

    #[test]
    fn a_long_ring_is_closed_around_failed_groups() {
        let sets: Vec<_> = (0..20).map(|id| only([1000, id])).collect();
        let partners = choose(0, &sets, &[1, 2, 3], 0);
        assert!([1, 2, 4, 5].iter().all(|id| partners.groups.contains(id)));
    }

    #[test]
    fn the_links_that_large_groups_open_count_towards_the_budget() {
        let sets: Vec<_> = (1..=20).map(|id| only([id])).collect();
        let group = |spaces| Group {
            spaces: Some(spaces),
            nodes: 8,
            is_alive: true,
        };
        let others = (1..).zip(sets.iter().map(group)).collect();
        let partners = |own_nodes| {
            Partners::choose(0, own_nodes, &EVERYTHING, &others, 0)
                .groups
                .len()
        };
        assert!(partners(1) * 8 <= LINKS_MAX);
        assert_eq!(partners(8), 20);
    }

    #[test]
    fn announced_spaces_cannot_make_the_rings_arbitrarily_large() {
        let except = |id: u64| SpaceSet::AllExcept((id * 1000..(id + 1) * 1000).collect());
        let sets: Vec<_> = (0..100).map(except).collect();
        let entries: usize = choose(0, &sets, &[], 0).rings.values().map(Vec::len).sum();
        assert!(entries <= RING_ENTRIES_MAX);
    }

    #[test]
    fn too_many_partners_take_turns() {
        let mut sets = vec![EVERYTHING.clone()];
        sets.extend((1..=250).map(|id| only([id])));

        let mut visited = BTreeSet::new();
        for turn in 0..3 {
            let partners = choose(0, &sets, &[], turn).groups;
            assert!((LINKS_MAX - 2..=LINKS_MAX).contains(&partners.len()));
            visited.extend(partners);
        }
        assert_eq!(visited.len(), 250);
    }
}
