//! The earlier version replicates the deletions of this one without knowing them, so this one
//! retracts for both.
//!
//! Only the library deletes episodes, so the earlier command cannot play the other role.

use std::ops::Range;

use consilience::{Observation, Store};

use super::{Node, assert_in_sync, connect, one_of_each};
use crate::{json, until};

fn ids(episodes: Range<usize>) -> impl Iterator<Item = String> {
    episodes.map(|number| format!("e{number:04}"))
}

/// Has the server of `current` delete episodes.
fn delete(current: &Node, episodes: impl Iterator<Item = String>) {
    let store = Store::options().attached().open(&current.store).unwrap();
    let maintenance = store.maintenance();
    assert!(maintenance.retract_episodes("default", episodes).unwrap());
}

/// The episodes of all beliefs that a node's version lists.
fn listed(node: &Node) -> Vec<String> {
    let rows = node.ok("--space default --json beliefs");
    let episodes = |row| serde_json::from_value::<Vec<String>>(json(row)["episodes"].clone());
    rows.lines()
        .flat_map(|row| episodes(row).unwrap())
        .collect()
}

#[test]
#[ignore = "needs an earlier version"]
fn this_version_retracts_the_deleted_episodes_that_either_version_cites_again() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = &one_of_each(folder.path());
    earlier.ok("cite habit kept a0 a1 a2 a3");
    let _served = connect(current, earlier);
    assert_in_sync(current, earlier);

    // Together, the deletions fill several sentinels.
    let mut left = vec!["a0", "a1", "a2", "a3", "kept"];
    for round in 0..4 {
        let unknown = (0..10_000).map(|number| format!("b{round}-{number}"));
        delete(current, unknown.chain([left.remove(0).to_owned()]));
        current.wait();
        earlier.wait();

        for node in [current, earlier] {
            node.ok(&format!("cite habit a0 a{round} b0-0 b{round}-9999"));
            let episodes = |node: &Node| json(&node.ok("--json get habit"))["episodes"].clone();
            until("the retraction arrives", || {
                assert_eq!(episodes(current), serde_json::json!(left));
                episodes(earlier) == serde_json::json!(left)
            });
        }
    }
    assert_in_sync(current, earlier);
}

#[test]
#[ignore = "needs an earlier version"]
fn neither_version_shows_a_deleted_episode_of_a_large_belief() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = &one_of_each(folder.path());
    {
        let store = Store::open(&current.store).unwrap();
        let space = store.space("default").unwrap();
        let feed = space.feed("engine").unwrap().by_meaning().unwrap();
        let rain = Observation::new("rain").episodes(ids(0..1000));
        let report = feed.report([rain.embedding("rain", &[1.0, 0.0])]);
        assert_eq!(report.unwrap().refused, []);
    }
    let _served = connect(current, earlier);
    assert_in_sync(current, earlier);

    for end in [10, 20, 30, 40] {
        delete(current, ids(end - 10..end));
        for node in [current, earlier] {
            node.wait();
            assert_eq!(listed(node), ids(end..1000).collect::<Vec<_>>());
        }
    }
}
