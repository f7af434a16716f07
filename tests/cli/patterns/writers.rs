//! A stopped store and its dump show who wrote what.

use std::fs;
use std::path::{Path, PathBuf};

use consilience::{Observation, Store};

use crate::{Served, json, ok};

/// The name of each node, with its episode, confidence and text.
const WRITES: [(&str, &str, f64, &str); 3] = [
    (
        "lisbon",
        "chat-0407",
        0.9,
        "Drinks green tea every morning, but never after four in the afternoon",
    ),
    ("berlin", "chat-0433", 0.5, "Prefers <b>black</b> tea"),
    (
        "tokyo",
        "chat-0512",
        0.7,
        "毎朝緑茶を飲みますが、午後四時を過ぎてからは決して飲まないようにしています",
    ),
];

/// Returns three stores that have written the pattern `tea` apart, and synced through a folder.
pub fn three_writers(folder: &Path) -> [PathBuf; 3] {
    let mut second = 0;
    let stores = WRITES.map(|(name, episode, confidence, text)| {
        let store = folder.join(name);
        Served::start(&store, &["--name", name]).kill();
        second += 1;
        let at = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_700_000_000 + second);
        let tea = Observation::new("tea")
            .episodes([episode])
            .confidence(confidence)
            .text(text)
            .at(at);
        Store::open(&store)
            .unwrap()
            .space("default")
            .unwrap()
            .observe(tea)
            .unwrap();
        store
    });

    let shared = folder.join("shared");
    let key = stores[0].join("cluster.key");
    fs::create_dir(&shared).unwrap();
    for node in [0, 1, 2, 0, 1] {
        ok(
            &stores[node],
            &[
                "exchange",
                shared.to_str().unwrap(),
                "--cluster-key",
                key.to_str().unwrap(),
            ],
        );
    }
    stores
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_stopped_store_its_dump_and_a_loaded_copy_name_all_writers() {
    let folder = tempfile::tempdir().unwrap();
    let stores = three_writers(folder.path());
    let dump = ok(&stores[0], &["dump", "--all", "--output", "-"]);
    let file = folder.path().join("dump");
    let copy = folder.path().join("copy");
    fs::write(&file, &dump).unwrap();
    ok(&copy, &["load", file.to_str().unwrap()]);

    // The last line can end with the identity of the store.
    let content = |dump: &str| {
        let content = dump.split(",\"store\":").next().unwrap();
        content.trim_end().trim_end_matches('}').to_owned()
    };
    for source in [&stores[1], &stores[2], &file, &copy] {
        assert_eq!(content(&ok(source, &["dump", "--all"])), content(&dump));
        assert!(!ok(source, &["dump"]).contains("lisbon"));
        let history = ok(source, &["history", "tea", "--all", "--json"]);
        let nodes = json(&ok(source, &["get", "tea", "--json"]))["nodes"].take();
        assert_eq!(json(&ok(source, &["conflicts", "--json"]))["nodes"], nodes);

        for (name, episode, confidence, text) in WRITES {
            let change = history
                .lines()
                .map(json)
                .find(|row| row["node"] == name)
                .unwrap();
            assert!(change["episodes"][0] == episode && change["text"] == text);
            let node = nodes
                .as_array()
                .unwrap()
                .iter()
                .find(|row| row["node"] == name)
                .unwrap();
            assert_eq!(node["confidence"], confidence);
            let conflict = json(&ok(source, &["conflicts", "--json"]));
            let pointer = format!("/texts/{}", node["text_indexes"][0]);
            assert_eq!(conflict.pointer(&pointer).unwrap(), text);
        }
    }
}

#[test]
fn only_a_new_name_is_written() {
    let folder = tempfile::tempdir().unwrap();
    let store = &folder.path().join("store");
    let settings = || {
        let settings = Store::open(store)
            .unwrap()
            .cluster()
            .existing_settings()
            .unwrap();
        settings.map(|space| space.replication().root().unwrap())
    };
    ok(store, &["observe", "tea", "1", "--confidence", "1"]);
    for read in [
        &["history", "tea"][..],
        &["get", "tea"],
        &["dump", "--all"],
        &["status"],
    ] {
        ok(store, read);
    }
    assert_eq!(settings(), None);

    Served::start(store, &["--name", "lisbon"]).kill();
    let named = settings();
    Served::start(store, &["--name", "lisbon"]).kill();
    Served::start(store, &[]).kill();
    assert_eq!(settings(), named);
    Served::start(store, &["--name", "porto"]).kill();
    assert!(ok(store, &["get", "tea"]).contains("this node (porto): confidence 1.000"));
}

#[test]
fn a_shared_memory_gets_no_names() {
    let folder = tempfile::tempdir().unwrap();
    let [store, ..] = &three_writers(folder.path());
    let file = folder.path().join("dump");
    fs::write(&file, ok(store, &["dump", "--all"])).unwrap();
    let _node = Served::start(store, &["--name", "lisbon"]);
    ok(store, &["share", "team", "--as", "ada"]);
    ok(
        store,
        &["--memory", "team", "load", "--yes", file.to_str().unwrap()],
    );

    let stores = fs::read_dir(store.join("shared"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let shared = stores.flat_map(|path| Store::options().shared().create(false).open(path));
    let names = shared.map(|store| store.cluster().recorded_names().unwrap().0.len());
    assert_eq!(names.collect::<Vec<_>>(), [0]);
}

#[test]
fn a_restore_does_not_attribute_later_changes_to_the_restored_author() {
    let folder = tempfile::tempdir().unwrap();
    let [author, store, file] = &["author", "store", "dump"].map(|name| folder.path().join(name));
    ok(author, &["observe", "tea", "1", "--confidence", "1"]);
    fs::write(file, ok(author, &["dump"])).unwrap();
    let file = file.to_str().unwrap();
    for command in [
        &["load", file][..],
        &["remove", "tea"],
        &["load", "--restore", file],
        &["cite", "own", "1"],
    ] {
        ok(store, command);
    }
    assert!(json(&ok(store, &["history", "own", "--json"]))["replica"].is_null());
}

#[test]
fn get_names_the_writers_without_opening_the_full_index() {
    let folder = tempfile::tempdir().unwrap();
    let [store, ..] = three_writers(folder.path());
    let modified = || -> Vec<_> {
        let entries = fs::read_dir(store.join("index")).unwrap();
        let databases = entries.flat_map(|entry| fs::metadata(entry.unwrap().path().join("db")));
        databases.map(|file| file.modified().unwrap()).collect()
    };

    // On a busy machine, a command can outlive the fast open path.
    let is_untouched = (0..30).any(|_| {
        let before = modified();
        assert_ne!(before, []);
        assert!(ok(&store, &["get", "tea"]).contains("berlin"));
        modified() == before
    });
    assert!(is_untouched);
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_node_has_one_short_id_and_its_history_claims_no_order() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = &["a", "b"].map(|name| folder.path().join(name));
    let served = [a, b].map(|store| Served::start(store, &["--name", "twin"]));
    let ticket = ok(a, &["invite", "--address", served[0].address()]);
    ok(b, &["join", ticket.trim(), "--yes"]);
    ok(a, &["observe", "tea", "ep-1"]);
    ok(a, &["remove", "tea"]);
    ok(a, &["wait"]);
    ok(b, &["observe", "tea", "--confidence", "0.6"]);
    ok(b, &["wait"]);

    let peers = ok(a, &["peers"]);
    let peer = peers.lines().nth(1).unwrap().split("  ").next().unwrap();
    assert!(peer.starts_with("twin ("), "{peers}");
    assert!(peers.contains("BY GOSSIP  BY PULL  BY REPAIR"), "{peers}");
    crate::until("the write of the peer is counted", || {
        let row = crate::json(&ok(a, &["peers", "--json"]));
        let ways = ["gossip_events", "pull_events", "catch_up_patterns"];
        ways.map(|way| row[way].as_u64().unwrap()) != [0; 3]
    });
    for command in ["get", "history"] {
        crate::until(command, || ok(a, &[command, "tea"]).contains(peer));
    }
    let said = crate::fails(a, 0, &["history", "tea"]);
    assert!(said.contains("change 3 is from another node"), "{said}");
}
