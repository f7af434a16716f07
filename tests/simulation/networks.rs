//! Runs the network state machine in simulated clusters, under random commands and faults.
//!
//! Dialing and the overlay are randomized, so a rare history may exceed a time bound without any
//! bug. `CONSILIENCE_NODES` sets the size of the clusters in which spaces move.

use consilience::net::proto::Safeguard;
use consilience_sim::Totals;
use consilience_sim::network::{PlantedBug, Rebalancing, Report, Scenario};

use crate::support::{has_default_seeds, seeds, variable};

/// Events that the histories must exercise.
const EXERCISED: [&str; 20] = [
    "barriers passed",
    "batches answered in part",
    "black-holed dials",
    "connections denied",
    "connections dropped",
    "connections never accepted",
    "decisions",
    "dials with the wrong key",
    "failed saves",
    "failed store tasks",
    "gossip lost",
    "indirect nodes behind a barrier",
    "new peer ids",
    "new replica ids",
    "nodes stopped",
    "partitions",
    "polls that found changes",
    "refused dials",
    "streams reset",
    "overflowing polls",
];
/// Each planted bug must be found within this many histories.
const SEARCH_SEEDS: u64 = 200;

/// A cluster of 3 to 6 nodes, which forms a full mesh.
fn small(seed: u64) -> Scenario {
    Scenario {
        seed,
        nodes: 3 + (seed % 4) as usize,
        disabled: None,
    }
}

/// A cluster of 12 to 15 nodes, which forms an overlay.
fn large(seed: u64) -> Scenario {
    Scenario {
        nodes: 12 + (seed % 4) as usize,
        ..small(seed)
    }
}

/// Runs the history of each seed. If `CONSILIENCE_TRACE` is 1, prints the trace of a failure.
fn assert_all_pass(seeds: impl Iterator<Item = u64>, scenario: fn(u64) -> Scenario) -> Totals {
    let mut totals = Totals::default();
    for seed in seeds {
        match scenario(seed).run() {
            Ok(new) => totals.add(&new),
            Err(failure) => {
                if variable("CONSILIENCE_TRACE") == Some(1) {
                    println!("{}", scenario(seed).trace().join("\n"));
                }
                panic!("seed {seed}: {failure}\nCONSILIENCE_TRACE=1 prints the trace");
            }
        }
    }

    println!("{totals:#?}");
    totals
}

/// Asserts that a history fails with `symptom` without the safeguard, and passes with it.
fn assert_is_needed(safeguard: Safeguard, symptom: &str) {
    let fails_without = |seed: &u64| {
        let scenario = Scenario {
            disabled: Some(safeguard),
            ..small(*seed)
        };
        scenario
            .run()
            .is_err_and(|failure| failure.what.contains(symptom))
    };

    let seed = (1..=SEARCH_SEEDS).find(fails_without);
    let seed = seed.unwrap_or_else(|| panic!("no history fails without {safeguard:?}"));
    println!("seed {seed} fails without {safeguard:?}");
    assert_eq!(small(seed).run().err(), None, "seed {seed}");
}

#[test]
fn small_clusters_keep_their_promises_and_converge() {
    assert_all_pass(seeds(4, 20), small);
}

#[test]
#[ignore = "slow"]
fn large_clusters_keep_their_promises_and_converge() {
    assert_all_pass(seeds(1, 1), large);
}

/// In this history, a node behind a firewall dials a stale address of one clone, and reaches the
/// other clone, which is its neighbor. It must still be able to redial that neighbor.
#[test]
fn a_neighbor_keeps_an_address_that_was_dialed_for_another_peer() {
    assert_eq!(small(870).run().err(), None);
}

/// In this history, a node behind a firewall takes a running clone for a replaced node.
#[test]
fn a_forgotten_node_is_dialed_again_after_its_next_heartbeat() {
    assert_eq!(small(895_035_206).run().err(), None);
}

#[test]
fn histories_exercise_every_fault() {
    let mut missing = EXERCISED.to_vec();
    for seed in 1..=SEARCH_SEEDS {
        let totals = small(seed).run().unwrap();
        missing.retain(|event| !totals.counts.contains_key(event));
        if missing.is_empty() {
            return;
        }
    }
    panic!("never exercised: {missing:?}");
}

#[test]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_run() {
    for seed in seeds(1, 1) {
        for scenario in [small(seed), large(seed)] {
            let trace = scenario.trace();
            assert!(trace.len() > 100, "{trace:?}");
            assert!(trace == scenario.trace(), "{scenario:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn without_the_dial_timeout_a_peer_is_never_linked() {
    assert_is_needed(Safeguard::DialTimeout, "is not linked");
}

#[test]
fn without_rereading_the_member_list_a_decision_takes_effect_late() {
    assert_is_needed(Safeguard::RereadMembers, "has not applied its member list");
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn without_relaying_a_barrier_passes_too_early() {
    assert_is_needed(Safeguard::RelayBarrier, "is missing events");
}

#[test]
fn barriers_keep_their_promise_although_their_messages_are_lost() {
    for seed in seeds(4, 200) {
        let result = small(seed).run_losing_barrier_messages();
        assert_eq!(result.err(), None, "seed {seed}");
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn if_a_lost_reply_counts_as_a_success_a_barrier_passes_too_early() {
    let fails = |seed: &u64| {
        let scenario = Scenario {
            disabled: Some(Safeguard::FailLostReplies),
            ..small(*seed)
        };
        let result = scenario.run_losing_barrier_messages();
        result.is_err_and(|failure| failure.what.contains("is missing events"))
    };
    let seed = (1..=SEARCH_SEEDS).find(fails).expect("a history fails");
    println!("seed {seed} fails");
    assert_eq!(small(seed).run_losing_barrier_messages().err(), None);
}

#[test]
#[ignore = "slow"]
fn without_probing_clones_keep_the_same_ids() {
    assert_is_needed(Safeguard::ProbeClones, "shares an id with a clone");
}

/// A cluster of 30 to 60 nodes with 10 spaces per node. In every third one, two more nodes
/// replicate everything.
fn rebalancing(seed: u64) -> Rebalancing {
    let nodes = variable("CONSILIENCE_NODES").unwrap_or(30 + seed % 3 * 15);
    // Nodes that replicate everything make a large cluster slow to simulate.
    let has_full_nodes = seed.is_multiple_of(3) && nodes <= 50;
    Rebalancing {
        seed,
        nodes: usize::try_from(nodes).unwrap(),
        spaces_per_node: 10,
        full_nodes: if has_full_nodes { 2 } else { 0 },
        has_sign_ups: false,
        bug: None,
    }
}

/// A cluster with few spaces and links, which is quick to simulate.
fn sparse_rebalancing(seed: u64) -> Rebalancing {
    Rebalancing {
        seed,
        nodes: 24,
        spaces_per_node: 2,
        full_nodes: 0,
        has_sign_ups: false,
        bug: None,
    }
}

fn small_rebalancing(seed: u64) -> Rebalancing {
    Rebalancing {
        nodes: 6,
        spaces_per_node: 10,
        ..sparse_rebalancing(seed)
    }
}

/// Three nodes replicate everything, and get further spaces.
fn sign_ups(seed: u64) -> Rebalancing {
    Rebalancing {
        nodes: 3,
        spaces_per_node: 3,
        full_nodes: 3,
        has_sign_ups: true,
        ..sparse_rebalancing(seed)
    }
}

/// Runs a history that must pass, and prints its statistics.
fn assert_rebalances(scenario: Rebalancing) -> Report {
    let report = scenario.run().unwrap_or_else(|failure| {
        if variable("CONSILIENCE_TRACE") == Some(1) {
            println!("{}", scenario.trace().join("\n"));
        }
        panic!("{scenario:?}: {failure}");
    });

    let delays = &report.link_delays;
    let percentile = |percent: usize| delays[(delays.len() - 1) * percent / 100];
    println!("{scenario:?}: {:?}", report.totals);
    println!(
        "highest degree: {}; a new replica had a link after {:.1?} (median), {:.1?} (90th \
         percentile), {:.1?} (maximum)",
        report.highest_degree,
        percentile(50),
        percentile(90),
        percentile(100),
    );
    report
}

/// Asserts that a history fails with `symptom` because of the bug, and passes without it.
fn assert_is_noticed(bug: PlantedBug, scenario: fn(u64) -> Rebalancing, symptom: &str) {
    let fails = |seed: &u64| {
        let scenario = Rebalancing {
            bug: Some(bug),
            ..scenario(*seed)
        };
        scenario
            .run()
            .is_err_and(|failure| failure.what.contains(symptom))
    };

    let seed = (1..=SEARCH_SEEDS).find(fails);
    let seed = seed.unwrap_or_else(|| panic!("no history fails with {bug:?}"));
    println!("seed {seed} fails with {bug:?}");
    assert_rebalances(scenario(seed));
}

#[test]
fn spaces_move_in_a_small_cluster_without_losing_a_write() {
    for seed in seeds(1, 1) {
        assert_rebalances(Rebalancing {
            spaces_per_node: 2,
            ..small_rebalancing(seed)
        });
    }
}

#[test]
#[ignore = "slow"]
fn spaces_move_between_nodes_without_losing_a_write() {
    let mut totals = Totals::default();
    for seed in seeds(3, 3) {
        let report = assert_rebalances(rebalancing(seed));
        let refused = report.totals.counts.get("connections over the limit");
        assert_eq!(refused, None, "seed {seed}");
        totals.add(&report.totals);
    }

    if !has_default_seeds() {
        return;
    }
    for event in [
        "dropped spaces taken again",
        "handoffs refused: behind",
        "handoffs refused: damaged",
        "handoffs refused: dropping",
        "indirect nodes behind a barrier",
        "nodes stopped during a drop",
        "simultaneous drops",
        "writes refused by a fence",
    ] {
        assert!(totals.counts.contains_key(event), "never seen: {event}");
    }
}

#[test]
#[ignore = "slow"]
fn a_node_with_more_partners_than_links_syncs_with_all_of_them() {
    for seed in seeds(1, 1) {
        let report = assert_rebalances(Rebalancing {
            nodes: 125,
            spaces_per_node: 1,
            full_nodes: 1,
            ..sparse_rebalancing(seed)
        });
        if has_default_seeds() {
            assert!(report.highest_degree > 104, "the link budget was not used");
        }
    }
}

#[test]
#[ignore = "slow"]
fn without_following_spaces_a_barrier_misses_distant_replicas() {
    let bug = PlantedBug::Without(Safeguard::FollowSpaces);
    assert_is_noticed(bug, sparse_rebalancing, "is missing events");
}

#[test]
#[ignore = "slow"]
fn without_restarting_streams_a_space_that_is_taken_again_stays_incomplete() {
    let bug = PlantedBug::Without(Safeguard::RestartStreams);
    assert_is_noticed(bug, small_rebalancing, "events of");
}

#[test]
#[ignore = "slow"]
fn if_a_fenced_store_confirms_a_handoff_the_last_replica_is_dropped() {
    let bug = PlantedBug::ConfirmWhileFenced;
    assert_is_noticed(bug, small_rebalancing, "it was the last replica");
}

#[test]
fn new_spaces_reach_their_nodes_although_lists_are_cut_and_late() {
    let mut totals = Totals::default();
    for seed in seeds(3, 3) {
        totals.add(&assert_rebalances(sign_ups(seed)).totals);
    }

    if !has_default_seeds() {
        return;
    }
    for event in [
        "cuts between pages",
        "first syncs",
        "late pages",
        "pauses between pages",
        "replicas dropped",
        "sign-ups",
    ] {
        assert!(totals.counts.contains_key(event), "never seen: {event}");
    }
}

/// A drop that loses writes can take more than a hundred of these histories to show.
#[test]
#[ignore = "slow"]
fn spaces_that_are_added_and_dropped_lose_no_write_in_many_histories() {
    for seed in seeds(200, 200) {
        assert_rebalances(sign_ups(seed));
    }
}

#[test]
#[ignore = "slow"]
fn if_an_incomplete_list_counts_a_first_sync_ends_too_early() {
    let bug = PlantedBug::Without(Safeguard::AwaitCompleteOffers);
    assert_is_noticed(bug, sign_ups, "the first sync");
}

#[test]
#[ignore = "slow"]
fn if_a_new_stream_does_not_repeat_the_list_the_nodes_diverge() {
    assert_is_noticed(PlantedBug::ResumeOffers, sign_ups, "no convergence");
}

#[test]
#[ignore = "slow"]
fn if_a_replaced_stream_counts_a_list_becomes_wrong() {
    let bug = PlantedBug::Without(Safeguard::IgnoreReplacedStreams);
    assert_is_noticed(bug, sign_ups, "no convergence");
}

#[test]
#[ignore = "slow"]
fn if_the_stream_of_a_forgotten_list_stays_open_the_nodes_diverge() {
    let bug = PlantedBug::Without(Safeguard::CloseIgnoredStreams);
    assert_is_noticed(bug, sign_ups, "no convergence");
}
