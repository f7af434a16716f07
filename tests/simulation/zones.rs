//! Compares preferring peers in the same zone with the alternatives.

use consilience::sim::crowd::{Crowd, Layout, Schedule, ZoneRule};

use crate::support::budget;

const LOSS_PERCENT: u64 = 10;
/// The time that the overlay gets to settle.
const SETTLE_SECONDS: u64 = 120;

/// Means over all seeds. Traffic is per node, and counts only what crosses a zone boundary.
#[derive(Clone, Copy, Debug, Default)]
struct Means {
    rounds: f64,
    syncs: f64,
    writes: f64,
}

/// Prints and returns the results of syncing with all neighbors after a change
/// and of syncing with one neighbor per round.
fn measure(rule: ZoneRule, nodes: u32, runs: u32) -> [Means; 2] {
    let layout = Layout {
        zone: |key| key % 3,
        ..Layout::default()
    };
    let schedules = [true, false].map(|follows_changes| Schedule {
        follows_changes,
        lagging_percent: 0,
    });

    let mut means = [Means::default(); 2];
    for seed in 1..=runs {
        let mut crowd = Crowd::with_zone_rule(
            rule,
            nodes as usize,
            layout,
            false,
            LOSS_PERCENT,
            seed.into(),
        );
        crowd.advance(SETTLE_SECONDS, 0);
        assert_eq!(crowd.components().len(), 1, "{rule:?}, seed {seed}");

        for (mean, schedule) in means.iter_mut().zip(schedules) {
            let cost = crowd.spread_writes(schedule);
            mean.rounds += f64::from(cost.rounds) / f64::from(runs);
            mean.syncs += f64::from(cost.far_syncs) / f64::from(runs * nodes);
            mean.writes += f64::from(cost.far_writes) / f64::from(runs * nodes);
        }
    }

    let [all, one] = means;
    println!("{nodes} nodes, {rule:?}");
    println!("  all neighbors: {all:.1?}\n  one neighbor: {one:.1?}");
    means
}

/// `CONSILIENCE_NODES` sets the number of nodes, and `CONSILIENCE_RUNS` the number of seeds.
#[test]
#[ignore = "slow"]
fn preferring_the_same_zone_saves_traffic_between_zones_for_few_extra_rounds() {
    let nodes = u32::try_from(budget("CONSILIENCE_NODES", 100)).unwrap();
    let runs = u32::try_from(budget("CONSILIENCE_RUNS", 3)).unwrap();
    let rules = [
        ZoneRule::Same,
        ZoneRule::OtherPartners,
        ZoneRule::Ignore,
        ZoneRule::Other,
    ];
    let [same, _, _, other] = rules.map(|rule| measure(rule, nodes, runs));

    let [same_all, same_one] = same;
    let [other_all, other_one] = other;
    assert!(same_all.rounds < 1.5 * other_all.rounds);
    assert!(2.0 * same_one.syncs < other_one.syncs);
    // In a full mesh, a node has the same neighbors under every rule.
    if nodes > 11 {
        assert!(same_all.syncs < other_all.syncs);
        assert!(same_all.writes < other_all.writes);
    }
}
