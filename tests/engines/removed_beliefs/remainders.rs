//! A report gives a pattern back the embedding that a concurrent deletion or damage has taken.

use std::fs;
use std::time::Duration;

use consilience::{Observation, Store};
use tempfile::TempDir;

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

/// Returns a node whose pattern `p` has the episodes 1 and 2, a label and a text. Its embedding was
/// damaged, and the node has accepted that loss.
fn after_accepted_loss() -> (TempDir, Node) {
    let directory = tempfile::tempdir().unwrap();
    let open = || Store::open(directory.path()).unwrap();
    let damaged = 0.501_234_f32;
    let observation = rain("p", 1..3).embedding("drizzle", &[1.0, damaged]);
    let node = Node::in_store(open(), true);
    node.report([observation.clone()]);
    // A later event keeps the text out of the damaged record.
    node.report([observation.text("it drizzles")]);
    drop(node);

    for file in fs::read_dir(directory.path().join("log")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes
            .windows(4)
            .position(|each| each == damaged.to_le_bytes())
        {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }

    let store = open();
    assert_eq!(store.maintenance().repair().unwrap().lost.len(), 1);
    store.maintenance().accept_loss("s").unwrap();
    let node = Node::in_store(store, true);
    assert!(!has_embedding(&node));
    (directory, node)
}

#[test]
fn healing_after_an_accepted_loss_keeps_the_label_and_the_text() {
    for has_similar_pattern in [false, true] {
        let (_directory, node) = after_accepted_loss();
        if has_similar_pattern {
            node.report([rain("q", 5..6)]);
        }
        node.report([rain("r", 1..4).text("it rains")]);

        let healed = node.space.get("p").unwrap().unwrap();
        assert!(healed.embedding.is_some());
        assert_eq!(healed.label.unwrap().as_str(), "drizzle");
        assert_eq!(healed.text.unwrap().as_str(), "it drizzles");
    }
}

#[test]
fn a_note_under_an_erased_id_is_not_taken_to_have_lost_an_embedding() {
    let node = Node::new(true);
    node.report([rain("p", 0..2)]);
    node.space.erase(["p"], Duration::ZERO).unwrap();
    let manual = Observation::new("p").episodes(["9"]).text("a note");
    node.space.observe(manual).unwrap();
    node.space.remove("p").unwrap();

    node.report([snow(&["9"])]);
    assert_eq!(node.beliefs(), [1]);
}
