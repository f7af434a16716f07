//! Tests the format number in the file `FORMAT`. `samples/upgrade.rs` upgrades real stores.

use std::fs;
use std::path::Path;

use crate::ok;

pub fn format(store: &Path) -> u32 {
    let text = fs::read_to_string(store.join("FORMAT")).unwrap();
    let number = text.lines().find_map(|line| line.strip_prefix("format "));
    number.unwrap().parse().unwrap()
}

#[test]
fn a_new_store_is_in_format_5() {
    let store = tempfile::tempdir().unwrap();
    ok(store.path(), &["cite", "tea", "ep-1"]);
    assert_eq!(format(store.path()), 5);
}

#[test]
fn repair_replaces_a_lost_format_file_beside_a_torn_log() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path();
    ok(store, &["observe", "tea", "--text=green"]);
    let dump = ok(store, &["dump"]);

    fs::write(store.join("FORMAT"), "damaged").unwrap();
    ok(store, &["repair"]);
    assert_eq!((format(store), ok(store, &["dump"])), (5, dump.clone()));

    // A crash leaves zeros or part of a record at the end of the log.
    let log = store.join("log/00000000000000000000.log");
    let torn = [fs::read(&log).unwrap(), vec![7; 9], vec![0; 99]].concat();
    fs::write(&log, torn).unwrap();
    fs::remove_file(store.join("FORMAT")).unwrap();
    ok(store, &["repair"]);
    assert_eq!((format(store), ok(store, &["dump"])), (5, dump));
}

#[test]
fn repair_does_not_take_a_damaged_record_for_one_of_a_later_format() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path();
    ok(store, &["observe", "tea", "--text=green"]);
    ok(store, &["cite", "rain", "ep-1"]);
    let log = store.join("log/00000000000000000000.log");
    let mut bytes = fs::read(&log).unwrap();
    let position = bytes.windows(5).position(|window| window == b"green");
    bytes[position.unwrap()] ^= 1;
    fs::write(&log, bytes).unwrap();
    fs::remove_file(store.join("FORMAT")).unwrap();

    ok(store, &["repair", "--accept-loss"]);
    assert!(ok(store, &["get", "rain"]).contains("ep-1"));
}
