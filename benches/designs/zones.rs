//! Compares preferring peers in the same zone with the alternatives.

use consilience_sim::crowd::{Crowd, Layout, Schedule, ZoneRule};

use crate::seeds::{seeds, variable};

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

/// Runs one history, and includes it in `means`, which then cover `runs` histories. The first means
/// are for syncing with all neighbors after a change, and the second for one neighbor per round.
fn measure(rule: ZoneRule, nodes: u32, seed: u64, runs: u32, means: &mut [Means; 2]) {
    let layout = Layout {
        zone: |key| key % 3,
        ..Layout::default()
    };
    let schedules = [true, false].map(|follows_changes| Schedule {
        follows_changes,
        lagging_percent: 0,
    });

    let mut crowd = Crowd::with_zone_rule(rule, nodes as usize, layout, false, LOSS_PERCENT, seed);
    crowd.advance(SETTLE_SECONDS, 0);
    assert_eq!(crowd.components().len(), 1, "{rule:?}, seed {seed}");

    let include = |mean: &mut f64, value: f64| *mean += (value - *mean) / f64::from(runs);
    for (mean, schedule) in means.iter_mut().zip(schedules) {
        let cost = crowd.spread_writes(schedule);
        include(&mut mean.rounds, f64::from(cost.rounds));
        include(
            &mut mean.syncs,
            f64::from(cost.far_syncs) / f64::from(nodes),
        );
        include(
            &mut mean.writes,
            f64::from(cost.far_writes) / f64::from(nodes),
        );
    }
}

/// `CONSILIENCE_NODES` sets the number of nodes.
#[test]
#[ignore = "slow"]
fn preferring_the_same_zone_saves_traffic_between_zones_for_few_extra_rounds() {
    let nodes = u32::try_from(variable("CONSILIENCE_NODES").unwrap_or(100)).unwrap();
    let rules = [
        ZoneRule::Same,
        ZoneRule::OtherPartners,
        ZoneRule::Ignore,
        ZoneRule::Other,
    ];
    let mut means = [[Means::default(); 2]; 4];
    let mut runs = 0;
    for seed in seeds(3, 3) {
        runs += 1;
        for (rule, means) in rules.into_iter().zip(&mut means) {
            measure(rule, nodes, seed, runs, means);
        }
    }
    for (rule, [all, one]) in rules.into_iter().zip(means) {
        println!("{nodes} nodes, {rule:?}");
        println!("  all neighbors: {all:.1?}\n  one neighbor: {one:.1?}");
    }

    // The claims are about means, which a single history can contradict.
    if runs < 3 {
        return;
    }
    let [same, _, _, other] = means;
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
