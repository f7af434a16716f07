//! Simulates large clusters, in which each node connects to only some of the others.

use consilience_sim::Random;
use consilience_sim::crowd::{Crowd, Layout, Sent};

use crate::support::{seeds, size, variable};

const MINUTE: u64 = 60;
/// The percentage of nodes that leave per hour. The same number join.
const CHURN_PERCENT: u64 = 10;
/// The percentage of messages that are lost.
const LOSS_PERCENT: u64 = 10;
/// Three zones of the same size.
const ZONES: Layout = Layout {
    zone: |key| key % 3,
    spaces: |_| 0,
    can_be_dialed: |_| true,
};

/// `CONSILIENCE_NODES` sets the number of nodes, and `CONSILIENCE_MINUTES` the simulated time.
/// Nodes hold data only in clusters of up to 1,000.
#[test]
fn a_change_reaches_all_nodes_of_a_large_cluster_in_few_rounds() {
    seeds(1, 1).for_each(spread_changes);
}

fn spread_changes(seed: u64) {
    let nodes = usize::try_from(variable("CONSILIENCE_NODES").unwrap_or(size(100, 1_000))).unwrap();
    let time = MINUTE * variable("CONSILIENCE_MINUTES").unwrap_or(1);
    println!(
        "| nodes | zones | rounds | bytes of a change | bytes/s | between zones | age, median | 99 % |"
    );
    println!("|---:|---:|---:|---:|---:|---:|---:|---:|");
    for (zones, layout) in [(1, Layout::default()), (3, ZONES)] {
        let mut crowd = Crowd::new(nodes, layout, nodes <= 1_000, LOSS_PERCENT, seed);
        crowd.advance(MINUTE, 0);
        crowd.sent = Sent::default();
        crowd.advance(time, CHURN_PERCENT);

        let per_second = crowd.sent.heartbeats / (nodes as u64 * time);
        let ages = crowd.ages();
        let rounds = (0..3).map(|_| crowd.spread()).max().unwrap();
        let Sent {
            heartbeats,
            pulls,
            far,
            ..
        } = crowd.sent;
        let far = 100 * far / (heartbeats + pulls);
        let change = pulls / (3 * nodes as u64);
        let median = ages.median;
        let most = ages.most;
        println!(
            "| {nodes} | {zones} | {rounds} | {change} | {per_second} | {far} % | {median} s | {most} s |"
        );

        assert_eq!(crowd.components(), [nodes]);
        assert!(rounds <= 2 * nodes.ilog2(), "{rounds} rounds");
        assert!(zones == 1 || far < 20, "{far} % between zones");
        assert!(
            ages.wrong < 1_000 && (nodes > 4_000 || ages.unknown < 100),
            "{ages:?}"
        );
    }
}

/// Ranks a node by its key. Nodes with the lowest rank fail first.
type FailureOrder = fn(&Crowd, u64) -> u64;

/// Fails 300 of 1,000 nodes, chosen either at random or to isolate other nodes.
#[test]
#[ignore = "slow"]
fn the_overlay_stays_connected_when_a_third_of_the_nodes_fail() {
    let nodes = 1_000;
    let failing = 300;
    let mut random = Random::new(1);
    let choices: [(&str, FailureOrder); 2] = [
        ("any", |_, _| 0),
        ("all neighbors of some nodes", |crowd, key| {
            let isolated = crowd.keys().into_iter().take(30);
            u64::from(
                !isolated
                    .into_iter()
                    .any(|node| crowd.links(node).contains(&key)),
            )
        }),
    ];
    for (name, order) in choices {
        let mut crowd = Crowd::new(nodes, ZONES, false, LOSS_PERCENT, 1);
        crowd.advance(MINUTE / 2, 0);

        let mut keys = crowd.keys();
        keys.sort_by_cached_key(|key| (order(&crowd, *key), random.number()));
        for key in keys.into_iter().take(failing) {
            crowd.kill(key);
        }
        println!(
            "{name}: {} of {} are connected at once",
            crowd.components()[0],
            nodes - failing
        );

        crowd.advance(10, 0);
        assert_eq!(crowd.components(), [nodes - failing], "{name}");
    }
}

/// Only the neighbors of a failed node detect the failure directly.
#[test]
#[ignore = "slow"]
fn all_nodes_quickly_detect_that_one_has_failed() {
    for nodes in [40, 150, 1_000] {
        let mut crowd = Crowd::new(nodes, Layout::default(), false, LOSS_PERCENT, 1);
        crowd.advance(5 * MINUTE, 0);
        let key = crowd.keys()[0];
        let mut seconds = 0;
        assert!(crowd.seen_alive_by(key) > nodes * 9 / 10);

        crowd.kill(key);
        while crowd.seen_alive_by(key) > 0 {
            crowd.advance(10, 0);
            seconds += 10;
            assert!(
                seconds <= 3 * MINUTE,
                "{} of {nodes}",
                crowd.seen_alive_by(key)
            );
        }
        println!("{nodes} nodes: after {seconds} s");
    }
}

#[test]
#[ignore = "slow"]
fn two_halves_reconnect_after_a_partition() {
    for nodes in [15, 100] {
        let mut crowd = Crowd::new(nodes, Layout::default(), false, LOSS_PERCENT, 1);
        crowd.advance(MINUTE, 0);
        crowd.cut(true);
        crowd.advance(20 * MINUTE, 0);
        assert_eq!(crowd.components().len(), 2);
        crowd.cut(false);
        crowd.advance(5 * MINUTE, 0);
        assert_eq!(crowd.components(), [nodes], "{nodes} nodes");
    }
}

/// Connections are stable and the overlay stays connected for every layout of zones, spaces and
/// reachability.
#[test]
#[ignore = "slow"]
fn connections_are_stable_in_any_cluster() {
    let all = Layout::default();
    let layouts: [(&str, usize, Layout); 8] = [
        ("all alike", 20, all),
        ("three zones", 100, ZONES),
        (
            "few nodes in one zone",
            14,
            Layout {
                zone: |key| u64::from(key % 7 == 0),
                ..all
            },
        ),
        (
            "few nodes in one zone of many",
            300,
            Layout {
                zone: |key| key % 100 / 33,
                ..all
            },
        ),
        (
            "most behind routers",
            20,
            Layout {
                can_be_dialed: |key| key % 3 == 0,
                ..all
            },
        ),
        (
            "one zone behind routers",
            60,
            Layout {
                zone: |key| key % 2,
                can_be_dialed: |key| key % 2 == 0,
                ..all
            },
        ),
        (
            "few nodes with all spaces, in five zones",
            150,
            Layout {
                zone: |key| key % 5,
                spaces: |key| u64::from(key % 50 == 0),
                ..all
            },
        ),
        (
            "some with other spaces",
            100,
            Layout {
                spaces: |key| u64::from(key % 20 == 0),
                ..all
            },
        ),
    ];

    for seed in seeds(2, 2) {
        for (name, nodes, layout) in layouts {
            let mut crowd = Crowd::new(nodes, layout, false, LOSS_PERCENT, seed);
            crowd.advance(5 * MINUTE, 0);
            crowd.sent = Sent::default();
            crowd.advance(10 * MINUTE, 0);

            let opened = crowd.sent.connections;
            let max_links = crowd
                .keys()
                .into_iter()
                .map(|key| crowd.links(key).len())
                .max()
                .unwrap();
            println!("{name}: {nodes} nodes, {opened} new connections, at most {max_links}");
            assert!(
                opened < nodes as u64,
                "{name}: {opened} connections in 10 minutes"
            );
            assert_eq!(crowd.components(), [nodes], "{name}");

            for spaces in [0, 1] {
                let parts = crowd.components_of(|key| (layout.spaces)(key) == spaces);
                assert!(
                    parts.len() <= 1,
                    "{name}: the nodes with spaces {spaces} are split into {parts:?}"
                );
            }
        }
    }
}
