//! Tests for backups, and for the variety of input files that users have.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{Served, fails, json, ok, run, until};

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Creates a store with two patterns, and a dump of it.
fn backup(folder: &Path) -> (PathBuf, PathBuf) {
    let store = folder.join("store");
    let dump = folder.join("dump.jsonl");
    let arguments = [
        "observe",
        "rain",
        "ep-1",
        "ep-2",
        "--confidence",
        "0.8",
        "--embedding",
        "1,0",
    ];
    ok(&store, &arguments);
    ok(&store, &["cite", "tea", "ep-1"]);
    ok(&store, &["dump", "-o", text(&dump)]);
    (store, dump)
}

#[test]
fn a_backup_restores_patterns_that_were_removed_later() {
    let folder = tempfile::tempdir().unwrap();
    let (store, dump) = backup(folder.path());
    let rain = ok(&store, &["get", "rain", "--json"]);
    ok(&store, &["retract", "tea", "ep-1"]);
    ok(&store, &["remove", "rain"]);
    ok(&store, &["cite", "tea", "ep-9"]);
    let output = run(&store, &["load", text(&dump)]);
    assert!(
        String::from_utf8(output.stderr)
            .unwrap()
            .contains("stay removed: 1")
    );
    fails(&store, 1, &["get", "rain"]);
    ok(&store, &["load", "--restore", text(&dump)]);
    assert_eq!(ok(&store, &["get", "rain", "--json"]), rain);
    assert_eq!(
        json(&ok(&store, &["get", "tea", "--json"]))["episodes"],
        json(r#"["ep-1","ep-9"]"#)
    );
    let loaded = json(&ok(&store, &["load", "--restore", text(&dump), "--json"]));
    assert_eq!(loaded["changed"], 0, "nothing is missing any more");
    // Existing data is never overwritten.
    ok(&store, &["observe", "rain", "ep-1", "--confidence", "0.1"]);
    ok(&store, &["load", "--restore", text(&dump)]);
    assert_eq!(
        json(&ok(&store, &["get", "rain", "--json"]))["confidence"],
        0.1
    );
}

#[test]
fn nodes_that_restore_the_same_backup_converge() {
    let folder = tempfile::tempdir().unwrap();
    let (store, dump) = backup(folder.path());
    let fresh = folder.path().join("fresh");
    ok(&store, &["remove", "rain", "tea"]);
    ok(&store, &["load", "--restore", text(&dump)]);
    ok(&fresh, &["load", "--restore", text(&dump)]);
    let a = Served::start(&store, &[]);
    let ticket = ok(
        &store,
        &[
            "invite",
            "--address",
            a.address().rsplit_once("/p2p").unwrap().0,
        ],
    );
    ok(&fresh, &["join", ticket.trim()]);
    let _b = Served::start(&fresh, &[]);
    until("the stores converge", || {
        ok(&store, &["root"]) == ok(&fresh, &["root"])
    });
    assert_eq!(
        json(&ok(&fresh, &["get", "rain", "--json"]))["confidence"],
        0.8
    );
}

#[test]
fn a_damaged_format_file_is_recoverable() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = backup(folder.path());
    let format = store.join("FORMAT");
    let good = fs::read(&format).unwrap();
    // Damage one sector.
    let mut bytes = good.clone();
    bytes[..4096].fill(0);
    fs::write(&format, &bytes).unwrap();
    let replica = json(&ok(&store, &["status", "--json"]))["replica"].clone();
    ok(&store, &["get", "rain"]);
    bytes.fill(0);
    fs::write(&format, &bytes).unwrap();
    assert!(fails(&store, 1, &["get", "rain"]).contains("consilience repair"));
    ok(&store, &["repair"]);
    ok(&store, &["get", "rain"]);
    assert_ne!(json(&ok(&store, &["status", "--json"]))["replica"], replica);
    fs::remove_file(&format).unwrap();
    ok(&store, &["repair"]);
    ok(&store, &["get", "rain"]);
}

#[test]
fn foreign_files_in_the_log_directory_are_harmless() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = backup(folder.path());
    let log = store.join("log");
    for name in [
        ".DS_Store",
        "._x",
        "Thumbs.db",
        ".nfs0001",
        "00000000000000000000 (1).log",
    ] {
        fs::write(log.join(name), "x").unwrap();
    }
    let output = run(&store, &["get", "rain"]);
    assert!(output.status.success());
    assert!(
        String::from_utf8(output.stderr)
            .unwrap()
            .contains("(1).log is ignored")
    );
}

#[test]
fn replacing_a_dump_preserves_its_permissions_and_sibling_files() {
    let folder = tempfile::tempdir().unwrap();
    let (store, dump) = backup(folder.path());
    let neighbour = folder.path().join("dump.jsonl.new");
    fs::write(&neighbour, "mine").unwrap();
    fs::set_permissions(&dump, fs::Permissions::from_mode(0o600)).unwrap();
    ok(&store, &["dump", "-o", text(&dump)]);
    assert_eq!(dump.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::read_to_string(neighbour).unwrap(), "mine");
    assert_eq!(
        fs::read_dir(folder.path()).unwrap().count(),
        3,
        "nothing is left behind"
    );
}

#[test]
fn a_missing_file_creates_no_store() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    fails(&store, 3, &["load", "missing.jsonl"]);
    assert!(fails(&store, 3, &["load", text(folder.path())]).contains("found a directory"));
    assert!(!store.exists());
}

fn in_utf_16(text: &str, mark: bool, is_little: bool) -> Vec<u8> {
    let units = mark
        .then_some(0xfeff)
        .into_iter()
        .chain(text.encode_utf16());
    units
        .flat_map(|unit| {
            if is_little {
                unit.to_le_bytes()
            } else {
                unit.to_be_bytes()
            }
        })
        .collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut command = Command::new("gzip");
    let mut gzip = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    gzip.stdin.take().unwrap().write_all(bytes).unwrap();
    gzip.wait_with_output().unwrap().stdout
}

/// The same content, in the variants that different programs write.
fn variants(file: &str) -> Vec<(&'static str, Vec<u8>)> {
    let values: Vec<serde_json::Value> = file.lines().map(json).collect();
    let pretty: String = values
        .iter()
        .map(|value| serde_json::to_string_pretty(value).unwrap() + "\n")
        .collect();
    vec![
        ("a byte order mark", format!("\u{feff}{file}").into()),
        ("Windows lines", file.replace('\n', "\r\n").into()),
        ("empty lines", file.replace('\n', "\n\n  \n").into()),
        ("no end of the last line", file.trim_end().into()),
        ("several lines for each value", pretty.into()),
        ("a list in one line", serde_json::to_vec(&values).unwrap()),
        (
            "a list in several lines",
            serde_json::to_vec_pretty(&values).unwrap(),
        ),
        ("UTF-16 of Windows", in_utf_16(file, true, true)),
        ("UTF-16 in the other order", in_utf_16(file, true, false)),
        ("gzip", gzip(file.as_bytes())),
    ]
}

#[test]
#[ignore = "slow"]
fn the_same_file_has_the_same_effect_however_it_was_saved() {
    let folder = tempfile::tempdir().unwrap();
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/observations.jsonl");
    let observations = fs::read_to_string(examples).unwrap();
    let original = folder.path().join("original");
    let file = folder.path().join("file");
    fs::write(&file, &observations).unwrap();
    ok(&original, &["load", "--as-observations", text(&file)]);
    let dump = ok(&original, &["dump"]);
    let patterns = ok(&original, &["ls", "--json"]);
    for (number, (what, bytes)) in variants(&observations).into_iter().enumerate() {
        let store = folder.path().join(format!("observed-{number}"));
        fs::write(&file, bytes).unwrap();
        ok(&store, &["load", "--as-observations", text(&file)]);
        assert_eq!(ok(&store, &["ls", "--json"]), patterns, "{what}");
    }
    for (number, (what, bytes)) in variants(&dump).into_iter().enumerate() {
        let store = folder.path().join(format!("loaded-{number}"));
        fs::write(&file, bytes).unwrap();
        ok(&store, &["load", text(&file)]);
        assert_eq!(ok(&store, &["dump"]), dump, "{what}");
    }

    for is_little in [true, false] {
        let store = folder.path().join("refused");
        for (content, option) in [(&observations, &["--as-observations"][..]), (&dump, &[])] {
            fs::write(&file, in_utf_16(content, false, is_little)).unwrap();
            let message = fails(&store, 14, &[&["load", text(&file)], option].concat());
            assert!(
                message.contains("UTF-16 with a byte order mark"),
                "{message}"
            );
        }
    }
}

#[test]
fn observations_accept_other_time_formats_and_unknown_fields() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let file = folder.path().join("file");
    for time in [
        "1761955200",
        "1761955200000",
        "\"1761955200\"",
        "1.7619552e9",
        "\"2025-11-01T01:00:00+01:00\"",
    ] {
        let line = r#"{"pattern":"p","episodes":["e"],"confidence":0.5,"tags":[1],"who":{},"last_consolidated":"#;
        fs::write(&file, format!("{line}{time}}}")).unwrap();
        let output = run(&store, &["load", "--as-observations", text(&file)]);
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.success() && errors.contains(": tags, who"),
            "{errors}"
        );
        let history = ok(&store, &["history", "p", "--json"]);
        assert_eq!(
            json(history.lines().last().unwrap())["time"],
            "2025-11-01T00:00:00Z",
            "{time}"
        );
        ok(&store, &["remove", "p"]);
    }
}

#[test]
fn a_problem_in_a_file_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let file = folder.path().join("file");
    let good = r#"{"pattern":"p","episodes":["e"],"confidence":0.5,"last_consolidated":"2026-11-01T00:00:00Z"}"#;
    for (bytes, expected) in [
        (good.replace("0.5", "NaN").into_bytes(), "JSON has no NaN"),
        (
            good.replace("0.5", "0.5,\"embedding\":[-Infinity]").into(),
            "JSON has no NaN",
        ),
        (
            good.replace("00:00Z", "00:00").into(),
            "it has no time zone",
        ),
        (
            good.replace("pattern", "title").into(),
            "unknown fields: title",
        ),
        (
            good.replace("\"2026-11-01T00:00:00Z\"", "46327").into(),
            "not a date",
        ),
        (format!("My observations\n{good}").into(), "line 1"),
        (format!("[{good}").into(), "unterminated JSON array"),
        (format!("{good}\n{{\"pattern\":\"q").into(), "line 2"),
        (
            good.replace("\"p\"", "\"Grün\"")
                .chars()
                .map(|c| c as u8)
                .collect(),
            "not valid UTF-8",
        ),
        (b"PK\x03\x04".to_vec(), "unpack an archive"),
    ] {
        fs::write(&file, bytes).unwrap();
        let output = run(&store, &["load", "--as-observations", text(&file)]);
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && error.contains(expected),
            "{expected}: {error}"
        );
    }
}

#[test]
fn an_incomplete_history_is_marked_as_partial() {
    let folder = tempfile::tempdir().unwrap();
    let (store, dump) = backup(folder.path());
    let history = |store: &Path| -> Vec<serde_json::Value> {
        ok(store, &["history", "rain", "--all", "--json"])
            .lines()
            .map(json)
            .collect()
    };
    assert_eq!(
        (history(&store).len(), &history(&store)[0]["partial"]),
        (1, &json("false"))
    );
    let copy = folder.path().join("copy");
    ok(&copy, &["load", text(&dump)]);
    ok(&store, &["compact"]);
    for store in [&store, &copy] {
        ok(store, &["cite", "rain", "ep-3"]);
        let changes = history(store);
        assert_eq!(changes.len(), 2, "{changes:?}");
        assert_eq!(changes[0]["partial"], true);
        assert_eq!(changes[0]["episodes"], json(r#"["ep-1","ep-2"]"#));
        assert_eq!(changes[1]["episodes"], json(r#"["ep-3"]"#));
        let output = run(store, &["history", "rain"]);
        assert!(
            String::from_utf8(output.stderr)
                .unwrap()
                .contains("history --all")
        );
        assert_eq!(
            json(&ok(store, &["history", "rain", "--json"]))["complete"],
            false
        );
    }
}

/// The removal arrives with a dump, so the log has no event that removes the episode.
#[test]
fn a_history_has_removals_that_came_with_a_load() {
    let folder = tempfile::tempdir().unwrap();
    let (store, dump) = backup(folder.path());
    let other = folder.path().join("other");
    ok(&other, &["load", text(&dump)]);
    ok(&other, &["retract", "rain", "ep-1"]);
    ok(&other, &["dump", "--output", text(&dump)]);
    ok(&store, &["load", text(&dump)]);
    let history = ok(&store, &["history", "rain", "--all", "--json"]);
    let changes: Vec<_> = history.lines().map(json).collect();
    assert_eq!(changes.len(), 2, "{history}");
    assert_eq!(
        (&changes[0]["removed"], &changes[0]["partial"]),
        (&json(r#"["ep-1"]"#), &true.into())
    );
}

#[test]
fn a_confidence_can_be_retracted() {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = backup(folder.path());
    let output = run(&store, &["retract", "rain", "ep-1", "ep-2"]);
    assert!(
        String::from_utf8(output.stderr)
            .unwrap()
            .contains("retract --confidence")
    );
    assert_eq!(
        json(&ok(&store, &["get", "rain", "--json"]))["confidence"],
        0.8
    );
    ok(&store, &["retract", "rain", "--confidence"]);
    assert!(json(&ok(&store, &["get", "rain", "--json"]))["confidence"].is_null());
    fails(&store, 1, &["retract", "rain", "--confidence"]);
}
