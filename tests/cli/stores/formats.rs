//! Tests that a store uses the disk format its content needs, and warns on the upgrade to format 3.

use std::fs;
use std::path::Path;

use crate::{Served, json, ok, run};

/// For each format, a write that needs it.
const WRITES: [(u32, &[&str]); 4] = [
    (
        1,
        &[
            "observe",
            "tea",
            "ep-1",
            "--confidence=0.5",
            "--embedding=1,0",
        ],
    ),
    (2, &["observe", "tea", "--text=green"]),
    (
        3,
        &[
            "observe",
            "tea",
            "--text=green",
            r#"--metadata={"user":"ada"}"#,
        ],
    ),
    (3, &["observe", "tea", "ep-1", "--strength=0.5"]),
];
const WARNING: &str = "older nodes will stop receiving changes";

fn format(store: &Path) -> u32 {
    let text = fs::read_to_string(store.join("FORMAT")).unwrap();
    text.lines()
        .find_map(|line| line.strip_prefix("format "))
        .unwrap()
        .parse()
        .unwrap()
}

/// Runs a command that must succeed, and counts its warnings about format 3.
fn warnings(store: &Path, args: &[&str]) -> usize {
    let output = run(store, args);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr)
        .unwrap()
        .matches(WARNING)
        .count()
}

#[test]
#[ignore = "slow"]
fn only_the_write_that_needs_format_3_warns() {
    let directory = tempfile::tempdir().unwrap();
    let source = directory.path().join("source");
    let dump = directory.path().join("dump.jsonl");
    let dump = dump.to_str().unwrap();
    ok(&source, WRITES[2].1);
    ok(&source, &["dump", "-o", dump]);

    let writes = [
        WRITES[2].1,
        WRITES[3].1,
        &["load", dump],
        &["load", "--restore", dump],
    ];
    for (number, write) in writes.into_iter().enumerate() {
        for is_served in [false, true] {
            let store = directory.path().join(format!("{number}-{is_served}"));
            assert_eq!(warnings(&store, &["cite", "rain", "ep-1"]), 0);
            // Either way, the store has keys from now on.
            let _served = is_served.then_some(Served::start(&store, &[]));
            assert_eq!(warnings(&store, &["observe", "rain", "--text=wet"]), 0);
            assert_eq!(warnings(&store, write), 1, "{write:?}, served: {is_served}");
            assert_eq!(
                warnings(&store, &["observe", "rain", r#"--metadata={"a":1}"#]),
                0
            );
        }
    }
}

#[test]
fn a_store_that_has_never_had_a_peer_does_not_warn() {
    let store = tempfile::tempdir().unwrap();
    for (_, write) in WRITES {
        assert_eq!(warnings(store.path(), write), 0);
    }
    assert_eq!(format(store.path()), 3);
}

#[test]
fn a_store_whose_first_write_needs_format_3_does_not_warn() {
    let directory = tempfile::tempdir().unwrap();
    for (number, (_, write)) in WRITES.into_iter().enumerate().skip(2) {
        for is_served in [false, true] {
            let store = directory.path().join(format!("{number}-{is_served}"));
            let _served = is_served.then(|| Served::start(&store, &[]));
            assert_eq!(warnings(&store, write), 0, "{write:?}, served: {is_served}");
            assert_eq!(format(&store), 3);
        }
    }
}

#[test]
#[ignore = "slow"]
fn repair_derives_the_format_from_the_log() {
    for (expected, write) in WRITES {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path();
        ok(store, write);
        let dump = ok(store, &["dump"]);

        fs::write(store.join("FORMAT"), "damaged").unwrap();
        ok(store, &["repair"]);
        assert_eq!(format(store), expected, "{write:?}");
        assert_eq!(ok(store, &["dump"]), dump);

        // A crash leaves zeros or part of a record at the end of the log.
        ok(store, &["compact"]);
        let files = fs::read_dir(store.join("log"))
            .unwrap()
            .map(|file| file.unwrap().path());
        let last = files
            .filter(|path| path.extension().is_some())
            .max()
            .unwrap();
        fs::write(
            &last,
            [fs::read(&last).unwrap(), vec![7; 9], vec![0; 99]].concat(),
        )
        .unwrap();
        fs::remove_file(store.join("FORMAT")).unwrap();
        ok(store, &["repair"]);
        assert_eq!(format(store), expected, "{write:?} after compaction");
    }
}

#[test]
fn a_record_that_cannot_be_read_may_need_any_format() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path();
    ok(store, WRITES[2].1);
    ok(store, &["cite", "rain", "ep-1"]);
    let log = store.join("log/00000000000000000000.log");
    let mut bytes = fs::read(&log).unwrap();
    let position = bytes
        .windows(5)
        .position(|window| window == b"green")
        .unwrap();
    bytes[position] ^= 1;
    fs::write(&log, bytes).unwrap();
    fs::remove_file(store.join("FORMAT")).unwrap();

    assert_eq!(warnings(store, &["repair", "--accept-loss"]), 1);
    assert_eq!(format(store), 3);
}

#[test]
fn an_outdated_format_file_does_not_lower_the_format() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let backup = directory.path().join("FORMAT");
    ok(&store, WRITES[0].1);
    fs::copy(store.join("FORMAT"), &backup).unwrap();
    ok(&store, WRITES[2].1);
    fs::rename(&backup, store.join("FORMAT")).unwrap();

    assert_eq!(
        json(ok(&store, &["dump"]).lines().next().unwrap())["dump"],
        3
    );
    assert_eq!(format(&store), 3);
}
