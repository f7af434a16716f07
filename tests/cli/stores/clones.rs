//! Tests for stores that are moved, restored from a backup, or cloned with both clones in use.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::{Served, json, ok, until};

pub fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_folder(&entry.path(), &to);
        } else if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Lets a copy of a store sync.
pub fn release(store: &Path) {
    ok(store, &["join", "--accept-key", "--yes"]);
}

fn observe(store: &Path, confidence: &str) {
    ok(
        store,
        &["observe", "rain", "ep-1", "--confidence", confidence],
    );
}

fn confidence(store: &Path) -> Value {
    json(&ok(store, &["get", "rain", "--json"]))["confidence"].clone()
}

fn replica(store: &Path) -> Value {
    json(&ok(store, &["status", "--json"]))["replica"].clone()
}

/// The peers that a served store is connected to.
fn peers(store: &Path) -> Vec<Value> {
    let peers: Vec<Value> = ok(store, &["peers", "--json"]).lines().map(json).collect();
    let is_connected =
        |peer: &Value| ["in sync", "behind"].contains(&peer["state"].as_str().unwrap());
    peers.into_iter().filter(is_connected).collect()
}

/// Creates a store with one opinion, and a clone of it. Both have a peer id if `was_served` is set.
fn clones(folder: &Path, was_served: bool) -> [PathBuf; 2] {
    let stores = ["a", "b"].map(|name| folder.join(name));
    observe(&stores[0], "0.5");
    if was_served {
        drop(Served::start(&stores[0], &[]));
    }
    copy_folder(&stores[0], &stores[1]);
    stores
}

/// Asserts that the clones have become distinct nodes, and that the writes of both are kept.
fn assert_both_count([a, b]: &[PathBuf; 2]) {
    until("the clones have different replica ids", || {
        replica(a) != replica(b)
    });
    until("the nodes are connected", || {
        !peers(a).is_empty() && !peers(b).is_empty()
    });
    observe(a, "0.2");
    observe(b, "0.8");
    until("both opinions count", || {
        confidence(a) == 0.5 && confidence(b) == 0.5
    });
}

#[test]
fn a_moved_store_replaces_its_own_opinion() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = clones(folder.path(), true);
    let old = replica(&a);
    let peer = fs::read(a.join("network.key")).unwrap();
    fs::remove_dir_all(&a).unwrap();
    observe(&b, "0.1");
    assert_eq!(confidence(&b), 0.1);
    assert_eq!(
        (replica(&b), fs::read(b.join("network.key")).unwrap()),
        (old, peer)
    );
}

#[test]
#[ignore = "slow"]
fn a_restored_store_replaces_the_opinion_it_wrote_after_the_backup() {
    let folder = tempfile::tempdir().unwrap();
    let [store, backup] = clones(folder.path(), true);
    let other = Served::start(&folder.path().join("other"), &[]);
    observe(&store, "0.9");
    let synced = ok(
        &folder.path().join("other"),
        &["invite", "--address", other.address()],
    );
    ok(&store, &["join", synced.trim()]);
    ok(&store, &["sync", other.address()]);
    ok(&backup, &["join", synced.trim()]);
    ok(&backup, &["sync", other.address()]);
    assert_eq!(confidence(&backup), 0.9);
    observe(&backup, "0.1");
    assert_eq!(confidence(&backup), 0.1);
}

#[test]
#[ignore = "slow"]
fn two_served_clones_become_two_nodes() {
    for was_served in [true, false] {
        let folder = tempfile::tempdir().unwrap();
        let stores = clones(folder.path(), was_served);
        let key = folder.path().join("cluster.key");
        let key = ["--cluster-key", key.to_str().unwrap()];
        let a = Served::start(&stores[0], &key);
        let _b = Served::start(&stores[1], &[&key[..], &["--peer", a.address()]].concat());
        assert_both_count(&stores);
    }
}

#[test]
#[ignore = "slow"]
fn two_clones_detect_each_other_through_a_third_node() {
    let folder = tempfile::tempdir().unwrap();
    let stores = clones(folder.path(), true);
    let third = folder.path().join("third");
    let key = folder.path().join("cluster.key");
    let key = ["--cluster-key", key.to_str().unwrap()];
    let third = Served::start(&third, &key);
    let args = [&key[..], &["--peer", third.address()]].concat();
    let _served = [0, 1].map(|number: usize| Served::start(&stores[number], &args));
    assert_both_count(&stores);
}

#[test]
fn independent_opinions_of_two_clones_both_count_after_they_sync() {
    let folder = tempfile::tempdir().unwrap();
    let stores = clones(folder.path(), true);
    observe(&stores[0], "0.2");
    observe(&stores[1], "0.8");
    let a = Served::start(&stores[0], &[]);
    let _b = Served::start(&stores[1], &["--peer", a.address()]);
    until("both opinions count", || {
        stores.iter().all(|store| confidence(store) == 0.5)
    });
}

#[test]
fn a_separated_clone_immediately_becomes_a_distinct_node() {
    let folder = tempfile::tempdir().unwrap();
    let stores = clones(folder.path(), true);
    let a = Served::start(&stores[0], &[]);
    let new = json(&ok(&stores[1], &["separate", "--json"]))["peer_id"].clone();
    assert_ne!(new, a.ready["peer_id"]);
    let b = Served::start(&stores[1], &["--peer", a.address()]);
    assert_eq!(b.ready["peer_id"], new);
    assert_both_count(&stores);
}

#[test]
fn separate_points_to_leave() {
    let folder = tempfile::tempdir().unwrap();
    let [_, copy] = clones(folder.path(), false);
    let said = String::from_utf8(crate::run(&copy, &["separate"]).stderr).unwrap();
    assert!(said.contains(" leave`"), "{said}");
}

/// The actors that a store tracks, read from the last line of its dump.
fn actor_count(store: &Path) -> usize {
    let dump = ok(store, &["dump"]);
    json(dump.lines().last().unwrap())["versions"]
        .as_object()
        .unwrap()
        .len()
}

#[test]
fn commands_reuse_an_actor_only_when_it_is_safe() {
    let folder = tempfile::tempdir().unwrap();
    let [store, copy] = ["store", "copy"].map(|name| folder.path().join(name));
    let cite = |store: &Path, count: u32| {
        for number in 0..count {
            ok(store, &["cite", "p", &number.to_string()]);
        }
    };
    cite(&store, 5);
    assert_eq!(actor_count(&store), 1);
    copy_folder(&store, &copy);
    ok(&copy, &["cite", "p", "from the copy"]);
    assert_eq!(
        actor_count(&copy),
        2,
        "two stores must never write as the same actor"
    );
    let served = Served::start(&store, &[]);
    ok(&store, &["cite", "p", "served"]);
    served.kill();
    assert_eq!(actor_count(&store), 1);
    ok(&store, &["cite", "p", "after a kill"]);
    assert_eq!(
        actor_count(&store),
        2,
        "the killed process may have written more events than the log retains"
    );
    ok(&store, &["cite", "p", "after that"]);
    assert_eq!(actor_count(&store), 2);
}

#[test]
fn a_dump_has_the_hashes_of_replaced_events() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    for confidence in ["0.1", "0.2", "0.3"] {
        observe(&store, confidence);
    }
    let dump = ok(&store, &["dump"]);
    let hashes: Vec<Value> = dump
        .lines()
        .map(|line| json(line)["hashes"].clone())
        .collect();
    let hashes = hashes.iter().find_map(Value::as_str).unwrap();
    assert_eq!(hashes.len(), 3 * 8, "expected one hash per event");
    assert!(!hashes.contains("00000000"), "{hashes}");
}
