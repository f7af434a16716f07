//! Deleting episodes changes neither the verdict on a removed belief, nor the id of an old one.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use consilience::Store;
use consilience::platform::environment::{self, Environment, Limit};
use consilience::tombstone::Tombstone;
use consilience_crdt::model::EPISODES_MAX;

use super::{NONE, Node, rain};

impl Node {
    pub(super) fn delete(&self, episodes: Range<usize>) {
        let ids = episodes.map(|number| number.to_string());
        assert!(self.store.maintenance().retract_episodes("s", ids).unwrap());
    }

    fn tombstone_size(&self, id: &str) -> usize {
        self.tombstones.get(id).unwrap().unwrap().episodes.len()
    }
}

/// Returns a node that has removed the belief `p` with the episodes `0..old`.
fn removed(old: usize) -> Node {
    let node = Node::new(true);
    node.report([rain("p", 0..old)]);
    assert!(node.space.remove("p").unwrap());
    node
}

#[test]
fn a_belief_returns_and_stays_although_retention_keeps_fewer_episodes_than_were_removed() {
    let [a, b] = [removed(10), Node::new(true)];
    a.delete(0..10);
    for day in 5..20 {
        a.report([rain("q", 2 * day..2 * day + 2)]);
        a.sync(&b);
        b.delete(2 * day - 4..2 * day - 2);
        a.sync(&b);

        let expected = if day < 10 { &NONE[..] } else { &[4] };
        assert_eq!([a.beliefs(), b.beliefs()], [expected; 2], "day {day}");
    }
}

#[test]
fn deleted_repeats_and_retracted_episodes_are_no_evidence() {
    let node = removed(3);
    node.report([rain("p", 0..3)]);
    node.delete(0..3);
    node.report([rain("q", 10..13)]);
    assert_eq!(node.beliefs(), NONE);

    node.report([rain("p", 13..15)]);
    assert_eq!(node.beliefs(), [5]);
    assert!(node.space.retract("p", ["10", "11"]).unwrap());
    assert_eq!(node.beliefs(), NONE);
    node.delete(10..12);
    assert_eq!(node.beliefs(), NONE);
}

#[test]
fn deleted_evidence_is_listed_and_brings_back_no_empty_pattern() {
    let node = removed(5);
    node.report([rain("q", 10..14)]);
    node.delete(10..13);
    let listed = &node.space.trash().suppressed().unwrap()[0];
    assert_eq!(
        (listed.removed, listed.episodes.len(), listed.deleted),
        (5, 1, 3)
    );

    node.report([rain("q", 14..16)]);
    node.delete(13..16);
    assert_eq!(node.report([rain("r", 0..5)]), 0);
    assert!(node.space.is_empty().unwrap());
    node.report([rain("r", 16..17)]);
    assert_eq!(node.beliefs(), [1]);
}

#[test]
fn concurrent_removals_count_each_deleted_episode_once() {
    let [a, b] = [true, true].map(Node::new);
    for (node, id) in [(&a, "p"), (&b, "q")] {
        node.report([rain(id, 0..5)]);
        node.space.remove(id).unwrap();
        node.report([rain(id, 10..14)]);
    }
    a.sync(&b);
    a.delete(0..14);

    a.report([rain("r", 14..15)]);
    assert_eq!(a.beliefs(), NONE);
    a.report([rain("r", 15..16)]);
    assert_eq!(a.beliefs(), [2]);
}

#[test]
fn deleted_reports_that_missed_a_second_removal_stay_old() {
    let [a, b] = [removed(1), Node::new(true)];
    a.report([rain("p", 1..3)]);
    a.sync(&b);
    a.space.remove("p").unwrap();
    b.report([rain("p", 10..15)]);
    a.sync(&b);
    a.delete(10..15);

    // The old evidence is 0..3 and 10..15.
    a.report([rain("p", 20..28)]);
    assert_eq!(a.beliefs(), NONE);
    a.report([rain("p", 28..29)]);
    assert_eq!(a.beliefs(), [9]);
}

#[test]
fn a_belief_that_was_removed_forever_stays_away() {
    let node = removed(2);
    node.report([rain("p", 10..20)]);
    node.delete(0..18);
    node.space.trash().remove_forever(["p"]).unwrap();
    node.delete(18..20);
    node.report([rain("q", 20..50)]);
    assert_eq!(node.beliefs(), NONE);
}

#[test]
#[ignore = "slow"]
fn a_full_tombstone_keeps_its_evidence_and_still_works() {
    const OLD: usize = 3_000;
    const DAY: usize = 10_000;
    let node = removed(OLD);
    for start in (OLD..OLD + 8 * DAY).step_by(DAY) {
        node.report([rain("p", start..start + DAY)]);
        node.delete(start..start + DAY - 1);
    }
    assert!(node.tombstone_size("p") > EPISODES_MAX - 1024 - OLD - DAY);

    node.delete(0..OLD);
    let tombstone = Tombstone::read(&node.tombstones.get("p").unwrap().unwrap());
    assert_eq!(tombstone.removed.len(), OLD);
    assert!(node.tombstone_size("p") <= EPISODES_MAX);

    node.report([rain("p", 100_000..120_000)]);
    assert_eq!(node.beliefs(), [20_008]);
    node.space.trash().remove_forever(["p"]).unwrap();
    node.report([rain("p", 200_000..200_100)]);
    assert_eq!(node.beliefs(), NONE);
}

#[test]
#[ignore = "slow"]
fn old_evidence_outlasts_its_deletion_from_an_overfull_tombstone() {
    const OLD: usize = 40_000;
    let node = Node::new(false);
    node.report([rain("p", 0..OLD)]);
    node.space.remove("p").unwrap();
    node.delete(0..OLD);

    node.report([rain("p", OLD..OLD + 10)]);
    let tombstone = Tombstone::read(&node.tombstones.get("p").unwrap().unwrap());
    assert_eq!((tombstone.removed.len(), node.beliefs().len()), (OLD, 0));
}

struct TinyParts;

impl Environment for TinyParts {
    fn limit(&self, limit: Limit) -> Option<usize> {
        (limit == Limit::Continuation).then_some(2)
    }
}

/// Returns a node whose belief `p` has lost 40 parts in a row, and keeps the episodes `80..84`.
fn aged() -> Node {
    environment::enter(Arc::new(TinyParts));
    let node = Node::new(true);
    node.report([rain("p", 0..4)]);
    for start in (4..84).step_by(2) {
        node.report([rain(&format!("day-{start}"), start..start + 2)]);
        node.delete(start - 4..start - 2);
    }
    node
}

fn ids(node: &Node) -> Vec<String> {
    let beliefs = node.space.inspect().belief_summaries().unwrap();
    beliefs.iter().map(|belief| belief.id().into()).collect()
}

#[test]
fn an_old_belief_keeps_its_id_which_reaches_all_its_parts() {
    let node = aged();
    assert_eq!((ids(&node), node.beliefs()), (vec!["p".into()], vec![4]));

    assert!(node.space.retract("p", ["83"]).unwrap());
    assert_eq!(node.beliefs(), [3]);
    node.space.trash().put(["p"], "ada").unwrap();
    assert!(node.space.is_empty().unwrap());
    assert!(node.space.trash().restore("p").unwrap());
    assert_eq!((ids(&node), node.beliefs()), (vec!["p".into()], vec![3]));
}

#[test]
fn an_old_belief_is_restored_and_erased_by_its_id() {
    let node = aged();
    let mut backup = Vec::new();
    node.store.dump(&mut backup).unwrap();
    let mut without_tombstones = Vec::new();
    node.space.dump(&mut without_tombstones).unwrap();

    let [restored, loaded] = [(); 2].map(|()| Store::in_memory().unwrap());
    restored.restore(&mut backup.as_slice(), None).unwrap();
    loaded
        .load(&mut without_tombstones.as_slice(), None)
        .unwrap();
    for node in [
        node,
        Node::in_store(restored, true),
        Node::in_store(loaded, true),
    ] {
        assert_eq!(ids(&node), ["p"]);
        node.space.erase(["p"], Duration::ZERO).unwrap();
        assert!(node.space.is_empty().unwrap());
    }
}
