//! Beliefs that have outgrown one pattern.

use std::time::Duration;

use consilience::Observation;
use consilience::tombstone::Tombstone;
use consilience_crdt::model::Part;
use consilience_crdt::model::codec::digest;

use super::{NONE, Node, rain};
use crate::support::pull;

const PART: usize = 16_384;

/// Returns a node whose belief `p` has a continuation with two episodes.
fn continued() -> Node {
    let node = Node::new(true);
    assert_eq!(node.report([rain("p", 10..PART + 10)]), 1);
    assert_eq!(node.report([rain("q", 8..12)]), 1);
    node
}

#[test]
fn a_large_belief_keeps_its_id_and_label_and_takes_each_episode_once() {
    let node = continued();
    assert_eq!(node.report([rain("q", 8..12)]), 0);
    assert_eq!(
        node.report([rain("r", 7..12).confidence(0.25).weight(1 << 20)]),
        1
    );

    let beliefs = node.space.current_beliefs().unwrap();
    let belief = beliefs.get("p").unwrap();
    assert_eq!((beliefs.len(), belief.pattern.id.as_str()), (1, "p"));
    assert_eq!(belief.pattern.label.as_ref().unwrap().as_str(), "rain");
    assert!(belief.pattern.confidence.unwrap().max < 0.3);
    let continuation = node.space.get(&belief.members[1]).unwrap().unwrap();
    assert_eq!(continuation.episodes.len(), 3);
}

#[test]
#[ignore = "slow"]
fn nodes_that_continue_a_belief_concurrently_share_the_continuation() {
    let [a, b] = [true, true].map(Node::new);
    a.report([rain("p", 10..PART + 10)]);
    a.sync(&b);
    a.report([rain("q", 0..2)]);
    b.report([rain("r", 1..3)]);
    a.sync(&b);
    assert_eq!(a.space.len().unwrap(), 2);
    assert_eq!(b.beliefs(), [PART + 3]);
}

#[test]
#[ignore = "slow"]
fn every_manual_change_includes_the_continuations() {
    let node = continued();
    let trash = node.space.trash();
    assert!(node.space.retract("p", ["8"]).unwrap());
    node.report([rain("q", 8..12)]);
    assert_eq!(node.beliefs(), [PART + 1]);

    for is_forever in [false, true] {
        if is_forever {
            trash.remove_forever(["p"]).unwrap();
        } else {
            trash.put(["p"], "ada").unwrap();
        }
        assert!(node.space.is_empty().unwrap());
        assert!(trash.restore("p").unwrap());
        assert_eq!(node.beliefs(), [PART + 1]);
    }

    node.space.remove("p").unwrap();
    node.space.erase(["p"], Duration::ZERO).unwrap();
    assert_eq!(node.report([rain("q", 8..12)]), 0);
    assert_eq!(node.report([rain("r", 0..1)]), 1);
}

#[test]
#[ignore = "slow"]
fn a_removed_belief_returns_once_it_outweighs_all_its_patterns() {
    let node = Node::new(true);
    let old = 2 * PART;
    node.report([rain("p", 0..old)]);
    assert!(node.space.remove("p").unwrap());

    node.report([rain("q", old..2 * old)]);
    assert_eq!(node.beliefs(), NONE);
    assert_eq!(node.suppressed(), [[old, old]]);
    node.report([rain("r", 2 * old..2 * old + 1)]);
    assert_eq!(node.beliefs(), [old + 1]);
}

#[test]
#[ignore = "slow"]
fn a_removal_hides_a_continuation_that_was_started_offline() {
    let [a, b] = [true, true].map(Node::new);
    a.report([rain("p", 10..PART + 10)]);
    a.sync(&b);
    a.space.remove("p").unwrap();
    b.report([rain("q", 0..2)]);
    a.sync(&b);
    assert_eq!(a.beliefs(), NONE);
}

fn remove_similar(node: &Node) {
    let similar = Observation::new("similar")
        .episodes(["a", "b", "c"])
        .vector(&[1.0, 0.7]);
    node.space.observe(similar).unwrap();
    node.space.remove("similar").unwrap();
}

/// Counts the continuations of `p` that are safe from a version that takes them for unrelated ids.
fn spared_by_id(node: &Node) -> usize {
    let tombstone = Tombstone::read(&node.tombstones.get("similar").unwrap().unwrap());
    let mut pattern = node.space.get("p").unwrap().unwrap();
    let is_covered = Part::of(&pattern.id).later_ids().map(|id| {
        pattern.id = id;
        tombstone.covers_similar(&pattern)
    });
    is_covered.take_while(|is_covered| !is_covered).count()
}

#[test]
fn a_removal_lists_the_continuations_of_a_survivor_before_they_exist() {
    let node = Node::new(true);
    node.report([rain("p", 0..2)]);
    remove_similar(&node);
    assert_eq!(spared_by_id(&node), 2);
}

#[test]
fn a_feed_lists_the_continuations_that_an_earlier_version_has_left_out() {
    let node = Node::new(true);
    node.report([rain("p", 0..1024)]);
    remove_similar(&node);
    let ids = Part::of(&"p".try_into().unwrap()).later_ids().take(2);
    let markers = ids.map(|id| format!("\0left-{}", digest(id.as_str().as_bytes())));
    node.tombstones.retract("similar", markers).unwrap();
    assert_eq!(spared_by_id(&node), 0);

    node.report([]);
    assert_eq!(spared_by_id(&node), 2);
    let versions = node.versions();
    node.report([]);
    assert_eq!(node.versions(), versions);
}

#[test]
#[ignore = "slow"]
fn a_pattern_that_survived_a_removal_can_be_continued() {
    let node = Node::new(true);
    node.report([rain("p", 10..PART + 10)]);
    remove_similar(&node);

    node.report([rain("q", 0..2)]);
    assert_eq!(spared_by_id(&node), 3);
    node.report([]);
    assert_eq!(node.beliefs(), [PART + 2]);
}

#[test]
fn a_feed_keeps_its_copy_of_a_large_pattern_exact() {
    let [a, b] = [true, true].map(Node::new);
    a.report([rain("p", 0..500)]);
    a.sync(&b);
    for round in 0..3 {
        for node in [&a, &b] {
            node.report([rain("q", 500 + round..502 + round)]);
        }
        b.space.retract("p", [(100 + round).to_string()]).unwrap();
        pull(&a.space, &b.space);
        a.report([]);
        assert_eq!(
            *a.space.snapshot().unwrap()["p"],
            a.space.get("p").unwrap().unwrap()
        );
    }
}
