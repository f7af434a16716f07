//! Nodes that return with an empty disk, with and without a replica name.

mod histories;

use std::fs;
use std::path::Path;
use std::process::Stdio;

use consilience::exchange::Exchanger;
use consilience::{Observation, Store};

use crate::{Served, consilience, fails, json, ok, run, until};

fn serve(store: &Path, listen: &str, peers: &[&Served]) -> Served {
    let mut command = consilience(store);
    command.args(["serve", "--no-mdns", "--listen", listen]);
    command.arg("--name").arg(store.file_stem().unwrap());
    command
        .arg("--cluster-key")
        .arg(store.with_file_name("key"));
    for peer in peers {
        command.args(["--peer", peer.address()]);
    }
    Served::run(&mut command, Stdio::null())
}

fn highest_confidence(store: &Store, pattern: &str) -> String {
    let pattern = store.space("default").unwrap().get(pattern).unwrap();
    pattern.unwrap().confidence.unwrap().max.to_string()
}

fn observe(store: &Store, confidence: f64) {
    let observation = Observation::new("p").confidence(confidence);
    store
        .space("default")
        .unwrap()
        .observe(observation)
        .unwrap();
}

#[test]
fn a_node_with_the_same_name_and_address_replaces_its_predecessor() {
    const ANY_PORT: &str = "/ip4/127.0.0.1/tcp/0";
    let folder = tempfile::tempdir().unwrap();
    let [a, old, new] = ["a", "b.old", "b.new"].map(|name| folder.path().join(name));
    let peers = |store: &Path| ok(store, &["peers", "--json"]).lines().count();
    ok(&a, &["observe", "p", "e", "--confidence", "0.1"]);
    for pattern in ["p", "only-b", "secret"] {
        ok(&old, &["observe", pattern, "e", "--confidence", "0.9"]);
    }
    let first = serve(&a, ANY_PORT, &[]);
    let second = serve(&old, ANY_PORT, &[&first]);
    ok(&old, &["wait"]);
    until("the replica id is known", || {
        let store = Store::options().attached().open(&a).unwrap();
        store.cluster().replicas().unwrap().len() == 2
    });
    let refusal = fails(&a, 1, &["forget", "--opinions", "--yes", "b"]);
    assert!(refusal.contains("in use by b"), "{refusal}");

    let address = second.address().split("/p2p").next().unwrap().to_owned();
    second.kill();
    let _successor = serve(&new, &address, &[&first]);
    ok(&new, &["wait"]);
    until("both forget it", || peers(&a) == 1 && peers(&new) == 1);

    let erased = run(&a, &["erase", "secret"]);
    let messages = String::from_utf8_lossy(&erased.stderr);
    assert!(erased.status.success(), "{messages}");
    assert!(
        messages.contains("may still contain the data: b"),
        "{messages}"
    );

    // Neither of these names and confirms what it would remove.
    let store = Store::options().attached().open(&a).unwrap();
    for arguments in [
        ["forget", "--opinions", "b"],
        ["forget", "--opinions", "--yes"],
    ] {
        let preview = fails(&a, 2, &arguments);
        assert!(preview.contains("(b, replaced), patterns: 2"), "{preview}");
        assert_eq!(highest_confidence(&store, "p"), "0.9");
    }
    ok(&a, &["forget", "--opinions", "--yes", "b"]);
    assert_eq!(highest_confidence(&store, "p"), "0.1");
    assert_eq!(highest_confidence(&store, "only-b"), "0.9");

    // The guess was wrong, and the node had only moved.
    let _returned = serve(&old, ANY_PORT, &[&first]);
    until("it is listed again", || peers(&a) == 2);
}

#[test]
fn an_existing_store_takes_a_replica_name_and_a_copy_takes_another() {
    let folder = tempfile::tempdir().unwrap();
    let [path, copy] = ["a", "copy"].map(|name| folder.path().join(name));
    let open = |path: &Path, name| Store::options().replica(name).open(path).unwrap();
    observe(&Store::open(&path).unwrap(), 0.9);

    let store = open(&path, "a");
    assert_eq!(highest_confidence(&store, "p"), "0.9");
    observe(&store, 0.5);
    assert_eq!(highest_confidence(&store, "p"), "0.5");
    let replica = store.status().unwrap().replica;
    store.close();
    assert_eq!(json(&ok(&path, &["status", "--json"]))["replica"], *replica);

    histories::copy(&path, &copy);
    let store = open(&copy, "b");
    observe(&store, 0.1);
    assert_eq!(highest_confidence(&store, "p"), "0.5");
    assert!(Store::options().replica("").open(&path).is_err());
}

#[test]
fn an_engine_does_not_hide_a_manual_confidence_of_its_predecessor() {
    let folder = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|disk| {
        Store::options()
            .replica("a")
            .open(folder.path().join(disk))
            .unwrap()
    });
    observe(&old, 0.1);
    let mut dump = Vec::new();
    old.space("default").unwrap().dump(&mut dump).unwrap();
    new.load(&mut &dump[..], None).unwrap();

    let feed = new.space("default").unwrap().feed("engine").unwrap();
    let found = Observation::new("p").episodes(["e"]).confidence(0.9);
    assert_eq!(feed.report([found]).unwrap().changed, 1);
    assert_eq!(highest_confidence(&new, "p"), "0.1");
}

#[test]
fn a_folder_separates_a_running_namesake_but_not_a_predecessor() {
    let folder = tempfile::tempdir().unwrap();
    let [shared, key] = ["shared", "key"].map(|name| folder.path().join(name));
    fs::create_dir(&shared).unwrap();
    fs::write(&key, "ab".repeat(32)).unwrap();
    let open = |disk: u8| {
        let path = folder.path().join(disk.to_string());
        Store::options().replica("a").open(path).unwrap()
    };
    let exchange = |store: &Store| {
        let mut exchanger = Exchanger::new(store, &shared, Some(&key), None).unwrap();
        exchanger.run().unwrap();
        store.status().unwrap().replica
    };

    let mut store = open(0);
    observe(&store, 0.9);
    let named = exchange(&store);
    for disk in 1..6 {
        store = open(disk);
        observe(&store, 0.5);
        assert_eq!([exchange(&store), exchange(&store)], [&*named; 2]);
    }
    assert_eq!(highest_confidence(&store, "p"), "0.5");

    let namesake = open(6);
    for confidence in [0.1, 0.2, 0.3] {
        observe(&namesake, confidence);
        exchange(&namesake);
        observe(&store, confidence);
        assert_eq!(exchange(&store), named);
    }
    assert_ne!(exchange(&namesake), named);
}
