//! Beliefs that have outgrown one pattern.

use std::collections::BTreeSet;
use std::iter::once;
use std::time::Duration;

use consilience::Observation;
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

/// Returns the id of a part of the series of `p`.
fn part(number: usize) -> String {
    let later = Part::of(&"p".try_into().unwrap()).later_ids();
    let mut ids = once("p".to_owned()).chain(later.map(|id| id.as_str().to_owned()));
    ids.nth(number).unwrap()
}

/// Gives `node` parts of the series of `p`, which an offline engine wrote with one episode each.
fn receive_parts(node: &Node, numbers: &[usize]) {
    let offline = Node::new(false);
    offline.report(numbers.iter().map(|n| rain(&part(*n), *n..n + 1)));
    pull(&node.space, &offline.space);
}

fn survivor_marker(id: &str) -> String {
    format!("\0left-{}", digest(id.as_bytes()))
}

/// Returns the markers of survivors in the tombstone `id`.
fn survivors(node: &Node, id: &str) -> BTreeSet<String> {
    let markers = node.tombstones.get(id).unwrap().unwrap().episodes;
    let markers = markers.iter().map(|marker| marker.as_str().to_owned());
    markers.filter(|each| each.starts_with("\0left-")).collect()
}

/// Asserts how many episodes the belief shows, before and after its feed has applied the
/// tombstones.
#[track_caller]
fn assert_shows(node: &Node, beliefs: &[usize]) {
    assert_eq!(node.beliefs(), beliefs);
    node.report([]);
    assert_eq!(node.beliefs(), beliefs);
}

#[test]
fn a_survivor_is_continued_without_an_update_of_the_tombstone() {
    let node = Node::new(true);
    receive_parts(&node, &[0]);
    remove_similar(&node);
    let listed = ["p", "similar"].map(survivor_marker);
    assert_eq!(survivors(&node, "similar"), listed.into());

    let [_, before] = node.versions();
    receive_parts(&node, &[1, 9]);
    assert_shows(&node, &[3]);
    assert_eq!(node.versions()[1], before);
}

#[test]
fn a_survivor_whose_first_pattern_is_gone_can_be_continued() {
    let node = Node::new(true);
    receive_parts(&node, &[2]);
    remove_similar(&node);
    // Peers look for the series alone.
    let listed = ["p", &part(2), "similar"].map(survivor_marker);
    assert_eq!(survivors(&node, "similar"), listed.into());

    receive_parts(&node, &[9]);
    assert_shows(&node, &[2]);
}

#[test]
fn a_survivor_that_is_listed_without_its_series_can_be_continued() {
    let node = Node::new(true);
    receive_parts(&node, &[2]);
    remove_similar(&node);
    let series = [survivor_marker("p")];
    assert!(node.tombstones.retract("similar", series).unwrap());

    receive_parts(&node, &[9]);
    assert_shows(&node, &[2]);
}

#[test]
fn a_removed_series_is_no_survivor_of_its_own_removal() {
    for stored in [&[0][..], &[0, 1], &[2], &[2, 3]] {
        let node = Node::new(true);
        receive_parts(&node, stored);
        assert!(node.space.remove("p").unwrap());

        receive_parts(&node, &[4]);
        assert_shows(&node, &NONE);
    }
}

#[test]
fn a_series_that_survived_the_removal_of_one_part_can_be_continued() {
    for stored in [[0, 2], [1, 2], [2, 3]] {
        let node = Node::new(true);
        receive_parts(&node, &stored);
        assert!(node.space.remove(part(2)).unwrap());

        receive_parts(&node, &[9]);
        assert_shows(&node, &[2]);
    }
}

/// A continuation survives its first pattern if it arrives just before the removal is written.
#[test]
fn a_continuation_that_survived_its_first_pattern_can_be_continued() {
    let node = Node::new(true);
    receive_parts(&node, &[0]);
    assert!(node.space.remove("p").unwrap());
    let survivor = [survivor_marker(&part(1))];
    node.tombstones.cite("p", survivor).unwrap();

    receive_parts(&node, &[1, 9]);
    assert_shows(&node, &[2]);
}

#[test]
#[ignore = "slow"]
fn a_pattern_that_survived_a_removal_can_be_continued() {
    let node = Node::new(true);
    node.report([rain("p", 10..PART + 10)]);
    remove_similar(&node);

    node.report([rain("q", 0..2)]);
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
