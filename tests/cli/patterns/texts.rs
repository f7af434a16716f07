//! Tests for pattern texts: passed as arguments, read from pipes and files, and synced to other
//! machines.

use std::io::Write;
use std::path::Path;
use std::process::{Output, Stdio};

use serde_json::json;

use crate::{Served, consilience, fails, json, ok, run, until};

/// A text in several scripts and writing directions, with both Windows and Unix line endings.
const TEXT: &str = "Café 🌧️\r\nשלום עולם\tمرحبا\n\n  日本語 e\u{301}\n";

/// Observes a pattern with a text read from a pipe.
fn pipe(store: &Path, pattern: &str, text: &[u8]) -> Output {
    let mut command = consilience(store);
    let command = command
        .args(["observe", pattern, "--text", "-"])
        .stdin(Stdio::piped());
    let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
    process.stdin.take().unwrap().write_all(text).unwrap();
    process.wait_with_output().unwrap()
}

fn text(store: &Path, pattern: &str) -> String {
    json(&ok(store, &["get", pattern, "--json"]))["text"]
        .as_str()
        .unwrap()
        .into()
}

#[test]
fn a_text_from_a_pipe_reaches_another_node_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b, key] = ["a", "b", "key"].map(|name| folder.path().join(name));
    let long = TEXT.repeat(65_536 / TEXT.len());
    let long = format!("{long}{}", "x".repeat(65_536 - long.len()));
    assert!(pipe(&a, "note", long.as_bytes()).status.success());
    let key = ["--cluster-key", key.to_str().unwrap()];
    ok(&b, &["observe", "other", "e"]);
    let served = Served::start(&a, &key);
    let _other = Served::start(&b, &[&key[..], &["--peer", served.address()]].concat());
    until("the text is on the other node", || {
        run(&b, &["get", "note"]).status.success()
    });
    assert!(
        text(&a, "note") == long && text(&b, "note") == long,
        "the text has changed"
    );
    ok(&b, &["observe", "note", "--text", "short"]);
    until("the new text is back", || text(&a, "note") == "short");
    let backup = folder.path().join("backup.jsonl");
    ok(&a, &["dump", "--output", backup.to_str().unwrap()]);
    assert_eq!(text(&backup, "note"), "short");
}

#[test]
fn texts_are_read_as_other_programs_write_them() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let utf_16: Vec<u8> = "\u{feff}Grüße"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    assert!(pipe(&store, "windows", &utf_16).status.success());
    assert_eq!(text(&store, "windows"), "Grüße");
    let long = pipe(&store, "long", "x".repeat(65_537).as_bytes());
    let error = String::from_utf8_lossy(&long.stderr).into_owned();
    assert!(
        error.contains("text has 65537 bytes (1 to 65536 bytes allowed)"),
        "{error}"
    );
    assert_eq!(long.status.code(), Some(14));
    let binary = pipe(&store, "binary", b"\xff\xd8\xff\xe0");
    assert!(
        !binary.status.success(),
        "an image must not be accepted as text"
    );
    assert!(fails(&store, 14, &["observe", "empty", "--text", ""]).contains("text is empty"));
    assert_eq!(ok(&store, &["ls", "--json"]).lines().count(), 1);
}

#[test]
fn a_file_can_have_texts_without_evidence() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let file = folder.path().join("notes.jsonl");
    let lines = [
        json!({ "pattern": "tea", "text": TEXT }),
        json!({ "pattern": "rain", "label": "rain", "episodes": ["e"], "confidence": 0.5 }),
    ];
    std::fs::write(&file, lines.map(|line| format!("{line}\n")).concat()).unwrap();
    ok(
        &store,
        &["load", "--as-observations", file.to_str().unwrap()],
    );
    assert_eq!(text(&store, "tea"), TEXT);
    let found = json(&ok(
        &store,
        &["ls", "--match", "CAFÉ", "--since", "today", "--json"],
    ));
    assert_eq!(found["pattern"], "tea");
    assert!(ok(&store, &["search", "שלום"]).contains("tea"));
    let shown = ok(&store, &["get", "tea"]);
    assert!(
        shown.contains("Café 🌧️\n") && shown.contains("  日本語"),
        "{shown}"
    );
}

#[test]
fn conflicts_show_the_texts_of_both_nodes() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b, dump] = ["a", "b", "b.jsonl"].map(|name| folder.path().join(name));
    ok(
        &a,
        &["observe", "tea", "1", "2", "--text", "Green tea, please."],
    );
    ok(&b, &["observe", "tea", "3", "--text", "Black tea, please."]);
    ok(&b, &["dump", "--output", dump.to_str().unwrap()]);
    ok(&a, &["load", dump.to_str().unwrap()]);
    let conflict = json(&ok(&a, &["conflicts", "--json"]));
    assert_eq!(
        conflict["texts"],
        json!(["Green tea, please.", "Black tea, please."])
    );
    assert!(ok(&a, &["get", "tea"]).contains("Black tea, please."));
    let listed = ok(&a, &["conflicts"]);
    assert!(listed.contains("Green tea, please.") && listed.contains("Black tea, please."));
    assert!(ok(&a, &["search", "tea"]).contains("[conflict]"));
    ok(&a, &["observe", "tea", "--text", "Any tea."]);
    assert_eq!(ok(&a, &["conflicts", "--json"]), "");
}

/// Scripts did this before patterns had texts, and nodes running earlier versions must still
/// receive the patterns.
#[test]
fn a_new_embedding_keeps_the_label_and_the_format() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let file = folder.path().join("new.jsonl");
    ok(
        &store,
        &["observe", "p", "1", "--embedding", "1,2", "--label", "rain"],
    );
    ok(&store, &["observe", "p", "2", "--embedding", "2,1"]);
    let line = json!({ "pattern": "p", "episodes": ["3"], "confidence": 0.5, "embedding": [1, 1] });
    std::fs::write(&file, line.to_string()).unwrap();
    ok(
        &store,
        &["load", "--as-observations", file.to_str().unwrap()],
    );
    let found = json(&ok(&store, &["get", "p", "--json"]));
    assert_eq!(
        (&found["label"], &found["embedding"]),
        (&json!("rain"), &json!([1.0, 1.0]))
    );
}
