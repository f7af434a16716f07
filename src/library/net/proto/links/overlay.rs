//! The partial-view overlay: decides which nodes to keep links to.
//!
//! A small cluster is a full mesh. In a larger one, each node keeps a few links to random *near*
//! nodes, which have the same zone and spaces, and replaces links that close. A few nodes of each
//! such group, its *bridges*, also link to other zones, to the groups that `partners.rs` chooses,
//! and to a few random nodes. The resulting random graph has a small diameter, and stays connected
//! when many nodes fail at once.
//!
//! The functions here are pure. Their `random` argument returns a number in `0..n` when called with
//! `n`.

use std::collections::BTreeMap;

/// A node with fewer near links opens more. At 8, hardly any node is isolated when a third of the
/// cluster fails.
pub const DEGREE_TARGET: usize = 8;
/// A node with more near links closes some. Also the highest degree of a full mesh.
pub const DEGREE_MAX: usize = 10;
/// The number of links that a bridge opens to each [`Side`] other than its own.
pub const BRIDGE_DEGREE_TARGET: usize = 2;
/// The number of links that a bridge opens to [`Side::Unrelated`]. If every node is a group of its
/// own, these links alone must keep the cluster connected.
const UNRELATED_DEGREE_TARGET: usize = 3;
/// The most links that a node keeps to [`Side::Unrelated`].
const UNRELATED_DEGREE_MAX: usize = 12;
/// The most links that a node of a large group keeps to each other side.
const BRIDGE_DEGREE_MAX: usize = 6;
/// The expected number of bridges in a group. Enough remain if a third of them fail.
pub const BRIDGES: usize = 16;
/// The mean time between [`Extra::Suspect`] dials, in seconds.
const SUSPECT_PROBE_PERIOD: usize = 30;
/// The mean time between [`Extra::Any`] dials, in seconds.
const RANDOM_PROBE_PERIOD: usize = 3600;
/// [`partner`] picks a neighbor that is not near once in this many calls, on average.
const FAR_PARTNER_ODDS: usize = 8;

/// A short, uniformly distributed hash of a peer id.
pub type NodeKey = u64;

/// The group of another node, relative to this one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Side {
    /// The same zone and the same spaces.
    Near,
    /// A different zone, but the same spaces.
    Far,
    /// A partner group with a different set of spaces, which the number identifies. Only a direct
    /// link is sure to carry the spaces that two groups share.
    Other(u64),
    /// Any other group. Links to it are needed only for the member list and for control messages.
    Unrelated,
}

/// The number of known nodes on each side.
pub type Sides = BTreeMap<Side, usize>;

/// A node that is linked or being dialed.
#[derive(Clone, Copy, Debug)]
pub struct Neighbor {
    /// Identifies the node.
    pub key: NodeKey,
    /// The group that the node belongs to.
    pub side: Side,
    /// The node's own degree, as last reported.
    pub connections: usize,
}

/// A node that could be dialed.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// Identifies the node.
    pub key: NodeKey,
    /// The group that the node belongs to.
    pub side: Side,
    /// Whether the last dial failed or the node has been silent for too long.
    pub is_suspect: bool,
}

/// A dial beyond the target degree, which lets the overlay heal after a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Extra {
    /// Dial a node that is suspected to be down.
    Suspect,
    /// Dial any candidate.
    Any,
}

/// Changes to a node's links.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Plan {
    /// The nodes to dial.
    pub open: Vec<NodeKey>,
    /// The neighbors to drop.
    pub close: Vec<NodeKey>,
}

/// Whether the cluster is a full mesh. `known` is the number of other nodes.
pub fn is_small(known: usize) -> bool {
    known <= DEGREE_MAX
}

/// Whether the node `own` has too few or too many links to any side.
pub fn needs_plan(own: NodeKey, neighbors: &[Neighbor], sides: &Sides) -> bool {
    sides.iter().any(|(side, nodes)| {
        let limits = degree_limits(own, *side, sides);
        let degree = neighbors
            .iter()
            .filter(|neighbor| neighbor.side == *side)
            .count();
        degree < limits.target.min(*nodes) || degree > limits.max
    })
}

/// Whether the node `own` opens links to `side`. Only bridges do so beyond their own group.
pub fn wants(own: NodeKey, side: Side, sides: &Sides) -> bool {
    degree_limits(own, side, sides).target > 0
}

/// Bounds on the number of links to one side.
struct DegreeLimits {
    target: usize,
    max: usize,
}

fn degree_limits(own: NodeKey, side: Side, sides: &Sides) -> DegreeLimits {
    if side == Side::Near {
        return DegreeLimits {
            target: DEGREE_TARGET,
            max: DEGREE_MAX,
        };
    }

    // Links to nodes with other spaces ignore zones, so the group then spans all zones.
    let own_sides = if side == Side::Far {
        &[Side::Near][..]
    } else {
        &[Side::Near, Side::Far]
    };
    let others: usize = own_sides.iter().filter_map(|side| sides.get(side)).sum();
    let group_size = 1 + others;

    let (target, max) = if side == Side::Unrelated {
        (UNRELATED_DEGREE_TARGET, UNRELATED_DEGREE_MAX)
    } else {
        // The few nodes of a small group receive all links that other groups open to it. By chance,
        // one node can get several times its share.
        let share = 4 * BRIDGES * BRIDGE_DEGREE_TARGET / group_size;
        (BRIDGE_DEGREE_TARGET, BRIDGE_DEGREE_MAX.max(share))
    };
    DegreeLimits {
        target: if is_bridge(own, group_size) {
            target
        } else {
            0
        },
        max,
    }
}

/// Keys are uniform, so this selects about [`BRIDGES`] nodes of a group without coordination.
fn is_bridge(key: NodeKey, group_size: usize) -> bool {
    key / (BRIDGES as u64) < NodeKey::MAX / group_size.max(BRIDGES) as u64
}

/// Decides whether to dial beyond the target degree. Call this once a second.
///
/// Both halves of a partition can reach their target degree on their own, and would never reconnect
/// without such dials.
pub fn extra(mut random: impl FnMut(usize) -> usize) -> Option<Extra> {
    if random(RANDOM_PROBE_PERIOD) == 0 {
        return Some(Extra::Any);
    }
    (random(SUSPECT_PROBE_PERIOD) == 0).then_some(Extra::Suspect)
}

/// Decides which links to open and close in a cluster that is too large for a full mesh.
///
/// Suspect candidates fill up the degree only when there are no others.
pub fn plan(
    own: NodeKey,
    neighbors: &[Neighbor],
    candidates: &[Candidate],
    sides: &Sides,
    extra: Option<Extra>,
    mut random: impl FnMut(usize) -> usize,
) -> Plan {
    let mut plan = Plan::default();
    for (&side, &nodes) in sides {
        let limits = degree_limits(own, side, sides);
        let mut linked: Vec<_> = neighbors.iter().filter(|node| node.side == side).collect();
        let (mut healthy, mut suspect): (Vec<&Candidate>, Vec<&Candidate>) = candidates
            .iter()
            .filter(|node| node.side == side)
            .partition(|node| !node.is_suspect);

        for _ in linked.len()..limits.target {
            let pool = if healthy.is_empty() {
                &mut suspect
            } else {
                &mut healthy
            };
            if !pool.is_empty() {
                plan.open.push(pool.swap_remove(random(pool.len())).key);
            }
        }

        // A bridge would replace its link, so other nodes of its group are dropped first. With
        // several far zones, `nodes` exceeds the size of a group, and only some bridges are known.
        let is_spare = |node: &Neighbor| {
            matches!(side, Side::Far | Side::Other(_)) && !is_bridge(node.key, nodes)
        };

        // Dropping the neighbors with the highest degree evens out the graph. A neighbor at or
        // below the target would only open another link. Unrelated ones are dropped regardless, to
        // make room for partners.
        linked.sort_by_cached_key(|node| (is_spare(node), node.connections, random(usize::MAX)));
        let surplus = linked
            .iter()
            .rev()
            .filter(|node| node.connections > DEGREE_TARGET || side == Side::Unrelated)
            .take(linked.len().saturating_sub(limits.max));
        plan.close.extend(surplus.map(|node| node.key));
    }

    if let Some(extra) = extra {
        let eligible: Vec<_> = candidates
            .iter()
            .filter(|node| extra == Extra::Any || node.is_suspect)
            .collect();
        if !eligible.is_empty() {
            plan.open.push(eligible[random(eligible.len())].key);
        }
    }
    plan
}

/// Picks a random neighbor for the next heartbeat or pull, usually a near one.
///
/// Each element of `links` is a neighbor's id and a flag that is set unless the neighbor is near.
/// Returns `None` if `links` is empty.
pub fn partner<I: Copy>(links: &[(I, bool)], mut random: impl FnMut(usize) -> usize) -> Option<I> {
    let (far, near): (Vec<&(I, bool)>, Vec<_>) = links.iter().partition(|(_, is_far)| *is_far);
    let picks_far = near.is_empty() || (!far.is_empty() && random(FAR_PARTNER_ODDS) == 0);
    let pool = if picks_far { far } else { near };
    (!pool.is_empty()).then(|| pool[random(pool.len())].0)
}

#[cfg(test)]
mod tests {
    use super::Side::{Far, Near, Other};
    use super::*;

    /// The lowest key is a bridge in a group of any size.
    const BRIDGE: NodeKey = 0;

    fn neighbors(count: u64, side: Side) -> Vec<Neighbor> {
        // The degree rises with the key.
        let connections = |key| DEGREE_TARGET + usize::try_from(key).unwrap();
        (1..=count)
            .map(|key| Neighbor {
                key,
                side,
                connections: connections(key),
            })
            .collect()
    }

    fn candidates(keys: std::ops::Range<u64>, side: Side, is_suspect: bool) -> Vec<Candidate> {
        keys.map(|key| Candidate {
            key,
            side,
            is_suspect,
        })
        .collect()
    }

    #[test]
    fn the_degree_is_kept_between_target_and_maximum() {
        let free = candidates(100..200, Near, false);
        let sides = [(Near, 100)].into();
        let plan = |neighbors: &[_]| plan(BRIDGE, neighbors, &free, &sides, None, |_| 0);
        assert_eq!(plan(&neighbors(5, Near)).open.len(), 3);
        for count in 8..=10 {
            assert!(!needs_plan(BRIDGE, &neighbors(count, Near), &sides));
            assert_eq!(plan(&neighbors(count, Near)), Plan::default());
        }
        assert_eq!(
            plan(&neighbors(12, Near)).close,
            [12, 11],
            "the highest degrees"
        );

        let mut at_target = neighbors(12, Near);
        for neighbor in &mut at_target {
            neighbor.connections = DEGREE_TARGET;
        }
        assert!(plan(&at_target).close.is_empty(), "they would reconnect");
    }

    #[test]
    fn only_bridges_link_to_other_sides() {
        let sides: Sides = [(Near, 999), (Far, 100), (Other(1), 100), (Other(2), 1)].into();
        let free = |(side, start)| candidates(start..start + 50, side, false);
        let free = [(Far, 100), (Other(1), 200)].map(free).concat();
        let free = [free, candidates(300..301, Other(2), false)].concat();
        let open = |own| plan(own, &neighbors(8, Near), &free, &sides, None, |_| 0).open;
        let opened: Vec<u64> = open(BRIDGE).iter().map(|key| key / 100).collect();
        assert_eq!(opened, [1, 1, 2, 2, 3]);
        let keys = (0..1000).map(|number| NodeKey::MAX / 1000 * number);
        assert_eq!(keys.filter(|key| !open(*key).is_empty()).count(), BRIDGES);
    }

    #[test]
    fn a_full_node_keeps_the_links_that_bridges_would_replace() {
        for side in [Far, Other(1)] {
            let sides = [(Near, 99), (side, 100)].into();
            let mut linked = [neighbors(8, Near), neighbors(7, side)].concat();
            // This neighbor has the lowest degree, but is no bridge.
            linked[8].key = NodeKey::MAX;
            let close = |linked: &[_]| plan(BRIDGE, linked, &[], &sides, None, |_| 0).close;
            assert_eq!(close(&linked), [NodeKey::MAX]);

            linked[8].connections = DEGREE_TARGET;
            assert_eq!(close(&linked), [7], "the limit holds all the same");
        }
    }

    #[test]
    fn the_only_node_of_a_zone_keeps_the_connections_of_all_others() {
        let sides = [(Far, 11)].into();
        assert!(!needs_plan(BRIDGE, &neighbors(11, Far), &sides));
        // A bridge wants two far links, but only one far node exists.
        let sides = [(Near, 10), (Far, 1)].into();
        let linked = [neighbors(8, Near), neighbors(1, Far)].concat();
        assert!(!needs_plan(BRIDGE, &linked, &sides));
    }

    #[test]
    fn extra_dials_exceed_the_target_degree() {
        let nodes = [candidates(1..2, Far, true), candidates(2..3, Near, false)].concat();
        let sides = [(Near, 10)].into();
        let open = |extra| {
            plan(BRIDGE, &neighbors(9, Near), &nodes, &sides, extra, |end| {
                end - 1
            })
            .open
        };
        assert_eq!(open(None), [] as [u64; 0]);
        assert_eq!(open(Some(Extra::Suspect)), [1]);
        assert_eq!(open(Some(Extra::Any)), [2]);
    }

    #[test]
    fn suspect_nodes_are_dialed_last() {
        let nodes = [candidates(1..4, Near, true), candidates(4..6, Near, false)].concat();
        let sides = [(Near, 10)].into();
        let open = plan(BRIDGE, &neighbors(5, Near), &nodes, &sides, None, |_| 0).open;
        assert!(
            open.len() == 3 && open.contains(&4) && open.contains(&5),
            "{open:?}"
        );
    }
}
