//! `diff`, `dump`, `root` and `history` hide nothing.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::{fails, json, ok, run};

fn stores() -> (tempfile::TempDir, [PathBuf; 2]) {
    let folder = tempfile::tempdir().unwrap();
    let stores = ["a", "b"].map(|name| folder.path().join(name));
    (folder, stores)
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Sends whole patterns, as a Merkle repair does.
fn send(from: &Path, to: &Path) {
    let dump = from.with_extension("jsonl");
    ok(from, &["dump", "--all", "--output", text(&dump)]);
    ok(to, &["load", text(&dump)]);
}

fn rows(store: &Path, arguments: &[&str]) -> Vec<Value> {
    let output = run(store, &[arguments, &["--json"]].concat()).stdout;
    String::from_utf8(output)
        .unwrap()
        .lines()
        .map(json)
        .collect()
}

#[test]
fn another_space_is_compared_or_named() {
    let (_folder, [a, b]) = stores();
    ok(&a, &["cite", "tea", "1"]);
    send(&a, &b);
    ok(&a, &["--space", "tenant", "cite", "rain", "1"]);
    for command in ["dump", "root", "conflicts"] {
        assert!(fails(&a, 0, &[command]).contains("leaves out tenant"));
        assert!(!fails(&a, 0, &[command, "--space", "default"]).contains("tenant"));
    }
    for diff in [["diff", text(&a), text(&b)], ["diff", text(&b), text(&a)]] {
        assert!(fails(&a, 1, &diff).contains("b lacks these spaces: tenant"));
    }

    send(&a, &b);
    ok(&a, &["--space", "tenant", "cite", "rain", "2"]);
    assert_eq!(
        rows(&a, &["diff", text(&a), text(&b)])[0]["space"],
        "tenant"
    );

    ok(&b, &["placement", "drop", "tenant", "--force", "--yes"]);
    let messages = fails(&a, 0, &["diff", text(&a), text(&b)]);
    assert!(messages.contains("one side has them: tenant"), "{messages}");
}

#[test]
fn diff_shows_where_long_values_differ() {
    let (_folder, [a, b]) = stores();
    for (store, end) in [(&a, "left"), (&b, "right")] {
        ok(
            store,
            &[
                "observe",
                "p",
                "both",
                end,
                "--text",
                &("x".repeat(500) + end),
            ],
        );
    }
    let row = &rows(&a, &["diff", text(&a), text(&b)])[0];
    assert_eq!(row["first"], format!("left; …{}left", "x".repeat(20)));
    assert_eq!(row["second"], format!("right; …{}right", "x".repeat(20)));
}

#[test]
fn history_shows_concurrent_writes_after_a_repair_and_after_compaction() {
    let (_folder, [a, b]) = stores();
    for (store, word) in [(&a, "images"), (&b, "logs")] {
        ok(store, &["observe", "disk", word, "--text", word]);
        ok(store, &["observe", "tea", word, "--confidence", "0.5"]);
    }
    let concurrent = |pattern| -> Value {
        let rows = rows(&b, &["history", "--all", text(&a), pattern]);
        rows.iter()
            .map(|row| row["concurrent_with"].clone())
            .collect()
    };
    send(&b, &a);
    assert_eq!(concurrent("tea"), json!([[], [1]]));
    for _ in 0..2 {
        assert_eq!(concurrent("disk"), json!([[], [1]]));
        assert!(!ok(&a, &["history", "disk"]).contains("earlier"));
        ok(&a, &["compact"]);
    }

    // This text replaces the other one, so the two are not concurrent. The removal has its own row.
    ok(&a, &["observe", "note", "--text", "old"]);
    send(&a, &b);
    ok(&b, &["observe", "note", "--text", "new"]);
    send(&b, &a);
    assert_eq!(concurrent("note"), json!([[], [], []]));
    assert!(ok(&a, &["history", "note"]).contains("earlier text  old"));
    ok(&b, &["verify", text(&a)]);
}

#[test]
fn episode_ids_can_be_integers() {
    let (_folder, [store, file]) = stores();
    fs::write(
        &file,
        r#"{"pattern":"p","episodes":[7,-1,"x"],"confidence":1}"#,
    )
    .unwrap();
    ok(&store, &["load", "--as-observations", text(&file)]);
    assert_eq!(
        rows(&store, &["get", "p"])[0]["episodes"],
        json!(["-1", "7", "x"])
    );
}

#[test]
fn conflicts_names_the_overlaps_that_the_metric_counts() {
    let (_folder, [a, b]) = stores();
    for (store, id, embedding) in [(&a, "runner", "1,0"), (&b, "early-riser", "0,1")] {
        ok(store, &["observe", id, "1", "2", "--embedding", embedding]);
    }
    assert_eq!(fails(&a, 0, &["conflicts"]), "consilience: no conflicts\n");

    send(&b, &a);
    let said = fails(&a, 0, &["conflicts"]);
    assert!(
        said.contains("other_meaning 2") && said.contains("early-riser, runner"),
        "{said}"
    );
    assert_eq!(ok(&a, &["conflicts", "--json"]), "");
}

#[test]
fn commands_name_the_local_spaces_that_they_leave_out() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path();
    let path = store.to_str().unwrap();
    for space in ["--space=default", "--space=.private"] {
        ok(store, &[space, "remember", "Likes tea", "--about", "Ada"]);
    }

    for command in [
        &["dump"][..],
        &["root"],
        &["diff", path, path],
        &["remove", "--about", "Ada", "--erase", "--yes"],
    ] {
        assert!(fails(store, 0, command).contains(".private"), "{command:?}");
    }
    let erase = ["--space=.private", "erase", "--all", "--yes"];
    assert!(fails(store, 0, &erase).contains("has held, on this node:"));
}
