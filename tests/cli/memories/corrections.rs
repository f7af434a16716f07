//! Tests for correcting, removing and restoring facts by their words instead of their ids.

use std::path::Path;

use serde_json::{Value, json};

use crate::assistants::mcp::client::Client;
use crate::contains::assert_contains;
use crate::{consilience, fails, json as parse, ok, run};

/// An assistant's facts about a dentist and other people.
fn remember(store: &Path) -> Client {
    let mut client = Client::start(consilience(store).arg("mcp"));
    let entity = |name: &str, facts: &[&str]| json!({ "name": name, "entityType": "person", "observations": facts });
    let entities = [
        entity("Dentist", &["Opens at 8", "Is in Mill Road"]),
        entity(
            "Anna",
            &["Goes to the dentist on Tuesday", "Uses PostgreSQL 14"],
        ),
    ];
    client.data("create_entities", &json!({ "entities": entities }));
    let relation = json!({ "from": "Anna", "to": "Dentist", "relationType": "knows the" });
    client.data("create_relations", &json!({ "relations": [relation] }));
    client
}

fn rows(store: &Path, args: &[&str]) -> Vec<Value> {
    ok(store, &[args, &["--json"]].concat())
        .lines()
        .map(parse)
        .collect()
}

#[test]
fn everything_about_a_name_is_removed_and_restored() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let mut client = remember(&store);
    let before = client.data("read_graph", &json!({}));
    fails(&store, 2, &["remove", "--about", "dentist"]);
    fails(&store, 1, &["remove", "--about", "plumber", "--yes"]);
    fails(&store, 2, &["remove", "--about", " ", "--yes"]);
    let removed = rows(&store, &["remove", "--about", "dentist", "--yes"]);
    let texts: Vec<&str> = removed
        .iter()
        .map(|row| row["text"].as_str().unwrap())
        .collect();
    assert_eq!(
        texts,
        [
            "Dentist (person)",
            "Opens at 8",
            "Is in Mill Road",
            "Anna knows the Dentist",
            "Goes to the dentist on Tuesday",
        ]
    );
    let found = client.data("search_nodes", &json!({ "query": "dentist" }));
    assert_eq!(found["entities"], json!([]));

    let listed = rows(&store, &["removed", "mill", "road"]);
    assert_contains(
        &json!(listed),
        &json!([{ "about": "Dentist", "text": "Is in Mill Road" }]),
    );
    assert!(
        listed[0]["removed_by"]
            .as_str()
            .unwrap()
            .starts_with("command line on "),
        "{listed:?}"
    );
    let deleted = client.data("deleted_memories", &json!({}));
    assert_eq!(deleted["facts"].as_array().unwrap().len(), 5);
    ok(&store, &["removed", "dentist", "--bring-back"]);
    assert_eq!(client.data("read_graph", &json!({})), before);
    assert_eq!(rows(&store, &["removed"]), [] as [Value; 0]);

    client.data("delete_entities", &json!({ "entityNames": ["dentist"] }));
    let restored = client.data("restore_memories", &json!({ "query": "dentist" }));
    assert_eq!(restored["facts"].as_array().unwrap().len(), 4);
    assert_eq!(client.data("read_graph", &json!({})), before);

    // A fact that was already deleted is erased only if it contains the full name.
    let anna = json!({ "entityName": "Anna", "observations": ["Uses PostgreSQL 14"] });
    client.data("delete_observations", &json!({ "deletions": [anna] }));
    fails(
        &store,
        1,
        &["remove", "--about", "postgre", "--yes", "--erase"],
    );
    assert_eq!(rows(&store, &["removed"]).len(), 1);
    ok(&store, &["removed", "postgre", "--bring-back"]);
    let erased = run(
        &store,
        &["remove", "--about", "dentist", "--yes", "--erase"],
    );
    assert!(erased.status.success(), "{erased:?}");
    assert_eq!(rows(&store, &["removed"]), [] as [Value; 0]);
    drop(client);
    let files = file_contents(&store);
    assert!(
        files
            .iter()
            .all(|file| !file.windows(9).any(|part| part == b"Mill Road"))
    );
}

/// The contents of all files in a directory.
fn file_contents(folder: &Path) -> Vec<Vec<u8>> {
    let entries = folder
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let read = |path: std::path::PathBuf| {
        if path.is_dir() {
            file_contents(&path)
        } else {
            std::fs::read(path).into_iter().collect()
        }
    };
    entries.flat_map(read).collect()
}

#[test]
fn facts_are_corrected_and_an_old_file_does_not_undo_that() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let mut client = remember(&store);
    let old = folder.path().join("old.jsonl");
    ok(&store, &["mcp", "--export", old.to_str().unwrap()]);
    ok(&store, &["correct", "postgresql", "Uses PostgreSQL 17"]);
    fails(&store, 1, &["correct", "is", "anything"]);
    let facts = |client: &mut Client| {
        let anna = client.data("open_nodes", &json!({ "names": ["anna"] }));
        anna["entities"][0]["observations"].as_array().unwrap()[1..].to_vec()
    };
    assert_eq!(facts(&mut client), ["Uses PostgreSQL 17"]);

    let add = |arguments: Value| json!({ "observations": [arguments] });
    let again = json!({ "entityName": "Anna", "contents": ["Uses PostgreSQL 14"] });
    let answer = client.call("add_observations", &add(again));
    assert!(
        answer["content"][1]["text"]
            .as_str()
            .unwrap()
            .contains("was corrected to"),
        "{answer}"
    );
    let new = json!({
        "entityName": "Anna", "contents": ["Uses PostgreSQL 18"], "replaces": ["uses postgresql 17"],
    });
    client.data("add_observations", &add(new));
    assert_eq!(facts(&mut client), ["Uses PostgreSQL 18"]);

    let deletion = json!({ "entityName": "dentist", "observations": ["opens at 8", "opens at 9"] });
    let answer = client.data("delete_observations", &json!({ "deletions": [deletion] }));
    assert_eq!(answer["success"], false);
    let message = answer["message"].as_str().unwrap();
    assert!(message.contains("\"opens at 9\" not found"), "{message}");
    let import = run(&store, &["mcp", "--import", old.to_str().unwrap()]);
    let said = String::from_utf8(import.stderr).unwrap();
    assert!(
        said.contains("skipped deleted fact: Dentist: Opens at 8"),
        "{said}"
    );
    assert!(
        said.contains("\"Uses PostgreSQL 14\" was corrected"),
        "{said}"
    );
    let dentist = client.data("open_nodes", &json!({ "names": ["Dentist"] }));
    assert_eq!(
        dentist["entities"][0]["observations"],
        json!(["Is in Mill Road"])
    );
    assert_eq!(facts(&mut client), ["Uses PostgreSQL 18"]);
}

#[test]
fn assistants_may_send_lists_and_numbers_as_text() {
    let folder = tempfile::tempdir().unwrap();
    let mut client = remember(&folder.path().join("store"));
    let entity =
        json!({ "name": "Ben", "entityType": "person", "observations": "[\"Likes tea\"]" });
    client.data(
        "create_entities",
        &json!({ "entities": json!([entity]).to_string() }),
    );
    let found = client.data(
        "search_nodes",
        &json!({ "query": "Who likes tea?", "limit": "1" }),
    );
    assert_eq!(found["entities"][0]["observations"], json!(["Likes tea"]));
    // Add to an existing entity.
    let more =
        json!({ "name": "Ben", "entityType": "person", "observations": ["Is tall", "Likes tea"] });
    let added = client.data("create_entities", &json!({ "entities": [more] }));
    assert_eq!(added["entities"][0]["observations"], json!(["Is tall"]));
}

#[test]
fn memories_in_a_separate_space_stay_separate() {
    let folder = tempfile::tempdir().unwrap();
    let [store, shared] = ["store", "shared"].map(|name| folder.path().join(name));
    let entity = json!({ "name": "plan", "entityType": "secret", "observations": ["is here"] });
    let plan = json!({ "entities": [entity] });
    let start =
        |store: &Path, args: &[&str]| Client::start(consilience(store).arg("mcp").args(args));
    let graph = |client: &mut Client| client.data("read_graph", &json!({}))["entities"].take();
    let mut work = start(&store, &["--space", "work"]);
    work.data("create_entities", &plan);
    assert_eq!(graph(&mut start(&store, &[])), json!([]));
    // Commands still default to the only non-empty space.
    assert!(ok(&store, &["search", "plan"]).contains("is here"));

    // A store from an earlier version, in which all assistants used the only space.
    ok(&shared, &["observe", "other", "1", "--space", "work"]);
    let dump = ok(&store, &["dump", "--space", "work"]);
    let file = folder.path().join("dump");
    std::fs::write(&file, dump).unwrap();
    ok(&shared, &["load", file.to_str().unwrap()]);
    assert_eq!(graph(&mut start(&shared, &[]))[0]["name"], "plan");
}

#[test]
fn a_request_never_deletes_a_text_that_it_also_states() {
    let folder = tempfile::tempdir().unwrap();
    let mut client = remember(&folder.path().join("store"));
    let texts = ["Opens at 8", "Is in Mill Road"];
    let swap =
        json!({ "entityName": "Dentist", "replaces": texts, "contents": [texts[1], texts[0]] });
    client.data("add_observations", &json!({ "observations": [swap] }));
    let graph = client.data("read_graph", &json!({})).to_string();
    assert!(texts.iter().all(|text| graph.contains(text)), "{graph}");
}

#[test]
fn the_trash_returns_an_episode_that_a_backup_has_restored() {
    let folder = tempfile::tempdir().unwrap();
    let [store, backup] = ["store", "backup"].map(|name| folder.path().join(name));
    ok(
        &store,
        &["observe", "p", "first", "second", "--text", "Bob rows"],
    );
    ok(&store, &["beliefs", "--set-threshold", "0.9"]);
    ok(&store, &["dump", "-o", backup.to_str().unwrap()]);
    ok(&store, &["retract", "p", "second"]);
    ok(&store, &["load", "--restore", backup.to_str().unwrap()]);

    ok(&store, &["remove", "--about", "Bob", "--yes"]);
    ok(&store, &["removed", "Bob", "--bring-back", "--yes"]);
    assert_eq!(
        rows(&store, &["get", "p"])[0]["episodes"],
        json!(["first", "second"])
    );
}

#[test]
fn an_episode_that_looks_like_a_marker_does_not_prevent_a_restore() {
    let folder = tempfile::tempdir().unwrap();
    let [store, input] = ["store", "input"].map(|name| folder.path().join(name));
    let fact = json!({ "pattern": "p", "text": "Bob rows", "episodes": ["\0restored-x", "chat"] });
    std::fs::write(&input, fact.to_string()).unwrap();
    ok(
        &store,
        &["load", "--as-observations", input.to_str().unwrap()],
    );

    ok(&store, &["remove", "--about", "Bob", "--yes"]);
    ok(&store, &["removed", "Bob", "--bring-back", "--yes"]);
    assert_eq!(rows(&store, &["get", "p"])[0]["text"], "Bob rows");
}

#[test]
fn the_hint_to_undo_a_removal_names_its_store_and_space() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["--space", "work", "remember", "Anna rows"]);
    let output = run(
        &store,
        &["--space", "work", "remove", "--about", "Anna", "--yes"],
    );
    let hint = format!(
        "--store {} removed Anna --bring-back --space work",
        store.display()
    );
    assert!(
        String::from_utf8_lossy(&output.stderr).contains(&hint),
        "{output:?}"
    );
}
