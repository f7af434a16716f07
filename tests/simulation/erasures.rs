//! Simulates erasures in random histories: see `src/sim/erasure.rs`.
//!
//! `CONSILIENCE_HISTORIES` sets the number of histories, and `CONSILIENCE_SEED` the first seed.

use std::thread;

use consilience::replica::{Rule, without};
use consilience::sim::{Totals, erasure};

use crate::support::{budget, size};

/// What must occur at least once in every twenty histories.
const EVENTS: [&str; 8] = [
    "catch-ups",
    "erasures",
    "exchanges through a folder",
    "histories with a fork",
    "histories with archived requests",
    "key rotations",
    "spaces added",
    "spaces dropped",
];

#[test]
fn erased_markers_stay_erased_in_random_histories() {
    let first = budget("CONSILIENCE_SEED", 1);
    let histories = size("CONSILIENCE_HISTORIES", 10, 300);
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let run_shard = |shard: usize| {
        let mut totals = Totals::default();
        for seed in (first..first + histories).skip(shard).step_by(threads) {
            totals.add(&erasure::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}")));
        }
        totals
    };

    let mut totals = Totals::default();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|shard| scope.spawn(move || run_shard(shard)))
            .collect();
        for worker in workers {
            totals.add(&worker.join().unwrap());
        }
    });

    println!("{histories} histories: {:#?}", totals.counts);
    for event in EVENTS.into_iter().filter(|_| histories >= 10_000) {
        let count = totals.counts.get(event).copied().unwrap_or_default();
        assert!(count >= histories / 20, "{event}: only {count}");
    }
}

#[test]
#[ignore = "slow"]
fn planted_bugs_bring_erased_markers_back() {
    for rule in [Rule::SkipRemoved, Rule::Stamp] {
        let mut failures = (1..2_000).map(|seed| without(Some(rule), || erasure::run(seed)));
        let failure = failures.find_map(Result::err).unwrap_or_default();
        assert!(failure.contains(" marker "), "{rule:?}: {failure}");
    }
}

#[test]
fn a_space_that_is_added_and_dropped_after_an_erasure_leaves_no_marker() {
    erasure::run(153_698_038).unwrap();
}
