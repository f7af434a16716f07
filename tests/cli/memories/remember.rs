//! Tests for `consilience remember`.

use std::fs::{self, File};
use std::path::Path;

use serde_json::{Value, json};

use crate::{Served, consilience, fails, json as parse, ok};

/// Returns the entities in the format of the official memory server, as `[name, type, facts]`.
fn entities(store: &Path, args: &[&str]) -> Value {
    let file = store.with_extension("jsonl");
    ok(
        store,
        &[&["mcp", "--export", file.to_str().unwrap()], args].concat(),
    );
    let text = fs::read_to_string(file).unwrap();
    let entities = text.lines().map(parse);
    entities
        .map(|entity| json!([entity["name"], entity["entityType"], entity["observations"]]))
        .collect()
}

#[test]
fn unquoted_words_become_one_fact_about_the_user_or_the_named_entity() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let printed = ok(
        &store,
        &["remember", "Keeps", "the", "freezer", "at", "-18"],
    );
    assert_eq!(printed, "remembered about User: Keeps the freezer at -18\n");
    ok(
        &store,
        &["remember", "Runs on PostgreSQL", "--about", "Shop"],
    );
    ok(
        &store,
        &["remember", "--about", "shop", "--", "Needs", "--release"],
    );

    let expected = json!([
        ["User", "person", ["Keeps the freezer at -18"]],
        ["Shop", "", ["Runs on PostgreSQL", "Needs --release"]],
    ]);
    assert_eq!(entities(&store, &[]), expected);
}

#[test]
fn a_dash_reads_the_fact_from_stdin() {
    let folder = tempfile::tempdir().unwrap();
    let [store, input] = ["store", "input"].map(|name| folder.path().join(name));
    fs::write(&input, "Lives in 東京\nsince May\n").unwrap();
    let output = consilience(&store)
        .args(["remember", "-"])
        .stdin(File::open(input).unwrap())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        entities(&store, &[])[0][2],
        json!(["Lives in 東京\nsince May"])
    );
}

#[test]
fn repeating_a_fact_confirms_it_also_while_the_store_is_served() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let first = parse(&ok(&store, &["remember", "--json", "Likes tea"]));
    let expected = json!({
        "space": "default",
        "pattern": first["pattern"],
        "about": "User",
        "text": "Likes tea",
        "is_new": true,
        "messages": [],
    });
    assert_eq!(first, expected);

    let _served = Served::start(&store, &[]);
    let second = parse(&ok(
        &store,
        &["remember", "--json", "--about", "user", "Likes tea"],
    ));
    assert_eq!(second["is_new"], false);
    assert_eq!(second["about"], "User");
    assert_eq!(second["pattern"], first["pattern"]);

    let stored = parse(&ok(
        &store,
        &["get", "--json", first["pattern"].as_str().unwrap()],
    ));
    let episodes = stored["episodes"].as_array().unwrap();
    assert!(
        episodes[0].as_str().unwrap().starts_with("command line@"),
        "{stored}"
    );
    assert_eq!(episodes.len(), 2);
}

#[test]
fn a_fact_that_was_corrected_is_refused_with_the_reason() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "Likes tea"]);
    ok(&store, &["correct", "Likes tea", "Likes coffee"]);

    let error = fails(&store, 1, &["remember", "Likes tea"]);
    assert!(
        error.contains("was corrected to \"Likes coffee\""),
        "{error}"
    );
    assert!(error.contains("nothing was stored"), "{error}");
    assert_eq!(entities(&store, &[])[0][2], json!(["Likes coffee"]));
}

#[test]
fn a_named_space_does_not_become_the_memory_of_later_commands() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "--space", "shop", "Uses Rust"]);
    let row = parse(&ok(&store, &["remember", "--json", "Likes tea"]));
    assert_eq!(row["space"], "default");
    assert_eq!(
        entities(&store, &["--space", "shop"])[0][2],
        json!(["Uses Rust"])
    );
}

#[test]
fn invalid_input_is_refused_before_a_store_is_created() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let long = "x".repeat(70_000);
    for (args, code, message) in [
        (&[][..], 2, "<TEXT>"),
        (&[" "], 2, "the text is empty"),
        (&["-"], 2, "the text is empty"),
        (&["--about", " ", "tea"], 2, "the name is empty"),
        (&["--about", &long[..300], "tea"], 1, "300 bytes"),
        (&[long.as_str()], 1, "70000 bytes"),
    ] {
        let error = fails(&store, code, &[&["remember"], args].concat());
        assert!(error.contains(message), "{error}");
    }
    assert!(!store.exists());
}
