//! Removals that last: over a backlog, forever, after an erasure, and across a drop.

use std::ops::Range;
use std::sync::mpsc::channel;
use std::time::{Duration, SystemTime};

use consilience::{CachedFeed, ErrorKind, Monitor, Observation, SpaceName, Store};

use super::{NONE, Node, rain};
use crate::support::pull;

fn last_year(id: &str, episodes: Range<usize>) -> Observation {
    rain(id, episodes).at(SystemTime::now() - Duration::from_hours(8760))
}

/// Runs a test with both kinds of feed, on a node with a belief `p` of three episodes. The second
/// argument is the id of later reports.
fn with_both_feeds(test: fn(&Node, &str)) {
    for (is_by_meaning, id) in [(true, "q"), (false, "p")] {
        let node = Node::new(is_by_meaning);
        node.report([last_year("p", 0..3)]);
        test(&node, id);
    }
}

/// Stores a report whatever the tombstones say, and records its evidence without `in-time-`.
fn return_unchecked(node: &Node, report: Observation, episodes: Range<usize>) {
    if node.tombstones.get("p").unwrap().is_some() {
        node.tombstones
            .cite("p", episodes.map(|episode| format!("\0held-{episode}")))
            .unwrap();
    }
    let other = Node::new(false);
    other.report([report]);
    pull(&node.space, &other.space);
}

#[test]
fn a_backlog_is_old_evidence() {
    with_both_feeds(|node, id| {
        node.space.remove("p").unwrap();
        for end in (4..=40).step_by(3) {
            node.report([last_year(id, 0..end)]);
            assert_eq!(node.beliefs(), NONE);
        }
        assert_eq!(node.suppressed(), [[40, 0]]);

        node.report([rain(id, 0..80).at(SystemTime::now())]);
        assert_eq!(node.beliefs(), NONE);
        node.report([rain(id, 0..81).at(SystemTime::now())]);
        assert_eq!(node.beliefs(), [41]);
    });
}

#[test]
fn a_belief_returns_without_the_old_episodes_of_the_same_report() {
    for old in [rain("r", 0..3), last_year("r", 0..4)] {
        let node = Node::new(true);
        node.report([rain("p", 0..3)]);
        node.space.remove("p").unwrap();
        node.report([
            rain("q", 10..15).vector(&[1.0, 0.7]),
            old.vector(&[1.0, 0.69]),
        ]);
        assert_eq!(node.beliefs(), [5]);
    }
}

#[test]
fn a_removal_that_is_dated_far_ahead_can_be_restored() {
    with_both_feeds(|node, id| {
        node.space.remove("p").unwrap();
        node.tombstones
            .cite("p", [format!("\0time-{}", u64::MAX)])
            .unwrap();
        node.report([rain(id, 3..10).at(SystemTime::now())]);
        assert_eq!(node.beliefs(), NONE);

        assert!(node.space.trash().restore("p").unwrap());
        node.report([last_year(id, 10..12)]);
        assert_eq!(node.beliefs(), [12]);

        // The wrong time does not outlast the next removal.
        node.space.remove("p").unwrap();
        node.report([rain(id, 100..113).at(SystemTime::now())]);
        assert_eq!(node.beliefs(), [13]);
    });
}

#[test]
fn a_tombstone_without_a_time_counts_a_backlog_as_new() {
    with_both_feeds(|node, id| {
        node.space.remove("p").unwrap();
        let mut markers = node.tombstones.get("p").unwrap().unwrap().episodes;
        markers.retain(|marker| marker.as_str().starts_with("\0time-"));
        assert!(node.tombstones.retract("p", &markers).unwrap());
        node.report([last_year(id, 3..7)]);
        assert_eq!(node.beliefs(), [4]);
    });
}

#[test]
fn only_a_restore_ends_a_removal_forever() {
    with_both_feeds(|node, id| {
        let trash = node.space.trash();
        assert_eq!(trash.remove_forever(["p", "unknown"]), Ok(1));
        assert!(trash.suppressed().unwrap()[0].is_forever);
        node.report([rain(id, 0..100), rain("other-id", 200..300)]);
        assert!(node.space.is_empty().unwrap());

        assert!(trash.restore("p").unwrap());
        node.report([rain(id, 0..5)]);
        assert_eq!(node.beliefs(), [5]);

        node.space.remove("p").unwrap();
        node.report([rain(id, 0..11)]);
        assert_eq!(node.beliefs(), [6]);
    });
}

#[test]
fn feeds_never_store_erased_episodes_again() {
    with_both_feeds(|node, id| {
        let sun = rain("sun", 0..1).vector(&[-1.0, 0.0]);
        node.report([rain("p", 0..3).episodes(["secret-episode"]), sun]);
        node.space.erase(["p"], Duration::ZERO).unwrap();
        let other = Node::new(id == "q");
        for (to, from) in [
            (&other.space, &node.space),
            (&other.tombstones, &node.tombstones),
        ] {
            let mut dump = Vec::new();
            from.dump(&mut dump).unwrap();
            assert!(!String::from_utf8_lossy(&dump).contains("secret-episode"));
            other.store.load(&mut &dump[..], Some(to.name())).unwrap();
        }

        for node in [node, &other] {
            assert_eq!(node.report([rain(id, 0..3)]), 0);
            assert_eq!(node.beliefs(), [1], "another belief keeps a common episode");
            node.report([rain(id, 0..5)]);
            assert_eq!(node.beliefs(), [2, 1]);
        }
    });
}

#[test]
fn an_overruled_return_is_hidden_but_not_undone() {
    for (is_by_meaning, id) in [(true, "q"), (false, "p")] {
        for removal in ["backlog", "forever", "erasure"] {
            let node = Node::new(is_by_meaning);
            node.report([last_year("p", 0..3)]);
            let report = match removal {
                "backlog" => node.space.remove("p").map(|_| last_year(id, 3..9)),
                "forever" => node
                    .space
                    .trash()
                    .remove_forever(["p"])
                    .map(|_| rain(id, 3..9)),
                _ => node
                    .space
                    .erase(["p"], Duration::ZERO)
                    .map(|_| rain(id, 0..3)),
            };
            return_unchecked(&node, report.unwrap(), 3..9);

            if removal == "erasure" {
                assert_eq!(node.space.get(id), Ok(None));
            }
            let [before, _] = node.versions();
            for _ in 0..2 {
                assert_eq!(node.beliefs(), NONE, "{removal}");
                node.report([last_year("p", 0..3)]);
            }
            assert_eq!(node.versions()[0], before, "{removal}");
        }
    }
}

#[test]
fn evidence_without_a_time_check_brings_back_a_belief_that_is_recent() {
    with_both_feeds(|node, id| {
        node.space.remove("p").unwrap();
        return_unchecked(node, rain(id, 3..9), 3..9);
        assert_eq!(node.beliefs(), [6]);
    });
}

#[test]
fn a_space_that_is_added_again_waits_for_its_tombstones_unless_it_was_forced() {
    let peer = Node::new(true);
    peer.report([rain("p", 0..3)]);
    peer.space.remove("p").unwrap();

    for is_forced in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let open = || Node::in_store(Store::open(&directory).unwrap(), true);
        let node = open();
        node.sync(&peer);
        let writer = node.store.writer().unwrap();
        let (done, result) = channel();
        writer.begin_drop(SpaceName::new("s").unwrap(), drop);
        writer.finish_drop(SpaceName::new("s").unwrap(), move |result| {
            done.send(result).unwrap();
        });
        result.recv().unwrap().unwrap();
        node.store.cluster().add_space("s").unwrap();
        drop((writer, node));

        let node = open();
        let feed = CachedFeed::new(node.feed.clone(), |belief| Some(belief.id.to_string()));
        let run = [rain("p", 0..3), rain("sun", 5..6).vector(&[-1.0, 0.0])];
        assert_eq!(
            feed.report(run.clone(), ()).unwrap_err().kind(),
            ErrorKind::Busy
        );
        assert!(feed.snapshot().beliefs.is_empty());
        let health = || Monitor::new(&node.store, "node", None).unwrap().health();
        assert!(health().unwrap_err().contains("removals"));

        if is_forced {
            node.store.cluster().force_drop_space("s").unwrap();
            node.store.cluster().add_space("s").unwrap();
        } else {
            node.pull(&peer);
        }
        assert!(feed.report(run, ()).is_ok() && health().is_ok());
        assert_eq!(
            feed.snapshot().beliefs.join(" "),
            if is_forced { "p sun" } else { "sun" }
        );
    }
}

#[test]
fn each_episode_is_judged_by_its_own_time() {
    with_both_feeds(|node, id| {
        node.space.remove("p").unwrap();
        let january = (3..9).map(|episode| (episode.to_string(), SystemTime::UNIX_EPOCH));
        let mixed = |end| rain(id, 3..end).episode_times(january.clone());
        node.report([mixed(15)]);
        assert_eq!(node.suppressed(), [[9, 6]]);
        node.report([mixed(19)]);
        assert_eq!(node.beliefs(), [10]);
    });
}

#[test]
fn a_retracted_episode_does_not_rebuild_an_erased_pattern() {
    with_both_feeds(|node, _| {
        node.space.retract("p", ["0"]).unwrap();
        node.space.erase(["p"], Duration::ZERO).unwrap();
        assert_eq!(node.report([rain("q", 0..3)]), 0);
    });
}
