//! A seeded model of the product as Engram uses it: three hosts on real files, with sled.
//!
//! `plan.rs` turns a seed into steps, `cluster.rs` performs them, and `checks.rs` compares each
//! node with the promises that `oracle.rs` has recorded. The syncs are scripted, and the clock, the
//! ids and the size limits come from the seed. Only the threads of a store can make two runs
//! differ. The limits are tiny, so that short histories fill blocks, pages and log files.
//!
//! A history has 30 to 90 steps, from a random subset of these kinds:
//!
//! - reports, manual writes, repeated citations, placed, idle and dropped tenants, and compactions;
//! - removals and their undoing, retractions, deleted episodes, a retention job, and erasures;
//! - dumps during which other steps happen, loads and restores;
//! - pulls and catch-ups that may break off, and a shared folder;
//! - restarts, kills between any two changes to the log, full disks, temporary read errors,
//!   repairs, and a lost index, log file or store.
//!
//! A node that passes `verify` must keep its promises, and its dump must load into an equal store.
//! No read of a tenant may queue a job for the writer thread. In the end, all nodes must agree, and
//! a removed belief must return once most of its evidence is new, unless it was removed forever, and
//! then stay under retention. A failure prints a shrunk history. `docs/evidence.md` says what the model leaves out.

mod checks;
mod cluster;
mod node;
mod oracle;
mod plan;
mod regressions;

use std::cell::Cell;
use std::panic::catch_unwind;

use consilience_crdt::replica::{Rule, without};

use self::cluster::Cluster;
use self::plan::{Step, random_steps};
use crate::support::seeds;

/// The most runs that shrinking takes.
const SHRINK_RUNS_MAX: usize = 150;

fn run(seed: u64, steps: &[Step]) {
    let mut cluster = Cluster::new(seed, steps);
    while cluster.perform_next() {}
    cluster.finish();
}

/// Returns how a history fails, without the numbers that depend on its length.
fn failure(seed: u64, steps: &[Step]) -> Option<String> {
    let panic = catch_unwind(|| run(seed, steps)).err()?;
    let message = panic.downcast_ref::<String>().cloned().unwrap_or_default();
    let first_line = message.lines().next().unwrap_or_default();
    let cause = first_line.rsplit(": ").next().unwrap_or_default();
    Some(cause.replace(char::is_numeric, ""))
}

/// Removes ever shorter runs of steps, as long as the history fails in the same way.
fn shrink(seed: u64, mut steps: Vec<Step>, cause: &str) -> Vec<Step> {
    let runs = Cell::new(0);
    let fails = |steps: &[Step]| {
        runs.replace(runs.get() + 1) < SHRINK_RUNS_MAX
            && failure(seed, steps).as_deref() == Some(cause)
    };
    for length in [16, 8, 4, 2, 1, 1] {
        for start in (0..steps.len()).step_by(length).rev() {
            let mut shorter = steps.clone();
            shorter.drain(start..steps.len().min(start + length));
            if fails(&shorter) {
                steps = shorter;
            }
        }
    }
    steps
}

#[test]
fn random_histories_keep_the_promises() {
    for seed in seeds(3, 200) {
        let steps = random_steps(seed);
        if let Some(cause) = failure(seed, &steps) {
            panic!(
                "this history fails: run({seed}, &{:?})",
                shrink(seed, steps, &cause)
            );
        }
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn the_histories_fail_without_the_retractions_of_peers_and_without_the_shared_counts() {
    for rule in [Rule::RetractForPeers, Rule::SharedCounts] {
        let fails = |seed| without(Some(rule), || failure(seed, &random_steps(seed)));
        let cause = (1..200).find_map(fails);
        println!("{rule:?}: {cause:?}");
        assert!(cause.is_some(), "{rule:?}");
    }
}
