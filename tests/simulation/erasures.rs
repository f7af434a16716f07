//! Simulates erasures in random histories: see `tests/sim/erasure.rs`.

use consilience_crdt::replica::{Rule, without};
use consilience_sim::erasure;

use super::run_all;
use crate::support::seeds;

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
    let mut histories = 0;
    let counted = seeds(10, 300).inspect(|_| histories += 1);
    let totals = run_all(counted, |seed| {
        erasure::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"))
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
        assert!(failure.contains(" canary "), "{rule:?}: {failure}");
    }
}

#[test]
fn a_space_that_is_added_and_dropped_after_an_erasure_leaves_no_marker() {
    erasure::run(153_698_038).unwrap();
}

#[test]
fn a_peer_that_learns_of_a_fork_during_a_catch_up_sends_no_erased_marker() {
    erasure::run(300_339_415).unwrap();
}
