//! Removals from a pattern whose embedding an erasure or a deletion has destroyed.

use std::time::Duration;

use consilience::Observation;

use super::{NONE, Node, rain};

fn wind(episodes: &[&str]) -> Observation {
    Observation::new("wind")
        .episodes(episodes.iter().copied())
        .embedding("wind", &[-0.5, 1.0])
}

/// Returns nodes whose pattern "p" has the episodes 1 to 3, and has lost its embedding.
fn nodes() -> [Node; 2] {
    [true, false].map(|is_erased| {
        let node = Node::new(true);
        let offline = Node::new(true);
        node.report([rain("p", 0..1)]);
        offline.pull(&node);
        offline.report([rain("p", 0..4)]);

        if is_erased {
            node.space.erase(["p"], Duration::ZERO).unwrap();
        } else {
            node.store
                .maintenance()
                .retract_episodes("s", ["0"])
                .unwrap();
        }
        assert_eq!(node.beliefs(), NONE);

        node.pull(&offline);
        assert_eq!(node.space.get("p").unwrap().unwrap().embedding, None);
        assert_eq!(node.beliefs(), [3]);
        node
    })
}

#[test]
fn a_retracted_episode_returns_under_no_other_id_until_it_is_cited_again() {
    for node in nodes() {
        node.space.retract("p", ["1"]).unwrap();
        // A report of all remaining episodes would give the pattern an embedding again.
        node.report([rain("q", 1..3)]);
        assert_eq!(node.space.get("q").unwrap().unwrap().episodes.len(), 1);

        let offline = Node::new(true);
        offline.report([rain("r", 1..4)]);
        node.pull(&offline);
        assert_eq!(node.beliefs(), [2, 2]);

        node.space.cite("p", ["1"]).unwrap();
        assert_eq!(node.beliefs(), [3, 3]);

        node.space.retract("p", ["2"]).unwrap();
        assert_eq!(node.report([wind(&["2"])]), 0);
    }
}

#[test]
fn a_removed_pattern_returns_under_no_other_id_until_it_is_restored() {
    for node in nodes() {
        node.space.remove("p").unwrap();
        assert_eq!(node.report([rain("q", 1..4)]), 0);

        let offline = Node::new(true);
        offline.report([rain("r", 1..4)]);
        node.pull(&offline);
        node.report([]);
        assert_eq!(node.beliefs(), NONE);

        assert_eq!(node.suppressed(), [[3, 0]]);
        assert!(node.space.trash().restore("p").unwrap());
        assert_eq!(node.beliefs(), [3, 3]);
    }
}

#[test]
fn a_pattern_that_already_cites_a_removed_episode_keeps_it() {
    for node in nodes() {
        node.report([wind(&["1", "2"])]);
        node.space.retract("p", ["1"]).unwrap();
        node.space.remove("p").unwrap();

        node.report([wind(&["1", "2", "9"])]);
        assert_eq!(node.beliefs(), [3]);
    }
}

#[test]
fn an_undone_retraction_takes_nothing_from_other_topics_later() {
    for node in nodes() {
        node.space.retract("p", ["1"]).unwrap();
        node.space.observe(rain("p", 1..2)).unwrap();
        node.report([wind(&["1"])]);

        node.space.retract("p", ["1"]).unwrap();
        assert_eq!(node.beliefs(), [2, 1]);
    }
}

#[test]
fn erasing_the_removed_pattern_does_not_reveal_its_copy() {
    for node in nodes() {
        node.space.remove("p").unwrap();
        let offline = Node::new(true);
        offline.report([rain("r", 1..4)]);
        node.pull(&offline);

        node.space.erase(["p"], Duration::ZERO).unwrap();
        assert_eq!(node.beliefs(), NONE);
    }
}

#[test]
fn a_pattern_with_a_hidden_episode_outlasts_the_erasure_of_another_topic() {
    for node in nodes() {
        let snow = Observation::new("snow")
            .episodes(["9"])
            .embedding("snow", &[-1.0, -1.0]);
        node.report([snow, wind(&["9"])]);
        node.space.remove("p").unwrap();

        let offline = Node::new(true);
        offline.report([wind(&["1", "9"])]);
        node.pull(&offline);
        assert_eq!(node.beliefs(), [1, 1]);

        node.space.erase(["snow"], Duration::ZERO).unwrap();
        assert_eq!(node.beliefs(), [1]);

        node.space.erase(["p"], Duration::ZERO).unwrap();
        assert_eq!(node.beliefs(), [1]);
    }
}
