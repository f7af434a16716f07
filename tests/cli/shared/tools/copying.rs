//! Tests of copying and moving facts between memories.

use std::fs;
use std::path::Path;

use consilience::Store;
use consilience_memory::{CopyMode, Memory, NewFact};
use serde_json::{Value, json};

use super::{assistant, checked, dump, entity, refusal, remember};
use crate::shared::team::Team;
use crate::{fails, json as parse, ok};

fn contains_bytes(path: &Path, text: &str) -> bool {
    if path.is_dir() {
        let mut entries = fs::read_dir(path).unwrap();
        return entries.any(|entry| contains_bytes(&entry.unwrap().path(), text));
    }
    path.is_file() && String::from_utf8_lossy(&fs::read(path).unwrap()).contains(text)
}

fn share(texts: &[&str], to: &str) -> Value {
    json!({ "facts": [{ "entityName": "Shop", "observations": texts }], "to": to })
}

fn memory_with_fact(store: &Store, text: &str) -> Memory {
    let memory = Memory::new(store.space("default").unwrap());
    memory.start_session("test@host");
    memory
        .remember(&NewFact::new(Some("Shop"), text).unwrap())
        .unwrap();
    memory
}

#[test]
#[ignore = "slow"]
fn a_copy_has_only_the_current_text_and_the_name_and_type_of_its_entity() {
    let team = Team::new();
    let mut client = assistant(&team.anna);
    client.data("create_entities", &entity("Shop", "PRIVATE neighbour"));
    let relation = json!({ "from": "Shop", "to": "PRIVATE", "relationType": "has" });
    client.data("create_relations", &json!({ "relations": [relation] }));
    client.close();
    let row = ok(
        &team.anna,
        &["remember", "--json", "--about", "Shop", "PRIVATE draft"],
    );
    let id = parse(&row)["pattern"].as_str().unwrap().to_owned();
    ok(&team.anna, &["correct", "PRIVATE draft", "Sells tea"]);
    ok(&team.anna, &["cite", &id, "PRIVATE-episode"]);
    ok(
        &team.anna,
        &["observe", &id, "--metadata", r#"{"note":"PRIVATE"}"#],
    );

    let line = ok(&team.anna, &["copy", "tea", "--to", "team", "--yes"]);
    assert_eq!(
        line,
        "copied to the shared memory team about Shop: Sells tea\n"
    );
    team.sync();

    assert!(contains_bytes(&team.bob, "Sells tea"));
    for private in ["PRIVATE", "test@", "correction", &id] {
        assert!(!contains_bytes(&team.bob, private), "{private}");
    }
    let graph = assistant(&team.bob).data("read_graph", &json!({}));
    let mut expected = entity("Shop", "Sells tea")["entities"].take();
    expected[0]["memory"] = "team".into();
    expected[0]["authors"] = json!(["anna"]);
    assert_eq!(graph["entities"], expected);
    assert!(dump(&team.anna, "personal").contains("Sells tea"));
}

#[test]
#[ignore = "slow"]
fn copy_shows_the_whole_text_and_needs_a_confirmation() {
    let team = Team::new();
    let text = "Sells tea, and has a text that is much longer than the preview in a table";
    ok(
        &team.anna,
        &["remember", "--about", "Shop", "--type", "project", text],
    );
    remember(&team.anna, "personal", "Shop", "Sells coffee");

    let message = fails(&team.anna, 2, &["copy", text, "--to", "team"]);
    assert!(
        message.contains(&format!("about \"Shop\" (project): \"{text}\"")),
        "{message}"
    );
    assert!(message.contains("--yes"), "{message}");
    for (code, words, to, problem) in [
        (1, "sells", "team", "several facts"),
        (1, "milk", "team", "no fact contains"),
        (1, "tea", "teem", "there are: personal, team"),
        (2, "tea", "personal", "both \"personal\""),
    ] {
        let message = fails(
            &team.anna,
            code,
            &["copy", words, "--to", to, "--move", "--yes"],
        );
        assert!(message.contains(problem), "{message}");
    }
    assert!(!dump(&team.anna, "team").contains("Shop"));
    assert!(dump(&team.anna, "personal").contains(text));
}

#[test]
#[ignore = "slow"]
fn a_move_works_in_both_directions_and_the_original_can_be_restored() {
    let team = Team::new();
    remember(&team.anna, "personal", "Shop", "Sells tea");
    let places = || {
        ["personal", "team"]
            .map(|name| ok(&team.anna, &["--memory", name, "ls"]).contains("Sells tea"))
    };

    let row = ok(
        &team.anna,
        &["copy", "tea", "--to", "team", "--move", "--yes", "--json"],
    );
    assert_eq!(parse(&row)["is_moved"], true);
    assert_eq!(places(), [false, true]);
    ok(&team.anna, &["removed", "Sells tea", "--bring-back"]);
    assert_eq!(places(), [true, true]);
    ok(
        &team.anna,
        &[
            "--memory", "team", "copy", "tea", "--to", "personal", "--move", "--yes",
        ],
    );
    assert_eq!(places(), [true, false]);
}

#[test]
fn the_tool_copies_nothing_unless_it_finds_every_fact() {
    let team = Team::new();
    remember(&team.anna, "personal", "Shop", "Sells tea");
    let mut client = assistant(&team.anna);
    for (arguments, problem) in [
        (share(&["Sells tea", "Sells milk"], "team"), "not found"),
        (share(&["tea"], "team"), "not found"),
        (share(&[], "team"), "no fact"),
        (share(&["Sells tea"], "Personal"), "both \"personal\""),
    ] {
        let message = refusal(&mut client, "share_memories", &arguments);
        assert!(message.contains(problem), "{message}");
    }
    assert!(!dump(&team.anna, "team").contains("Shop"));

    let data = checked(
        &mut client,
        "share_memories",
        &share(&["sells tea."], "team"),
    );
    assert_eq!(data["memory"], "team");
    assert_eq!(data["facts"][0]["observation"], "Sells tea");
    for memory in ["personal", "team"] {
        assert!(dump(&team.anna, memory).contains("Sells tea"));
    }
}

#[test]
#[ignore = "slow"]
fn a_move_keeps_an_original_that_the_destination_rejects() {
    let team = Team::new();
    remember(&team.anna, "team", "Shop", "Uses version 14");
    ok(
        &team.anna,
        &[
            "--memory",
            "team",
            "correct",
            "Uses version 14",
            "Uses version 17",
        ],
    );
    for text in ["Uses version 14", "Sells tea"] {
        remember(&team.anna, "personal", "Shop", text);
    }
    let message = fails(
        &team.anna,
        1,
        &["copy", "version", "--to", "team", "--move", "--yes"],
    );
    assert!(message.contains("was corrected to"), "{message}");

    let mut client = assistant(&team.anna);
    let mut arguments = share(&["Uses version 14", "Sells tea"], "team");
    arguments["move"] = true.into();
    let data = checked(&mut client, "share_memories", &arguments);
    for key in ["copied", "moved"] {
        assert_eq!(
            [&data["facts"][0][key], &data["facts"][1][key]],
            [false, true]
        );
    }
    let personal = client.data("read_graph", &json!({ "memory": "personal" }));
    assert_eq!(
        personal["entities"][0]["observations"],
        json!(["Uses version 14"])
    );
}

#[test]
fn a_fact_that_changed_after_it_was_shown_is_not_copied() {
    let source = memory_with_fact(&Store::in_memory().unwrap(), "Sells tea");
    let destination = memory_with_fact(&Store::in_memory().unwrap(), "Is open");
    let fact = source.find_fact("tea").unwrap().pattern;
    let copies = [source.prepare_copy(&fact).unwrap()];
    source.correct(&fact, "Sells black tea").unwrap();

    let error = source
        .copy_to(&destination, &copies, CopyMode::Move)
        .unwrap_err();
    assert!(
        error.to_string().contains("changed concurrently"),
        "{error}"
    );
    assert!(source.find_fact("black tea").is_ok() && destination.find_fact("tea").is_err());
}

#[test]
fn a_move_to_the_same_space_loses_nothing() {
    let store = Store::in_memory().unwrap();
    let [source, destination] = [(); 2].map(|()| memory_with_fact(&store, "Sells tea"));
    let fact = source.find_fact("tea").unwrap().pattern;
    let copies = [source.prepare_copy(&fact).unwrap()];

    assert!(
        source
            .copy_to(&destination, &copies, CopyMode::Move)
            .is_err()
    );
    assert!(source.find_fact("Sells tea").is_ok());
}
