//! Fork recovery. A process that is resumed or cloned from a memory snapshot reuses the dots of its
//! events, but no acknowledged write may be lost.

use consilience_crdt::model::Change;
use consilience_crdt::replica::{Memory, Replica};

use crate::support::{copy, observe, pattern, replica, resume};

const WRITES: u64 = 5;

/// Observes patterns whose ids start with `name`.
fn write(replica: &mut Replica<Memory>, name: &str) {
    for number in 0..WRITES {
        let change = observe(&format!("{name}-{number}"), &["e"], "rain", &[1.0]);
        replica.write(&change, number).unwrap();
    }
}

/// Returns a process and a clone resumed from its snapshot. Both have the `before` patterns.
fn cloned() -> (Replica<Memory>, Replica<Memory>) {
    let mut original = replica(1);
    write(&mut original, "before");
    let clone = resume(&original, 9);
    (original, clone)
}

/// Syncs the replicas, and asserts that they converge on the patterns written under `names`, and
/// that their version vectors survive a restart.
fn assert_converged(replicas: &mut [Replica<Memory>], names: &[&str]) {
    for _ in 0..3 {
        for index in 0..replicas.len() {
            let (before, rest) = replicas.split_at_mut(index);
            let Some((replica, after)) = rest.split_first_mut() else {
                continue;
            };
            for peer in before.iter_mut().chain(after) {
                replica.pull_from(peer).unwrap();
            }
        }
    }

    let root = replicas[0].root().unwrap();
    for replica in replicas {
        assert_eq!(replica.root().unwrap(), root);
        assert_eq!(copy(replica, 7).versions(), replica.versions());
        assert_eq!(
            replica.len(),
            names.len() * usize::try_from(WRITES).unwrap()
        );
        for name in names {
            for number in 0..WRITES {
                let id = pattern(&format!("{name}-{number}"));
                assert!(replica.get(&id).unwrap().is_some(), "{id} is missing");
            }
        }
    }
}

#[test]
fn a_resumed_process_and_its_peer_lose_nothing() {
    // Only the peer has the events that the process wrote after the snapshot.
    for resumed_pulls_first in [true, false] {
        let (mut process, mut resumed) = cloned();
        write(&mut process, "forgotten");
        let mut peer = replica(2);
        peer.pull_from(&mut process).unwrap();
        write(&mut resumed, "resumed");
        write(&mut peer, "peer");

        let mut both = if resumed_pulls_first {
            [resumed, peer]
        } else {
            [peer, resumed]
        };
        assert_converged(&mut both, &["before", "forgotten", "resumed", "peer"]);
    }
}

#[test]
fn a_resumed_process_that_pulls_before_it_writes_loses_nothing() {
    let (mut process, mut resumed) = cloned();
    write(&mut process, "forgotten");
    let mut peer = replica(2);
    peer.pull_from(&mut process).unwrap();
    resumed.pull_from(&mut peer).unwrap();
    write(&mut resumed, "resumed");
    assert_converged(&mut [resumed, peer], &["before", "forgotten", "resumed"]);
}

#[test]
fn two_clones_with_a_peer_each_lose_nothing() {
    for longer in [0, 1] {
        let (mut a, mut b) = cloned();
        write(&mut a, "a");
        write(&mut b, "b");
        write(if longer == 0 { &mut a } else { &mut b }, "longer");

        let mut c = replica(3);
        let mut d = replica(4);
        c.pull_from(&mut a).unwrap();
        d.pull_from(&mut b).unwrap();

        let names = ["before", "a", "b", "longer"];
        // The peers sync first, because the clones may never come back.
        assert_converged(&mut [copy(&c, 5), copy(&d, 6)], &names);
        assert_converged(&mut [c, d, a, b], &names);
    }
}

#[test]
fn three_clones_with_truncated_logs_lose_nothing() {
    let (mut a, mut b) = cloned();
    let mut c = resume(&b, 10);
    for (clone, name) in [(&mut a, "a"), (&mut b, "b"), (&mut c, "c")] {
        write(clone, name);
        clone.truncate(u64::MAX).unwrap();
    }
    assert_converged(&mut [a, b, c], &["before", "a", "b", "c"]);
}

#[test]
fn removals_made_before_a_fork_is_detected_are_preserved() {
    let (mut a, mut b) = cloned();
    write(&mut a, "a");
    write(&mut b, "b");
    let mut peer = replica(2);
    peer.pull_from(&mut a).unwrap();

    for number in 0..WRITES {
        peer.write(&Change::Remove(pattern(&format!("a-{number}"))), 9)
            .unwrap();
    }
    assert_converged(&mut [b, peer, a], &["before", "b"]);
}

/// Two clones of a store meet. While one asks which opinions they share, the other writes.
#[test]
fn a_clone_does_not_claim_concurrent_writes_of_the_other_clone() {
    use consilience_crdt::model::ReplicaId;
    let mut original = replica(1);
    let mut copy = replica(2);
    let stated = copy.opinions_written_as(ReplicaId(1)).unwrap();
    let in_common = original.in_common(&stated).unwrap();

    for event in original
        .write(&observe("rain", &["e"], "rain", &[1.0]), 1)
        .unwrap()
    {
        copy.apply(&event).unwrap();
    }

    assert_eq!(
        copy.separate(ReplicaId(1), ReplicaId(2), &in_common)
            .unwrap(),
        []
    );
}
