//! Bounds on the bytes that simulated nodes receive twice, and on the time until they converge.

use std::time::Duration;

use consilience::net::proto::Safeguard;
use consilience_sim::network::{Cost, Scenario, Workload};

use crate::support::{seeds, size};

const DOWNLOAD: Duration = Duration::from_secs(60);

fn measure(seed: u64, nodes: usize, disabled: Option<Safeguard>, workload: Workload) -> Cost {
    let scenario = Scenario {
        seed,
        nodes,
        disabled,
    };
    let cost = scenario.measure(workload).unwrap();
    println!("seed {seed}: {cost:?}");
    cost
}

fn duplicate_percent(cost: Cost) -> u64 {
    100 * cost.duplicate_bytes / (cost.received_bytes - cost.duplicate_bytes)
}

fn long_sync(slow_peers: usize) -> Workload {
    Workload::LongSync {
        download: DOWNLOAD,
        slow_peers,
    }
}

#[test]
fn a_full_mesh_delivers_a_write_about_once() {
    for seed in seeds(2, 40) {
        let cost = measure(seed, 6, None, Workload::SteadyWrites);
        assert!(duplicate_percent(cost) <= 25 && cost.time <= Duration::from_secs(1));
    }
}

#[test]
fn a_write_gets_around_a_silent_link_within_six_seconds() {
    for seed in seeds(2, 40) {
        let cost = measure(seed, 3, None, Workload::SilentLink);
        assert!(cost.time <= Duration::from_secs(6));
    }
}

#[test]
fn a_long_pull_is_not_repeated() {
    for seed in seeds(2, 40) {
        let cost = measure(seed, 7, None, long_sync(0));
        assert!(duplicate_percent(cost) <= 2 && cost.time <= DOWNLOAD * 21 / 20);
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn without_preemption_a_long_pull_is_repeated() {
    for seed in 0..size(2, 40) {
        let cost = measure(seed, 7, Some(Safeguard::PreemptPulls), long_sync(0));
        assert!(duplicate_percent(cost) >= 100);
    }
}

#[test]
fn a_slow_peer_costs_a_long_sync_one_full_turn_and_a_short_one() {
    for seed in seeds(2, 40) {
        let cost = measure(seed, 3, None, long_sync(1));
        assert!(duplicate_percent(cost) <= 2 && cost.time <= DOWNLOAD + Duration::from_secs(20));
    }
}

#[test]
fn a_long_sync_does_not_count_a_pull_between_the_other_nodes() {
    let cost = measure(163_982_935, 3, None, long_sync(1));
    assert!(duplicate_percent(cost) <= 2);
}

fn beside_import(delay_seconds: u64, is_new: bool) -> Workload {
    Workload::BesideImport {
        download: 2 * DOWNLOAD + Duration::from_secs(delay_seconds),
        delay: Duration::from_secs(delay_seconds),
        is_new,
    }
}

#[test]
fn a_write_waits_for_one_turn_of_an_import_however_long_that_has_run() {
    for seed in seeds(1, 20) {
        for (delay, is_new) in [(4, true), (4, false), (300, true), (300, false)] {
            let cost = measure(seed, 2, None, beside_import(delay, is_new));
            assert!(cost.time <= Duration::from_secs(12));
            assert!(duplicate_percent(cost) <= 2);
        }
    }
}

#[test]
fn a_write_does_not_wait_for_an_import_that_started_in_the_same_batch() {
    for seed in [1145, 1201, 37_253_700] {
        let cost = measure(seed, 2, None, beside_import(4, false));
        assert!(cost.time <= Duration::from_secs(12));
    }
}

#[test]
fn without_yielding_a_write_waits_for_the_whole_import() {
    let cost = measure(1, 2, Some(Safeguard::YieldLinks), beside_import(4, true));
    assert!(cost.time >= DOWNLOAD);
}

fn tenants(spaces: usize, active: usize, selective_nodes: usize) -> Workload {
    Workload::Tenants {
        spaces,
        active,
        selective_nodes,
    }
}

fn assert_traffic_at_most_doubles(nodes: usize, spaces: usize, active: usize) {
    for seed in seeds(1, 10) {
        let one = measure(seed, nodes, None, tenants(spaces, 1, 0));
        let many = measure(seed, nodes, None, tenants(spaces, active, 0));
        assert!(many.wire_bytes <= 2 * one.wire_bytes);
        assert!(many.time <= Duration::from_millis(200));
    }
}

#[test]
fn writes_to_many_spaces_share_their_checks() {
    assert_traffic_at_most_doubles(4, 40, 40);
}

#[test]
#[ignore = "slow"]
fn spreading_writes_over_hundreds_of_spaces_at_most_doubles_the_traffic() {
    assert_traffic_at_most_doubles(6, 400, 100);
}

#[test]
#[ignore = "slow"]
fn a_write_reaches_a_node_without_its_topic_within_a_second() {
    for seed in seeds(1, 10) {
        let cost = measure(seed, 4, None, tenants(300, 20, 1));
        assert!(cost.time <= Duration::from_secs(1));
    }
}

#[test]
#[ignore = "slow"]
fn a_new_space_costs_no_more_beside_ten_times_as_many() {
    let [few, many] = [300, 3000].map(|spaces| measure(1, 3, None, Workload::SignUp { spaces }));
    // A state that lasts only briefly may or may not be sent.
    assert!(few.offered_names.max(many.offered_names) <= 12);
    assert!(few.visited_names.max(many.visited_names) <= 30);
    assert!(many.time <= Duration::from_secs(1));
}
