//! Deleted episodes and removed beliefs, beside a version that counts no deleted reports.

use std::ops::Range;

use consilience::{Observation, Space, Store};

use super::{Node, both_versions, connect};
use crate::{json, until};

fn ids(episodes: Range<usize>) -> impl Iterator<Item = String> {
    episodes.map(|number| format!("e{number:04}"))
}

fn report(space: &Space, episodes: Range<usize>) {
    let feed = space.feed("engine").unwrap().by_meaning().unwrap();
    let rain = Observation::new("rain").episodes(ids(episodes));
    assert_eq!(
        feed.report([rain.embedding("rain", &[1.0, 0.0])])
            .unwrap()
            .refused,
        []
    );
}

fn delete(store: &Store, episodes: Range<usize>) {
    assert!(
        store
            .maintenance()
            .retract_episodes("default", ids(episodes))
            .unwrap()
    );
}

/// The episodes of all beliefs that a node's version lists.
fn listed(node: &Node) -> Vec<String> {
    let rows = node.ok("--space default --json beliefs");
    let episodes = |row| serde_json::from_value::<Vec<String>>(json(row)["episodes"].clone());
    rows.lines()
        .flat_map(|row| episodes(row).unwrap())
        .collect()
}

fn wait(nodes: [&Node; 2]) {
    for node in nodes {
        until("the node is in sync", || node.run("wait").status.success());
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn neither_version_shows_a_deleted_episode_of_a_large_belief() {
    let folder = tempfile::tempdir().unwrap();
    let [current, _] = both_versions(&folder.path().join("a"));
    let [_, earlier] = both_versions(&folder.path().join("b"));
    let nodes = [&current, &earlier];
    report(
        &Store::open(&current.store)
            .unwrap()
            .space("default")
            .unwrap(),
        0..1000,
    );
    let _served = connect(&current, &earlier);
    wait(nodes);

    for (round, node) in nodes.repeat(2).into_iter().enumerate() {
        let store = Store::options().attached().open(&node.store).unwrap();
        delete(&store, 10 * round..10 * round + 10);
        wait(nodes);
        for node in nodes {
            assert_eq!(listed(node), ids(10 * round + 10..1000).collect::<Vec<_>>());
        }
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn an_earlier_version_uses_the_indexes_that_a_deletion_has_edited() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = both_versions(&folder.path().join("store"));
    current.load_many("filler");
    report(
        &Store::open(&current.store)
            .unwrap()
            .space("default")
            .unwrap(),
        0..400,
    );
    // This saves a search index in which the belief is large.
    assert_eq!(earlier.patterns("--space default citing e0000"), ["rain"]);

    for end in [10, 390] {
        delete(&Store::open(&current.store).unwrap(), 0..end);
        for node in [&earlier, &current] {
            assert!(
                !node
                    .run(&format!("--space default citing e{:04}", end - 1))
                    .status
                    .success()
            );
            assert_eq!(
                node.patterns(&format!("--space default citing e{end:04}")),
                ["rain"]
            );
            node.ok("verify");
        }
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn a_belief_that_only_an_earlier_version_serves_is_hidden_and_not_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let [current, _] = both_versions(&folder.path().join("a"));
    let [_, earlier] = both_versions(&folder.path().join("b"));
    {
        // Five reports miss a second removal, and are deleted only after four new ones are stored.
        let stores = [Store::open(&current.store), Store::in_memory()].map(Result::unwrap);
        let [here, there] = stores
            .each_ref()
            .map(|store| store.space("default").unwrap());
        let send = |from: &Store, to: &Store| {
            let mut dump = Vec::new();
            from.dump(&mut dump).unwrap();
            to.load(&mut dump.as_slice(), None).unwrap();
        };
        report(&here, 0..1);
        here.remove("rain").unwrap();
        report(&here, 1..3);
        send(&stores[0], &stores[1]);
        here.remove("rain").unwrap();
        report(&there, 10..15);
        report(&here, 20..24);
        send(&stores[1], &stores[0]);
        delete(&stores[0], 10..15);
        report(&here, 0..0);
    }

    let _served = connect(&current, &earlier);
    wait([&current, &earlier]);
    assert_eq!(listed(&earlier), ids(20..24).collect::<Vec<_>>());
    assert_eq!(listed(&current), [] as [String; 0]);
}
