//! The output of the main commands in a terminal with 80 columns.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use serde_json::json;

use super::writers::three_writers;
use crate::{Served, command_of, ok, until};

/// Runs a command in a terminal, and checks that every line of its stdout fits.
pub fn narrow(store: &Path, arguments: &str) -> String {
    let program = env!("CARGO_BIN_EXE_consilience");
    let line = format!("stty cols 80 rows 24; '{program}' {arguments} 2>/dev/null");
    let mut script = command_of("script".as_ref(), store);
    script.current_dir(store.parent().unwrap()).env("TZ", "UTC");
    let output = script.args(["-qec", &line, "/dev/null"]).output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap().replace('\r', "");
    assert!(
        output
            .lines()
            .all(|line| textwrap::core::display_width(line) <= 80),
        "{output}"
    );
    output
}

#[test]
fn the_commands_for_patterns_cut_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let [_, store, _] = &three_writers(folder.path());
    let lines = [
        (
            "pattern_14782816013066911841~67c7027e",
            "Database timeouts follow the nightly backup",
        ),
        (
            "customers/3f2b8c1e-9d4a-4b7e-8a21-5c6d7e8f9a0b/preferences",
            "Wants tea in metric units",
        ),
    ];
    let lines = lines.map(|(id, text)| json!({ "pattern": id, "text": text, "episodes": ["inc-101", "inc-102"], "confidence": 0.8, "last_consolidated": "2023-11-15T08:00:00Z" }).to_string());
    fs::write(folder.path().join("lines"), lines.join("\n")).unwrap();

    let mut transcript = String::new();
    for arguments in [
        "load --as-observations lines",
        "ls",
        "beliefs",
        "search tea",
        "get tea",
        "conflicts",
        "dump --all --output backup",
        "retract tea chat-0407",
        "diff backup berlin",
        "remove tea",
        "diff backup berlin",
        "history tea",
    ] {
        writeln!(transcript, "$ {arguments}\n{}", narrow(store, arguments)).unwrap();
    }
    assert!(transcript == include_str!("terminal.txt"), "{transcript}");
}

#[test]
fn the_tables_of_facts_and_nodes_fit() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = &["a", "b"].map(|name| folder.path().join(name));
    ok(a, &["remember", "Prefers metric units"]);
    ok(a, &["remember", "Lives in 東京"]);
    let name = "engram-1.engram-headless.production";
    let _nodes = [Served::start(a, &[]), Served::start(b, &["--name", name])];
    ok(b, &["join", ok(a, &["invite"]).trim()]);
    until("the peer is named", || ok(a, &["peers"]).contains(name));

    let root = ok(a, &["root"]);
    for (arguments, answer) in [
        ("ls", "Prefers metric units"),
        ("search 東京", "Lives in 東京"),
        ("peers", name),
        ("peers", "/ip4/127.0.0.1/tcp/"),
        ("status", root.trim()),
        ("placement", "replicated"),
    ] {
        let output = narrow(a, arguments);
        assert!(output.contains(answer), "{output}");
    }
}
