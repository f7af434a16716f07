//! A rolling upgrade and downgrade of a cluster with more spaces than an earlier hello can list.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use consilience::{Observation, Store};

use super::{Done, Node, both_versions, connect};
use crate::json;
use crate::sync::cluster::contains;

const LIVE: usize = 1_000;
const ERASED: usize = 200;
const SECRET: &str = "code-4711";

fn attach(node: &Node) -> Store {
    Store::options().attached().open(&node.store).unwrap()
}

/// Creates tenants with a feed, and thus with a tombstone space.
fn create(store: &Store, prefix: &str, numbers: std::ops::Range<usize>, text: &str) {
    for number in numbers {
        let space = store.space(format!("{prefix}-{number}")).unwrap();
        let feed = space.feed("engine").unwrap().by_meaning().unwrap();
        let run = ["kept", "removed"].map(|id| Observation::new(id).episodes([id]).text(text));
        assert_eq!(feed.report(run).unwrap().changed, 2);
    }
}

fn erase(store: &Store, number: usize) {
    let space = format!("erased-{number}");
    store
        .maintenance()
        .erase_space(space, Duration::ZERO)
        .unwrap();
}

/// Cites episodes in one tenant after another, until `is_done` is set. Returns their number.
fn write_steadily(store: &Store, round: usize, is_done: &AtomicBool) -> usize {
    let mut count = 0;
    while !is_done.load(Ordering::Relaxed) {
        let space = store.space(format!("live-{}", count * 37 % LIVE)).unwrap();
        space.cite("kept", [format!("{round}-{count}")]).unwrap();
        count += 1;
        thread::sleep(Duration::from_millis(200));
    }
    count
}

/// The name, the number of patterns and the root of each tenant.
fn tenants(node: &Node) -> Vec<String> {
    let status = json(&node.ok("--json status"));
    let spaces = status["spaces"].as_array().unwrap().iter();
    let describe = |space: &serde_json::Value| {
        format!("{} {} {}", space["space"], space["patterns"], space["root"])
    };
    let mut rows: Vec<_> = spaces.map(describe).collect();
    rows.retain(|row| row.starts_with("\"live-") || row.starts_with("\"erased-"));
    rows
}

#[test]
#[ignore = "needs an earlier version"]
fn a_rolling_upgrade_and_downgrade_with_many_erased_tenants_loses_and_revives_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let versions = ["a", "b", "c"].map(|name| both_versions(&folder.path().join(name)));
    let [mut a, mut b, mut c] = versions.each_ref().map(|[_, earlier]| earlier);
    let wait = |node: &Node| node.ok("wait --timeout 600");

    let store = Store::open(&a.store).unwrap();
    create(&store, "erased", 0..ERASED, SECRET);
    drop(store);
    let [first, second] = connect(a, b);
    let ticket = a.ok(&format!("invite --address {}", first.address()));
    let third = c.serve();
    c.ok(&format!("join {} --yes", ticket.trim()));
    wait(a);

    // The third node misses most erasures, and is the first to be upgraded.
    third.kill();
    let store = attach(a);
    for number in 6..ERASED {
        erase(&store, number);
    }
    create(&store, "live", 0..LIVE, "likes tea");
    drop(store);
    wait(a);

    let mut servers = [Some(first), Some(second), None];
    let mut citations = 0;
    let steps = [(2, 0), (1, 0), (0, 0), (0, 1), (1, 1), (2, 1)];
    for (round, (index, version)) in steps.into_iter().enumerate() {
        println!("node {index} gets version {version}");
        *[&mut a, &mut b, &mut c][index] = &versions[index][version];
        let nodes = [a, b, c];
        let store = attach(nodes[(index + 1) % 3]);
        let is_done = AtomicBool::new(false);
        citations += thread::scope(|scope| {
            let done = Done(&is_done);
            let writer = scope.spawn(|| write_steadily(&store, round, &is_done));
            drop(servers[index].take());
            let space = store.space(format!("live-{round}")).unwrap();
            assert!(space.remove("removed").unwrap());
            erase(&store, round);

            servers[index] = Some(nodes[index].serve());
            wait(nodes[index]);
            drop(done);
            writer.join().unwrap()
        });

        // One successful wait is enough, whichever version the node has.
        wait(nodes[(index + 1) % 3]);
        let expected = tenants(a);
        assert_eq!(expected.len(), LIVE + ERASED);
        assert!(tenants(b) == expected && tenants(c) == expected);
    }

    for node in [a, b, c] {
        let store = attach(node);
        let mut episodes = 0;
        for number in 0..LIVE {
            let space = store.space(format!("live-{number}")).unwrap();
            episodes += space.get("kept").unwrap().unwrap().episodes.len();
            assert_eq!(
                space.len().unwrap(),
                if number < steps.len() { 1 } else { 2 }
            );
        }
        assert_eq!(episodes, LIVE + citations);
        crate::until("the erased text is gone", || !contains(&node.store, SECRET));
    }
}
