//! Property tests for the CRDT: merge is commutative, associative and idempotent, and replicas
//! converge under any valid event order.

use consilience_crdt::model::Event;
use consilience_crdt::replica::{Applied, Memory, Replica};
use crdts::{CmRDT, CvRDT};

use crate::support::{Random, copy, pattern, random_change, replica, seeds};

/// Returns three replicas with partly shared histories. Some have truncated their logs.
fn random_replicas(seed: u64) -> [Replica<Memory>; 3] {
    let mut random = Random::new(seed);
    let mut replicas = [1, 2, 3].map(|id| replica(1000 * seed + id));
    for time in 0..random.between(1, 40) {
        let index = random.below(3);
        let peer = random.below(3);
        match random.below(8) {
            0 if index != peer => {
                let mut peer = copy(&replicas[peer], 9);
                replicas[index].pull_from(&mut peer).unwrap();
            }
            1 => replicas[index].truncate(random.between(0, 30)).unwrap(),
            _ => drop(
                replicas[index]
                    .write(&random_change(&mut random), time)
                    .unwrap(),
            ),
        }
    }
    replicas
}

/// Returns the observable state, which is equal for converged replicas.
fn state(replica: &Replica<Memory>) -> impl PartialEq + std::fmt::Debug + use<> {
    let patterns = ["p0", "p1", "p2"].map(|id| replica.get(&pattern(id)).unwrap());
    (
        replica.root().unwrap(),
        replica.versions().clone(),
        patterns,
    )
}

fn merged(into: &Replica<Memory>, others: &[&Replica<Memory>]) -> Replica<Memory> {
    let mut result = copy(into, 7);
    for other in others {
        result.merge(copy(other, 8));
    }
    result
}

#[test]
fn merge_is_commutative_associative_and_idempotent() {
    for seed in seeds(40, 1_000) {
        let [a, b, c] = &random_replicas(seed);
        let all = merged(a, &[b, c]);
        assert_eq!(
            state(&merged(a, &[b])),
            state(&merged(b, &[a])),
            "commutative, seed {seed}"
        );
        assert_eq!(
            state(&merged(a, &[&merged(b, &[c])])),
            state(&all),
            "associative, seed {seed}"
        );
        assert_eq!(
            state(&merged(&all, &[a, &all, b])),
            state(&all),
            "idempotent, seed {seed}"
        );
    }
}

#[test]
fn events_converge_in_any_causal_order() {
    for seed in seeds(40, 1_000) {
        let mut random = Random::new(seed);
        let mut events = Vec::<Event>::new();
        let mut writers = [1, 2, 3].map(|id| replica(1000 * seed + id));

        for time in 0..30 {
            let index = random.below(3);
            // Each writer has seen only some of the other writers' events.
            for event in &events {
                if random.percent(70) {
                    writers[index].apply(event).unwrap();
                }
            }
            events.extend(
                writers[index]
                    .write(&random_change(&mut random), time)
                    .unwrap(),
            );
        }

        let mut roots = Vec::new();
        for _ in 0..3 {
            let mut reader = replica(4);
            // Deliver events with duplicates, out of order, and interleaved with catch-ups.
            while events.iter().any(|event| !reader.has_applied(&event.dot)) {
                let event = &events[random.below(events.len())];
                if reader.validate_op(event).is_ok() {
                    CmRDT::apply(&mut reader, event.clone());
                    assert_eq!(reader.apply(event).unwrap(), Applied::Known);
                }
                if random.percent(2) {
                    let mut writer = copy(&writers[random.below(3)], 9);
                    writer.truncate(u64::MAX).unwrap();
                    reader.pull_from(&mut writer).unwrap();
                }
            }
            roots.push(reader.root().unwrap());
        }
        assert!(roots.iter().all(|root| *root == roots[0]), "seed {seed}");
    }
}

/// Averaging is not associative, which is why a replica stores one opinion per replica instead of a
/// single average.
#[test]
fn averaging_inside_a_merge_would_not_converge() {
    let merge = |a: f64, b: f64| f64::midpoint(a, b);
    let left = merge(merge(0.0, 0.5), 1.0);
    let right = merge(0.0, merge(0.5, 1.0));
    assert!(
        (left - right).abs() > 0.2,
        "expected the averages {left} and {right} to differ"
    );
}
