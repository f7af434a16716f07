//! Compares syncing with all neighbors after a change with syncing with one in each round.

use consilience_sim::crowd::{Crowd, Layout, Schedule};

use crate::seeds::{seeds, variable};

const LOSS_PERCENT: u64 = 10;
/// The time that the overlay gets to settle.
const SETTLE_SECONDS: u64 = 60;

/// `CONSILIENCE_NODES` sets the number of nodes.
#[test]
#[ignore = "slow"]
fn following_changes_converges_faster_than_picking_the_neighbor_that_lags() {
    let nodes = u32::try_from(variable("CONSILIENCE_NODES").unwrap_or(100)).unwrap();
    let schedules = [(true, 0), (true, 20), (false, 0), (false, 20)].map(
        |(follows_changes, lagging_percent)| Schedule {
            follows_changes,
            lagging_percent,
        },
    );

    let layout = Layout {
        zone: |key| key % 3,
        ..Layout::default()
    };
    let mut sums = [(0.0, 0.0); 4];
    let mut runs = 0;
    for seed in seeds(3, 3) {
        runs += 1;
        let mut crowd = Crowd::new(nodes as usize, layout, false, LOSS_PERCENT, seed);
        crowd.advance(SETTLE_SECONDS, 0);
        for ((rounds, syncs), cost) in sums.iter_mut().zip(crowd.compare_schedules(&schedules)) {
            *rounds += f64::from(cost.rounds);
            *syncs += f64::from(cost.syncs) / f64::from(nodes);
        }
    }

    let means = sums.map(|(rounds, syncs)| (rounds / f64::from(runs), syncs / f64::from(runs)));
    for (schedule, (rounds, syncs)) in schedules.iter().zip(means) {
        println!("{schedule:?}: {rounds:.1} rounds, {syncs:.1} syncs per node");
    }
    // The claim is about means, which a single history can contradict.
    if runs >= 3 {
        assert!(means[0].0 < means[3].0);
    }
}
