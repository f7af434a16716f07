//! A report gives a pattern back the embedding that a concurrent deletion has taken.

use consilience::Observation;

use super::{Node, rain};

/// Returns two nodes on which the pattern `p` has the episodes 1 and 2, and no embedding.
fn with_remainder() -> [Node; 2] {
    let [a, b] = [true, true].map(Node::new);
    a.report([rain("p", 0..1)]);
    a.sync(&b);
    a.delete(0..1);
    b.report([rain("q", 1..3)]);
    a.sync(&b);
    assert!(!has_embedding(&b));
    [a, b]
}

fn has_embedding(node: &Node) -> bool {
    node.space.get("p").unwrap().unwrap().embedding.is_some()
}

fn snow(episodes: &[&str]) -> Observation {
    Observation::new("snow")
        .episodes(episodes)
        .vector(&[0.0, 1.0])
}

#[test]
fn a_report_of_all_episodes_heals_a_belief_under_its_id() {
    let [a, b] = with_remainder();
    let run = [rain("r", 0..4), snow(&["1", "9"])];
    assert_eq!(b.report(run.clone()), 2);
    assert_eq!(b.report(run), 0);

    a.sync(&b);
    assert_eq!(a.beliefs(), [3, 2]);
    assert!(has_embedding(&a) && a.space.get("r").unwrap().is_none());
}

#[test]
fn a_belief_that_is_listed_twice_becomes_one() {
    let [a, b] = with_remainder();
    a.report([rain("r", 2..5)]);
    assert_eq!(a.beliefs(), [3, 2]);

    a.sync(&b);
    b.report([rain("s", 1..3)]);
    assert_eq!(b.report([rain("s", 1..3)]), 0);
    a.sync(&b);
    assert_eq!(a.beliefs(), [4]);
}

#[test]
fn a_healed_belief_does_not_regain_a_retracted_episode() {
    let [_, b] = with_remainder();
    b.space.retract("p", ["1"]).unwrap();
    for _ in 0..2 {
        b.report([rain("r", 1..3)]);
        assert_eq!((has_embedding(&b), b.beliefs()), (true, vec![1]));
    }
}

#[test]
fn nothing_is_healed_if_several_meanings_have_all_episodes() {
    let [_, b] = with_remainder();
    b.report([rain("r", 1..3), snow(&["1", "2"])]);
    assert!(!has_embedding(&b));
}

#[test]
fn a_suppressed_report_heals_nothing() {
    let [_, b] = with_remainder();
    b.report([rain("r", 10..20)]);
    b.space.remove("r").unwrap();
    b.report([rain("s", 1..3)]);
    assert!(!has_embedding(&b));
}

#[test]
fn a_pattern_that_never_had_an_embedding_gets_none() {
    let [_, b] = with_remainder();
    b.report([Observation::new("bare").episodes(["7"])]);
    b.space.cite("p", ["2"]).unwrap();
    b.report([rain("r", 1..8)]);
    assert_eq!(b.beliefs(), [7, 2, 1]);
}
