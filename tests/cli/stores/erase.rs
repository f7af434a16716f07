//! Tests that `consilience erase` leaves no data on any disk, and reports what it did.

mod lasting;
mod reports;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::json;

use crate::assistants::mcp::client::Client;
use crate::sync::cluster::contains;
use crate::{Served, consilience, fails, ok, run, signal, until};

const TEXT: &str = "The code is 4711.";

fn observe(store: &Path) {
    ok(store, &["observe", "door", "ep-1", "--text", TEXT]);
}

/// Starts two connected nodes that both have the pattern.
fn two_nodes(folder: &Path) -> [(PathBuf, Served); 2] {
    let nodes = ["a", "b"].map(|name| {
        let store = folder.join(name);
        let served = Served::start(&store, &["--name", name]);
        (store, served)
    });
    let [(a, served), (b, _)] = &nodes;
    observe(a);
    ok(
        b,
        &[
            "join",
            ok(a, &["invite", "--address", served.address()]).trim(),
        ],
    );
    until("b has the pattern", || {
        run(b, &["get", "door"]).status.success()
    });
    nodes
}

#[test]
fn a_memory_without_peers_is_erased_without_a_network() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let has_listened = || store.join("network.key").exists();
    observe(&store);
    let assistant = Client::start(consilience(&store).arg("mcp"));
    assert!(ok(&store, &["erase", "door"]).contains("erased"));
    assert!(!contains(&store, TEXT) && !has_listened());
    assistant.close();
    assert!(!contains(&store, TEXT));

    // The same check for a pattern that was not written by an assistant.
    observe(&store);
    ok(&store, &["remove", "door"]);
    ok(&store, &["erase", "door"]);
    assert!(!contains(&store, TEXT) && !has_listened());
}

#[test]
fn a_name_without_traces_is_not_reported_as_erased() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    observe(&store);
    let message = fails(&store, 1, &["erase", "dor"]);
    assert!(
        message.contains("similar: door") && message.contains("--force"),
        "{message}"
    );
    fails(&store, 1, &["erase", "door", "window"]);
    ok(&store, &["get", "door"]);
    ok(&store, &["erase", "window", "--force"]);
    ok(&store, &["erase", "door"]);
    ok(&store, &["erase", "door"]);

    // Other nodes may not have erased the pattern yet, so the command can be repeated.
    observe(&store);
    fs::write(store.join("cluster.key"), "0".repeat(64)).unwrap();
    ok(&store, &["erase", "door"]);
    ok(&store, &["erase", "door"]);
}

/// Another node added an episode while it was offline. It keeps that episode and erases the rest.
#[test]
fn a_resurrected_pattern_is_erased_everywhere() {
    let folder = tempfile::tempdir().unwrap();
    let [(a, _a), (b, served)] = &two_nodes(folder.path());
    let id = served.ready["peer_id"].as_str().unwrap();
    ok(a, &["isolate", id]);
    until("the nodes are disconnected", || {
        ok(a, &["peers"]).contains("unreachable")
    });
    ok(b, &["cite", "door", "ep-2"]);
    fails(a, 1, &["erase", "door"]);
    assert!(!contains(a, TEXT) && contains(b, TEXT));
    ok(a, &["isolate"]);
    until("the pattern is resurrected", || {
        run(a, &["get", "door"]).status.success()
    });
    until("the text is gone", || !contains(b, TEXT));
    assert!(ok(b, &["get", "door"]).contains("ep-2"));
}

#[test]
fn erase_does_not_wait_for_a_resurrected_pattern() {
    let folder = tempfile::tempdir().unwrap();
    let [(a, _a), (_, other)] = &two_nodes(folder.path());
    signal(&other.process, "-STOP");
    let mut command = consilience(a);
    let command = command.args(["erase", "door", "--timeout", "1000000"]);
    let mut erase = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    until("the pattern is removed", || {
        !run(a, &["get", "door"]).status.success()
    });
    ok(a, &["cite", "door", "ep-2"]);
    until("the command exits", || erase.try_wait().unwrap().is_some());
    let output = erase.wait_with_output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(
        output.status.code() == Some(1) && message.contains("still exists"),
        "{message}"
    );
    signal(&other.process, "-CONT");
}

#[test]
fn an_id_that_only_a_peer_has_traces_of_is_erased_there() {
    let folder = tempfile::tempdir().unwrap();
    let [(a, _a), (b, _b)] = &two_nodes(folder.path());
    ok(a, &["remove", "door"]);
    until("b has the removal", || {
        !run(b, &["get", "door"]).status.success()
    });
    ok(a, &["compact"]);
    assert!(!contains(a, TEXT) && contains(b, TEXT));

    assert!(fails(a, 1, &["erase", "door"]).contains("no trace of \"door\""));
    assert!(!contains(b, TEXT));
}

#[test]
fn remove_with_erase_erases_and_a_miss_names_the_space_that_has_the_id() {
    let folder = tempfile::tempdir().unwrap();
    let store = &folder.path().join("store");
    observe(store);
    ok(store, &["--space", "notes", "cite", "note", "ep-1"]);
    let message = fails(store, 1, &["--space", "notes", "remove", "door", "--erase"]);
    assert!(message.contains("--space default"), "{message}");

    let with_typo = ["--space", "default", "remove", "door", "dor", "--erase"];
    assert!(fails(store, 1, &with_typo).contains("nothing was erased"));
    assert!(contains(store, TEXT));

    for _repeated in 0..2 {
        ok(store, &["--space", "default", "remove", "door", "--erase"]);
        assert!(!contains(store, TEXT));
    }
    ok(store, &[&with_typo[..], &["--force"]].concat());
}

#[test]
fn in_a_cluster_names_and_unknown_ids_of_local_spaces_are_still_refused() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    observe(&store);
    let mut assistant = Client::start(consilience(&store).arg("mcp"));
    let entity = |name| json!({ "name": name, "entityType": "person", "observations": ["Rows."] });
    assistant.data(
        "create_entities",
        &json!({ "entities": [entity("Anna"), entity("Ben")] }),
    );
    assistant.data("delete_entities", &json!({ "entityNames": ["Ben"] }));
    assistant.close();
    // A store that syncs through a shared folder has only this key.
    fs::write(store.join("cluster.key"), "0".repeat(64)).unwrap();

    for name in ["Anna", "anna", "Ben"] {
        let message = fails(&store, 1, &["erase", "door", name]);
        assert!(
            message.contains(&format!("remove --about {name} --erase")),
            "{message}"
        );
    }
    ok(&store, &["get", "door"]);

    ok(&store, &["--space", ".local", "cite", "note", "ep-1"]);
    fails(&store, 1, &["--space", ".local", "erase", "window"]);
    assert!(fails(&store, 1, &["erase", "window"]).contains("still carried out"));
}

#[test]
fn erasing_in_a_named_space_uploads_no_other_space() {
    let directory = tempfile::tempdir().unwrap();
    let [host, guest] = ["host", "guest"].map(|name| directory.path().join(name));
    ok(&host, &["--space", "work", "cite", "standup", "e1"]);
    ok(&guest, &["--space", "work", "cite", "draft", "e2"]);
    ok(&guest, &["--space", "diary", "cite", "salary", "e3"]);
    let served = Served::start(&host, &[]);
    let ticket = ok(&host, &["invite", "--address", served.address()]);
    ok(&guest, &["--space", "work", "join", ticket.trim()]);

    ok(&guest, &["--space", "work", "erase", "draft"]);
    let dump = ok(&host, &["dump", "--all"]);
    assert!(!dump.contains("draft") && !dump.contains("diary"), "{dump}");
}

#[test]
fn erasing_a_space_needs_its_name_and_a_confirmation() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path();
    observe(store);
    ok(store, &["--space", "other", "cite", "kept", "ep-1"]);
    assert!(fails(store, 2, &["erase", "--all", "--yes"]).contains("--space"));
    assert!(fails(store, 2, &["erase", "--all", "--space", "default"]).contains(TEXT));

    ok(store, &["remove", "door"]);
    assert!(contains(store, TEXT));
    ok(store, &["erase", "--all", "--space", "default", "--yes"]);
    assert!(!contains(store, TEXT));
    ok(store, &["--space", "other", "get", "kept"]);
}

#[test]
fn erasing_a_space_covers_the_pin_of_a_fact_that_is_not_in_the_trash() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path();
    ok(store, &["remember", TEXT]);
    ok(store, &["pin", "4711"]);
    {
        let program = consilience::Store::open(store).unwrap();
        let space = program.space("default").unwrap();
        space.remove_all(space.inspect().ids().unwrap()).unwrap();
        assert_eq!(space.trash().list().unwrap(), []);
    }
    assert!(contains(store, "pin-"));

    ok(store, &["erase", "--all", "--space", "default", "--yes"]);
    assert!(!contains(store, "pin-"));
}

#[test]
fn an_engine_is_not_told_to_serve_and_its_records_are_not_listed() {
    let folder = tempfile::tempdir().unwrap();
    let engine = consilience::Store::open(folder.path()).unwrap();
    engine.space("acme").unwrap().feed("engine").unwrap();

    assert!(!ok(folder.path(), &["status"]).contains(".feed"));
    for command in [&["placement"][..], &["wait", "--timeout", "1"]] {
        let message = String::from_utf8(run(folder.path(), command).stderr).unwrap();
        assert!(
            message.contains("not connected") && !message.contains("serve"),
            "{message}"
        );
    }
}
