//! A node's weight does not outlast the episodes that it has cited.

use std::ops::Range;

use consilience::platform::environment::Limit;
use consilience::{Host, Observation, Store, Tenant};

use super::{host, sync, until};
use crate::support::files::lower;

fn ids(numbers: Range<usize>) -> impl Iterator<Item = String> {
    numbers.map(|number| format!("e{number}"))
}

fn report(tenant: &Tenant, numbers: Range<usize>, confidence: f64) -> usize {
    let pattern = Observation::new("rain").episodes(ids(numbers));
    let pattern = pattern.vector(&[1.0, 0.0]).confidence(confidence);
    tenant.report([pattern], |_| None).unwrap().changed
}

/// The confidence in percent and the weight of each node, in ascending order.
fn opinions(tenant: &Tenant) -> Vec<(String, u32)> {
    let nodes = tenant.try_beliefs().unwrap()[0].pattern.contributions();
    let opinion = |node: &consilience::Contribution| {
        Some((format!("{:.0}", 100.0 * node.confidence?), node.weight?))
    };
    let mut opinions: Vec<_> = nodes.iter().filter_map(opinion).collect();
    opinions.sort();
    opinions
}

/// Has one node cite 40 episodes, a second one 10 others, and a third one none of its own. The
/// second node then deletes those of the first.
fn cap_and_withdraw(is_compacted: bool) {
    let stores = [(); 3].map(|()| Store::in_memory().unwrap());
    let tenants = stores
        .each_ref()
        .map(|store| host(store).tenant("s").unwrap());
    let settle = || {
        for (to, from) in [(0, 1), (2, 1), (1, 0), (1, 2), (0, 1), (2, 1)] {
            if is_compacted {
                stores[from].maintenance().compact().unwrap();
            }
            sync(&stores[to], &stores[from]);
            tenants[to].catch_up();
        }
    };
    let assert_opinions = |expected: &[(&str, u32)]| {
        let expected = expected
            .iter()
            .map(|(percent, weight)| ((*percent).to_owned(), *weight));
        let expected: Vec<_> = expected.collect();
        for tenant in &tenants {
            assert_eq!(opinions(tenant), expected);
        }
    };
    for (tenant, numbers, confidence) in [(0, 0..40, 0.9), (1, 40..50, 0.1), (2, 0..5, 0.5)] {
        report(&tenants[tenant], numbers, confidence);
        settle();
    }
    assert_opinions(&[("10", 10), ("50", 5), ("90", 40)]);

    tenants[1].forget(ids(0..25)).unwrap();
    settle();
    assert_opinions(&[("10", 10), ("50", 5), ("90", 15)]);

    tenants[1].forget(ids(25..40)).unwrap();
    settle();
    assert_opinions(&[("10", 10), ("50", 5)]);

    assert!(report(&tenants[0], 45..50, 0.8) > 0);
    settle();
    assert_eq!(report(&tenants[0], 45..50, 0.8), 0);
    assert_opinions(&[("10", 10), ("50", 5), ("80", 5)]);
}

#[test]
fn a_node_caps_its_weight_only_when_its_own_citations_are_deleted() {
    cap_and_withdraw(false);
}

#[test]
fn a_catch_up_caps_a_weight_too() {
    cap_and_withdraw(true);
}

#[test]
fn a_weight_is_capped_in_large_patterns_and_across_continuations() {
    for (limit, value) in [(Limit::SmallPattern, 400), (Limit::Continuation, 8)] {
        lower(limit, value);
        cap_and_withdraw(false);
    }
}

#[test]
fn a_manual_opinion_outlasts_the_episodes_of_its_nodes_engine() {
    let store = Store::in_memory().unwrap();
    let tenant = host(&store).tenant("s").unwrap();
    report(&tenant, 0..4, 0.9);
    let id = tenant.beliefs()[0].id().to_owned();
    let manual = Observation::new(id).episodes(["manual"]).confidence(0.2);
    store.space("s").unwrap().observe(manual.weight(7)).unwrap();

    for deleted in [0..2, 2..4] {
        tenant.forget(ids(deleted)).unwrap();
        tenant.catch_up();
        assert_eq!(opinions(&tenant), [("20".into(), 7)]);
    }
}

/// Returns a host whose tenant is not open, and has lost 25 of its 40 citations to a deletion.
fn with_deleted_citations(store: &Store) -> Host {
    report(&host(store).tenant("s").unwrap(), 0..40, 0.9);
    let other = Store::in_memory().unwrap();
    sync(&other, store);
    host(&other)
        .tenant("s")
        .unwrap()
        .forget(ids(0..25))
        .unwrap();

    let idle = host(store);
    sync(store, &other);
    idle
}

fn stored_weight(store: &Store) -> Option<u32> {
    let beliefs = store.space("s").unwrap().current_beliefs().unwrap();
    beliefs.iter().next()?.pattern.contributions()[0].weight
}

#[test]
fn a_host_caps_its_weight_in_a_tenant_that_is_not_open() {
    let store = Store::in_memory().unwrap();
    let _host = with_deleted_citations(&store);
    until(|| stored_weight(&store) == Some(15));
}

#[test]
fn a_host_caps_its_weights_before_it_closes() {
    let folder = tempfile::tempdir().unwrap();
    with_deleted_citations(&Store::open(&folder).unwrap()).close();
    assert_eq!(stored_weight(&Store::open(&folder).unwrap()), Some(15));
}
