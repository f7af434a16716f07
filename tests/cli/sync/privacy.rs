//! Tests that a store opens no port by itself until it is really shared.

use std::fs;
use std::path::Path;

use consilience::{Config, Membership, Store};

use crate::{Served, json, ok, run};

const NOWHERE: &str = "/ip4/127.0.0.1/tcp/1";

/// Connects the store as an assistant does.
fn assistant(store: &Path) -> Store {
    let store = Store::options().shared().open(store).unwrap();
    let config = Config {
        listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
        ..Config::default()
    };
    store.cluster().connect_when_needed(config).unwrap();
    store
}

fn listens(store: &Store) -> bool {
    !store.cluster().addresses().unwrap_or_default().is_empty()
}

#[test]
fn a_store_listens_only_once_it_has_been_shared() {
    let directory = tempfile::tempdir().unwrap();
    let other = directory.path().join("other");
    let served = Served::start(&other, &[]);
    let dead = ok(&other, &["invite", "--address", NOWHERE]);
    let ticket = ok(&other, &["invite"]);
    let key = other.join("cluster.key");
    let key = key.to_str().unwrap();

    let failing: [&[&str]; 5] = [
        &["sync", "not an address"],
        &["sync", NOWHERE],
        &["join", "--yes", dead.trim()],
        &["invite", "--address", "/nowhere"],
        &["serve", "--listen", "/ip4/192.0.2.1/tcp/4747"],
    ];
    let sharing: [&[&str]; 4] = [
        &["invite"],
        &["join", "--yes", ticket.trim()],
        &["join", "--yes", key],
        &["sync", served.address(), "--cluster-key", key],
    ];
    for (index, share) in sharing.into_iter().enumerate() {
        let store = directory.path().join(index.to_string());
        ok(&store, &["cite", "tea", "chat"]);
        for command in failing.iter().filter(|_| index == 0).chain([&failing[0]]) {
            assert!(!run(&store, command).status.success(), "{command:?}");
            assert_eq!(Membership::of(&store), Membership::Private, "{command:?}");
            assert!(!listens(&assistant(&store)), "{command:?}");
        }
        ok(&store, share);
        assert!(listens(&assistant(&store)), "{share:?}");
    }
}

#[test]
fn a_failed_join_closes_the_port_of_a_running_assistant() {
    let directory = tempfile::tempdir().unwrap();
    let [path, other] = ["store", "other"].map(|name| directory.path().join(name));
    ok(&other, &["cite", "tea", "chat"]);
    let dead = ok(&other, &["invite", "--address", NOWHERE]);

    let store = assistant(&path);
    assert!(!run(&path, &["join", "--yes", dead.trim()]).status.success());
    assert!(!listens(&store));
    let id = store.cluster().peer_id().unwrap();
    ok(&path, &["invite"]);
    assert!(listens(&store));
    assert_eq!(store.cluster().peer_id().unwrap(), id);
}

#[test]
fn a_failed_command_neither_hides_a_folder_nor_connects_its_store() {
    for fails_first in [false, true] {
        let [store, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (store, folder) = (store.path(), folder.path().to_str().unwrap());
        ok(store, &["cite", "tea", "chat"]);
        for is_failing in [fails_first, !fails_first] {
            let command = if is_failing {
                ["sync", NOWHERE]
            } else {
                ["exchange", folder]
            };
            assert_eq!(run(store, &command).status.success(), !is_failing);
        }
        assert_eq!(Membership::of(store), Membership::RemotesOnly);
    }
}

#[test]
fn a_store_whose_peers_an_earlier_version_has_saved_still_connects() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path();
    assert!(!run(store, &["sync", NOWHERE]).status.success());

    // An earlier version writes only the keys that it knows.
    let path = store.join("peers.json");
    let mut saved = json(&fs::read_to_string(&path).unwrap());
    saved.as_object_mut().unwrap().remove("is_private").unwrap();
    fs::write(&path, saved.to_string()).unwrap();
    assert!(listens(&assistant(store)));
}
