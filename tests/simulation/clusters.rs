//! Deterministic simulation of whole clusters with fault injection.

use consilience_sim::{Failure, Plan, Stored, Totals, run, run_on, shrink, spread};

use super::run_all;
use crate::support::{has_default_seeds, seeds};

/// Events that a long run must exercise at least 1,000 times each.
const FAULTS: [&str; 20] = [
    "abridged states",
    "backups restored",
    "catch-ups completed",
    "connections closed after an error",
    "crashes",
    "exchanges through a folder",
    "gossip late",
    "gossip lost",
    "gossip duplicated",
    "logs truncated",
    "misbehaving peers",
    "nodes destroyed",
    "partitions",
    "patterns damaged",
    "processes resumed from a memory snapshot",
    "pulls interrupted",
    "rewrites completed",
    "rewrites interrupted",
    "times all nodes converged after a fork",
    "times all nodes converged without a network",
];

type Run = fn(&Plan) -> Result<Totals, Failure>;

/// Runs the plan of each seed, and prints how often each event occurred.
fn assert_all_pass(
    name: &str,
    seeds: impl Iterator<Item = u64> + Send,
    plan: fn(u64) -> Plan,
    run: Run,
) -> Totals {
    let totals = run_all(seeds, |seed| {
        let plan = plan(seed);
        run(&plan).unwrap_or_else(|failure| panic!("{}", explain(name, &plan, &failure, run)))
    });

    let hours = totals.time / 3_600_000;
    println!("{} {name} clusters, {hours} cluster-hours", totals.clusters);
    for (event, count) in &totals.counts {
        println!("{count:>9}  {event}");
    }
    totals
}

/// Describes a failure, with a command to reproduce it and the shrunk plan.
fn explain(name: &str, plan: &Plan, failure: &Failure, run: Run) -> String {
    let seed = plan.seed;
    let mut text = format!(
        "seed {seed}: {failure}\nrepeat it with: CONSILIENCE_SEED={seed} CONSILIENCE_HISTORIES=1 \
         cargo test --test main {name}_clusters\n"
    );
    if let Some((plan, failure)) = shrink(plan, |plan| run(plan).err()) {
        text += &format!(
            "{failure}\nafter {} nodes, {:?}:\n",
            plan.nodes, plan.network
        );
        for step in &plan.steps {
            text += &format!("    {step:?},\n");
        }
    }
    text
}

#[test]
fn random_clusters_agree_with_the_oracle() {
    let totals = assert_all_pass("random", seeds(10, 500), Plan::random, run);
    if totals.clusters >= 10_000 {
        for fault in FAULTS {
            let count = totals.counts.get(fault).copied().unwrap_or_default();
            assert!(count >= 1_000, "{fault} occurred only {count} times");
        }
        assert!(
            totals.time >= 600 * 3_600_000,
            "fewer than 600 cluster-hours"
        );
    }
}

#[test]
fn manual_clusters_agree_with_the_oracle() {
    assert_all_pass("manual", seeds(10, 500), Plan::manual, run);
}

#[test]
fn clones_that_write_the_same_event_agree_with_the_oracle() {
    run(&Plan::manual(11_019_611)).unwrap();
}

/// Runs on the real log and index, with torn writes and full disks.
#[test]
fn stored_clusters_agree_with_the_oracle() {
    let has_filled_a_disk = |totals: Totals| totals.counts.contains_key("writes to a full disk");
    let totals = assert_all_pass("stored", seeds(3, 50), Plan::random, run_on::<Stored>);
    if totals.clusters >= 1_000 {
        assert!(has_filled_a_disk(totals));
    } else if has_default_seeds() {
        // A few clusters may never fill a disk.
        let mut more = (totals.clusters + 1..=16 * totals.clusters)
            .map(|seed| run_on::<Stored>(&Plan::random(seed)).unwrap());
        assert!(has_filled_a_disk(totals) || more.any(has_filled_a_disk));
    }
}

#[test]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_run() {
    for seed in 1..20 {
        let [first, second] = [(); 2].map(|()| run(&Plan::random(seed)).unwrap());
        assert_eq!((first.time, first.counts), (second.time, second.counts));
    }
}

/// Checks the 99th percentile of the rounds that a change needs to reach all nodes, for several
/// cluster sizes.
#[test]
fn changes_spread_in_logarithmic_time() {
    let clusters = [(10, 0), (100, 0), (100, 20), (1_000, 0)];
    let mut samples = clusters.map(|_| Vec::new());
    for seed in seeds(2, 100) {
        for ((nodes, failing), rounds) in clusters.into_iter().zip(&mut samples) {
            if nodes <= 100 {
                rounds.push(spread::rounds(nodes, failing, seed));
            } else if seed % 10 == 1 {
                rounds.push(spread::rounds(nodes, failing, seed / 10));
            }
        }
    }

    println!("| nodes | pulls that fail | rounds, mean | 99 % |\n|---:|---:|---:|---:|");
    for ((nodes, failing), mut rounds) in clusters.into_iter().zip(samples) {
        // In a small sample, the percentile is an outlier.
        if rounds.len() < 300 && !has_default_seeds() {
            continue;
        }
        rounds.sort_unstable();
        let p99 = rounds[rounds.len() * 99 / 100];
        let sum: u32 = rounds.iter().sum();
        let mean = f64::from(sum) / f64::from(u32::try_from(rounds.len()).unwrap());
        println!("| {nodes} | {failing} % | {mean:.1} | {p99} |");

        let limit = nodes.ilog2() + if failing > 0 { 3 } else { 1 };
        assert!(
            p99 <= limit,
            "{p99} rounds for {nodes} nodes, {limit} allowed"
        );
    }
}

#[test]
fn a_removal_that_is_written_before_and_after_a_fork_is_one_event() {
    if let Err(failure) = run(&Plan::random(2320)) {
        panic!("{failure}");
    }
}
