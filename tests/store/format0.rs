//! Migration from format 0 preserves all data, even after a crash or corruption.
//!
//! The fixture `migrations/v0/stores.tar.gz` contains two nodes that are in sync, and the old
//! version's dump of their content.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use consilience::{Error, ErrorKind, Maintenance, Observation, Pattern, Store};
use consilience_sim::Random;
use serde_json::{Value, json};

use crate::support::files::copy_path;
use crate::support::mount::Mount;
use crate::support::{child, has_default_seeds, pull, seeds, size};

/// The replica id of store `a`, as dumped by the old version.
const REPLICA: &str = "1f111f3a0e161b01";
/// Approximate time to open and migrate the fixture, in microseconds.
const MIGRATION_MICROS: u64 = 150_000;

/// Unpacks the format 0 stores into a temporary directory.
fn unpack() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/migrations/v0/stores.tar.gz");
    let tar = Command::new("tar")
        .args(["-xzf", sample, "-C"])
        .arg(folder.path())
        .status();
    assert!(tar.unwrap().success());
    folder
}

/// Converts a ratio between 0 and 1 to the fixed-point representation that both formats use.
fn units(ratio: &Value) -> f64 {
    (ratio.as_f64().unwrap() * f64::from(1 << 30)).round()
}

/// Parses an `f32`. Both dump formats write the shortest decimal that round-trips.
fn float(number: &Value) -> f32 {
    number.to_string().parse().unwrap()
}

fn numbers(embedding: &Value) -> Vec<f64> {
    embedding
        .as_array()
        .unwrap()
        .iter()
        .map(|number| f64::from(float(number)))
        .collect()
}

/// Reads every episode, opinion and description from the old dump, keyed by space, pattern and dot.
fn expected(folder: &Path) -> BTreeMap<String, Value> {
    let mut parts = BTreeMap::new();
    let mut space = String::new();
    for line in fs::read_to_string(folder.join("dump.jsonl"))
        .unwrap()
        .lines()
    {
        let line: Value = serde_json::from_str(line).unwrap();
        if let Some(name) = line["space"].as_str() {
            space = name.into();
        }
        let Some(id) = line["pattern"].as_str() else {
            continue;
        };
        let mut add = |dot: &Value, part: &str, value: Value| {
            parts.insert(
                format!("{space} {id} {} {part}", dot.as_str().unwrap()),
                value,
            );
        };
        for episode in line["episodes"].as_array().unwrap() {
            for dot in episode["dots"].as_array().unwrap() {
                add(dot, episode["id"].as_str().unwrap(), Value::Null);
            }
        }
        for opinion in line["opinions"].as_array().unwrap() {
            let confidence = &opinion["confidence"];
            let strength = &opinion["strength"];
            let at = opinion["at_ms"].as_i64().unwrap().max(0);
            let numbers = (units(confidence), units(strength), &opinion["weight"], at);
            add(
                &opinion["dot"],
                "opinion",
                json!([opinion["replica"], numbers]),
            );
        }
        for content in line["contents"].as_array().unwrap() {
            let label = match content["label"].as_str().unwrap() {
                "" => id.to_owned(),
                label => label.to_owned(),
            };
            add(
                &content["dot"],
                "description",
                json!([label, numbers(&content["embedding"])]),
            );
        }
    }
    parts
}

/// Reads the parts of all patterns from a store, keyed as in `expected`.
fn migrated_parts(store: &Store) -> BTreeMap<String, Value> {
    let mut parts = BTreeMap::new();
    let mut space = String::new();
    for line in String::from_utf8(dump(store)).unwrap().lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        if let Some(name) = line["space"].as_str() {
            space = name.into();
        }
        let Some(id) = line["pattern"].as_str() else {
            continue;
        };
        for event in line["events"].as_array().unwrap() {
            let name: Vec<&str> = event["event"].as_str().unwrap().split(':').collect();
            let mut add = |part: &str, value: Value| {
                parts.insert(
                    format!("{space} {id} {}:{} {part}", name[0], name[1]),
                    value,
                );
            };
            for episode in event["episodes"].as_array().unwrap() {
                add(episode.as_str().unwrap(), Value::Null);
            }
            if let Some(opinion) = event.get("opinion") {
                let confidence = &opinion["confidence"];
                let strength = &opinion["strength"];
                let at: jiff::Timestamp = opinion["at"].as_str().unwrap().parse().unwrap();
                let at = at.as_millisecond();
                let numbers = (units(confidence), units(strength), &opinion["weight"], at);
                add("opinion", json!([opinion["replica"], numbers]));
            }
            if let Some(description) = event.get("description") {
                let embedding = &line["embeddings"][description["embedding"].as_str().unwrap()];
                let embedding = match embedding.get("int8") {
                    None => numbers(embedding),
                    Some(int8) => {
                        let scale = float(&embedding["scale"]);
                        let int8 = int8.as_array().unwrap().iter();
                        int8.map(|number| f64::from(float(number) * scale))
                            .collect()
                    }
                };
                add("description", json!([description["label"], embedding]));
            }
        }
    }
    parts
}

/// Opens `store` and asserts that it matches the old dump and contains only the expected files.
fn check(folder: &Path, store: &str, when: &str) {
    let path = folder.join(store);
    let opened = Store::open(&path).unwrap();
    let expected = expected(folder);
    let actual = migrated_parts(&opened);
    for (part, value) in &expected {
        assert_eq!(actual.get(part), Some(value), "{when}: {part}");
    }
    assert_eq!(actual.len(), expected.len(), "{when}");

    let spaces = opened.spaces().unwrap();
    assert_eq!(
        spaces,
        ["default", "empty", "half", "packed", "wide"],
        "{when}"
    );
    drop(opened);

    let mut files: Vec<_> = fs::read_dir(&path)
        .unwrap()
        .map(|file| file.unwrap().file_name())
        .collect();
    files.sort();
    let expected_files = [
        "FORMAT",
        "LOCK",
        "cluster.key",
        "index",
        "log",
        "network.key",
        "peers.json",
    ];
    assert_eq!(
        files,
        &expected_files[..if store == "a" { 7 } else { 6 }],
        "{when}"
    );
}

#[test]
fn a_format_0_store_opens_with_all_its_data() {
    let folder = unpack();
    check(folder.path(), "a", "the first time");
    check(folder.path(), "a", "the second time");
    let store = Store::options()
        .create(false)
        .open(folder.path().join("a"))
        .unwrap();
    assert_eq!(store.status().unwrap().replica, REPLICA);
}

#[test]
fn an_old_node_keeps_its_identity_and_its_members() {
    let folder = unpack();
    let path = folder.path().join("a");
    let key = fs::read(path.join("identity.key")).unwrap();
    let members = fs::read_to_string(path.join("members")).unwrap();
    let revoked = members
        .lines()
        .find_map(|line| line.strip_prefix("revoke "))
        .unwrap();

    drop(Store::open(&path).unwrap());
    assert_eq!(fs::read(path.join("network.key")).unwrap(), key);
    let peers: Value = serde_json::from_slice(&fs::read(path.join("peers.json")).unwrap()).unwrap();
    let peer = json!({ "id": revoked, "addresses": [], "decision": "revoked" });
    assert_eq!(peers, json!({ "admission": "open", "peers": [peer] }));
}

#[test]
fn a_long_label_of_an_old_store_becomes_a_text() {
    let folder = unpack();
    let pattern = &patterns(&Store::open(folder.path().join("c")).unwrap())[0];
    assert_eq!(pattern.text.as_ref().unwrap(), &*"long ".repeat(100));
    let label = pattern.label.as_ref().unwrap().to_string();
    assert!(
        label.starts_with("long long ") && label.ends_with('…'),
        "{label}"
    );
}

#[test]
fn an_old_store_is_kept_if_something_is_damaged() {
    let folder = unpack();
    let mut path = folder.path().join("c");
    change_row(&path, &keys(&path, b'b')[0], |row| row[0] ^= 1, false);
    // The preserved copy is a complete format 0 store, so it can be migrated again.
    for _ in 0..2 {
        let migrated = patterns(&Store::open(&path).unwrap());
        assert!(
            migrated.len() == 1 && migrated[0].label.is_none(),
            "{migrated:?}"
        );
        path.push("format-0");
    }
}

#[test]
fn nodes_stay_in_sync_when_both_are_migrated() {
    let folder = unpack();
    let open = |name| Store::open(folder.path().join(name)).unwrap();
    let a = open("a");
    let b = open("b");

    for name in a.spaces().unwrap() {
        let a = a.space(&name).unwrap();
        let b = b.space(&name).unwrap();
        assert_eq!(
            a.replication().root().unwrap(),
            b.replication().root().unwrap(),
            "{name}"
        );
        assert!(
            a.replication().versions().unwrap() == b.replication().versions().unwrap(),
            "{name}"
        );
    }

    let a = a.space("default").unwrap();
    let b = b.space("default").unwrap();
    assert!(a.remove("p-01").unwrap());
    b.observe(Observation::new("p-02").episodes(["new"]).confidence(0.5))
        .unwrap();
    assert!(b.retract("many", ["late-2"]).unwrap());

    pull(&a, &b);
    pull(&b, &a);

    assert_eq!(
        a.replication().root().unwrap(),
        b.replication().root().unwrap()
    );
    assert!(
        b.get("p-01").unwrap().is_none(),
        "a removed pattern was resurrected"
    );
    assert!(a.get("p-02").unwrap().unwrap().episodes.contains("new"));
    assert!(!a.get("many").unwrap().unwrap().episodes.contains("late-2"));
}

/// Opens the database of a format 0 store. Retries, because sled holds its file lock briefly after
/// it is closed.
fn rows(store: &Path) -> sled::Db {
    loop {
        match sled::open(store.join("gen-2")) {
            Ok(rows) => return rows,
            Err(error) if error.to_string().contains("lock") => {
                thread::sleep(Duration::from_millis(10));
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// Modifies a row of a format 0 store, and recomputes its checksum if `update_checksum` is set.
/// `src/library/store/format0/rows.rs` describes keys and checksums.
fn change_row(store: &Path, key: &[u8], change: impl Fn(&mut [u8]), update_checksum: bool) {
    let rows = rows(store);
    let mut row = rows.get(key).unwrap().unwrap().to_vec();
    let end = row.len() - 8;
    change(&mut row[..end]);
    if update_checksum {
        row.truncate(end);
        let sum = row_checksum(key, &row).to_le_bytes();
        row.extend(sum);
    }
    rows.insert(key, row).unwrap();
    rows.flush().unwrap();
}

fn row_checksum(key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new_derive_key("consilience row v1");
    hasher
        .update(&(key.len() as u64).to_le_bytes())
        .update(key)
        .update(value);
    u64::from_le_bytes(hasher.finalize().as_bytes()[..8].try_into().unwrap())
}

/// Returns the keys of the first space's rows of the type `letter`.
fn keys(store: &Path, letter: u8) -> Vec<Vec<u8>> {
    let rows = rows(store);
    rows.scan_prefix([letter, 0, 0, 0, 0])
        .map(|row| row.unwrap().0.to_vec())
        .collect()
}

/// Changes the version vector entry of the first space's busiest actor, keeping checksums valid.
fn set_version_vector_entry(store: &Path, events: impl Fn(u64) -> u64) {
    let rows = rows(store);
    let versions = rows.scan_prefix([b'k', 0, 0, 0, 0]).map(Result::unwrap);
    let key = &versions.max_by_key(|(_, row)| row[0]).unwrap().0.to_vec();
    drop(rows);

    let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().unwrap());
    let difference = Cell::new(0);
    let change = |row: &mut [u8]| {
        let new = events(number(row)).to_le_bytes();
        difference.set(row_checksum(key, &new).wrapping_sub(row_checksum(key, row)));
        row.copy_from_slice(&new);
    };
    change_row(store, key, change, true);

    let change = |row: &mut [u8]| {
        let sum = number(&row[48..56]).wrapping_add(difference.get());
        row[48..56].copy_from_slice(&sum.to_le_bytes());
    };
    change_row(store, &[b'a', 0, 0, 0, 0], change, true);
}

fn dump(store: &Store) -> Vec<u8> {
    let mut dump = Vec::new();
    store.dump(&mut dump).unwrap();
    dump
}

/// Syncs two stores by exchanging dumps, and returns the patterns of the default space.
fn sync(a: &Store, b: &Store) -> Vec<Pattern> {
    b.load(&mut &dump(a)[..], None).unwrap();
    a.load(&mut &dump(b)[..], None).unwrap();
    // The last line can end with the identity of the store.
    let content = |store| {
        let dump = String::from_utf8(dump(store)).unwrap();
        let content = dump.split(",\"store\":").next().unwrap();
        content.trim_end().trim_end_matches('}').to_owned()
    };
    assert_eq!(content(a), content(b));
    patterns(a)
}

fn patterns(store: &Store) -> Vec<Pattern> {
    let mut patterns: Vec<Pattern> = store
        .space("default")
        .unwrap()
        .iter()
        .map(Result::unwrap)
        .collect();
    patterns.sort_by(|a, b| a.id.cmp(&b.id));
    patterns
}

#[test]
#[ignore = "slow"]
fn damage_in_an_old_store_deletes_nothing_on_peers() {
    let folder = unpack();
    let a = folder.path().join("a");
    let b = Store::open(folder.path().join("b")).unwrap();
    let expected = patterns(&b);
    let damaged = b"rdkabe".map(|letter| (letter, 0, false));
    // The last case has a valid checksum, but marks the record as being from a different time.
    for (letter, offset, update_checksum) in damaged.into_iter().chain([(b'd', 40, true)]) {
        let key = &keys(&a, letter)[0];
        change_row(&a, key, |row| row[offset] ^= 1, update_checksum);

        let store = Store::open(&a).unwrap();
        let readable = patterns(&store).len();
        let lost = usize::from(matches!(letter, b'r' | b'd' | b'e'));
        assert_eq!(
            readable,
            expected.len() - lost,
            "row {}",
            char::from(letter)
        );
        for name in ["FORMAT", "CURRENT", "gen-2/db"] {
            assert!(
                a.join("format-0").join(name).exists(),
                "{name} was not kept"
            );
        }
        assert_eq!(sync(&store, &b), expected, "row {}", char::from(letter));

        drop(store);
        fs::remove_dir_all(&a).unwrap();
        fs::rename(unpack().path().join("a"), &a).unwrap();
    }
}

#[test]
fn an_interrupted_sync_in_an_old_store_loses_nothing() {
    let folder = unpack();
    let a = folder.path().join("a");
    let b = Store::open(folder.path().join("b")).unwrap();

    set_version_vector_entry(&a, |events| events / 2);
    let a = Store::open(a).unwrap();
    let expected = patterns(&b);

    assert_eq!(patterns(&a), expected);
    assert_eq!(sync(&a, &b), expected);
}

#[test]
fn a_killed_migration_restarts_or_resumes() {
    if let Some(path) = child::input() {
        return drop(Store::open(path).unwrap());
    }

    let interrupted: u64 = seeds(1, 1).map(kill_migrations).sum();
    if has_default_seeds() {
        assert!(interrupted > 0, "no migration was interrupted");
    }
}

/// Kills processes that open an old store. Returns how many of them were migrating it.
fn kill_migrations(seed: u64) -> u64 {
    let mut random = Random::new(seed);
    let folder = unpack();
    let mut interrupted = 0;
    for kill in 0..size(20, 60) {
        let path = folder.path().join("a");
        let mut process = child::command(&path)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();

        thread::sleep(Duration::from_micros(random.between(0, MIGRATION_MICROS)));
        process.kill().unwrap();
        process.wait().unwrap();

        // If neither exists, the migration had not started or was already complete.
        interrupted += u64::from(path.join("migration").exists() || path.join("migrated").exists());
        if !path.join("CURRENT").exists() {
            check(folder.path(), "a", &format!("after kill {kill}"));
            fs::remove_dir_all(&path).unwrap();
            let again = unpack();
            fs::rename(again.path().join("a"), &path).unwrap();
        }
    }

    check(folder.path(), "a", "at the end");
    interrupted
}

#[test]
#[ignore = "slow"]
fn a_crash_after_any_step_of_a_migration_is_harmless() {
    const STEPS: [&str; 7] = [
        "log",
        "index",
        "network.key",
        "peers.json",
        "FORMAT",
        "CURRENT",
        "gen-2",
    ];
    for step in 0..=STEPS.len() {
        let folder = unpack();
        let other = unpack();
        let old = folder.path().join("a");
        let new = other.path().join("a");
        drop(Store::open(&new).unwrap());
        fs::create_dir(old.join("migrated")).unwrap();

        for (position, name) in STEPS.iter().enumerate() {
            let is_done = position < step;
            match *name {
                "CURRENT" if is_done => fs::remove_file(old.join(name)).unwrap(),
                "gen-2" if is_done => fs::remove_dir_all(old.join(name)).unwrap(),
                "CURRENT" | "gen-2" => {}
                _ if is_done => fs::rename(new.join(name), old.join(name)).unwrap(),
                _ => fs::rename(new.join(name), old.join("migrated").join(name)).unwrap(),
            }
        }

        check(folder.path(), "a", &format!("after step {step}"));
    }
}

#[test]
fn an_old_backup_over_a_migrated_store_deletes_nothing() {
    let folder = unpack();
    let backup = unpack();
    let path = folder.path().join("a");
    let backup = backup.path().join("a");
    Store::open(&path)
        .unwrap()
        .space("default")
        .unwrap()
        .cite("new", ["1"])
        .unwrap();

    for name in ["FORMAT", "CURRENT", "gen-2"] {
        drop(fs::remove_file(path.join(name)));
        fs::rename(backup.join(name), path.join(name)).unwrap();
    }

    let error = Store::open(&path).err().unwrap();
    assert!(error.to_string().contains("two stores"), "{error}");

    // Following the advice in the error message recovers both stores.
    let newer = folder.path().join("newer");
    let format = folder.path().join("newer/FORMAT");
    fs::create_dir(&newer).unwrap();
    for name in ["log", "index"] {
        fs::rename(path.join(name), newer.join(name)).unwrap();
    }

    check(folder.path(), "a", "afterwards");
    assert!(!format.exists());
    Maintenance::repair_directory(&newer).unwrap();
    let newer = Store::open(&newer).unwrap().space("default").unwrap();
    assert!(newer.get("new").unwrap().is_some());
}

#[test]
fn two_processes_do_not_migrate_a_store_twice() {
    let folder = unpack();
    let path = &folder.path().join("a");
    let open = || match Store::open(path) {
        Ok(_) => true,
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Locked, "{error}");
            false
        }
    };

    let opened =
        thread::scope(|scope| [scope.spawn(open), scope.spawn(open)].map(ScopedJoinHandle::join));
    assert!(opened.into_iter().any(Result::unwrap));
    check(folder.path(), "a", "afterwards");
}

#[test]
#[ignore = "needs root"]
fn an_old_store_on_a_full_disk_is_readable_until_it_can_be_migrated() {
    let folder = unpack();
    let disk = tempfile::tempdir().unwrap();
    let _mount = Mount::small_disk(disk.path(), "16m");
    copy_path(folder.path(), disk.path());
    let filler = disk.path().join("filler");
    fs::write(&filler, vec![0; 16 << 20]).unwrap_err();

    assert_is_whole_and_read_only(Store::open(disk.path().join("a")), disk.path());
    fs::remove_file(filler).unwrap();
    check(disk.path(), "a", "afterwards");
}

fn assert_is_whole_and_read_only(store: Result<Store, Error>, folder: &Path) {
    let store = store.unwrap();
    assert_eq!(migrated_parts(&store), expected(folder));
    let name = store.spaces().unwrap().remove(0);
    let write = store.existing_space(name).unwrap().cite("p", ["e"]);
    assert_eq!(write.unwrap_err().kind(), ErrorKind::ReadOnly);
    assert!(folder.join("a/CURRENT").exists() && !folder.join("a/log").exists());
}

#[test]
#[ignore = "needs root"]
fn a_read_only_old_store_is_readable_until_it_can_be_migrated() {
    let folder = unpack();
    let path = folder.path().join("a");
    assert_is_whole_and_read_only(Store::options().read_only().open(&path), folder.path());

    let read_only = Mount::read_only(&path);
    assert_is_whole_and_read_only(Store::open(&path), folder.path());
    drop(read_only);
    check(folder.path(), "a", "afterwards");

    // Deleting leftover format 0 files can be deferred, so the store opens read-only.
    fs::create_dir(path.join("migrated")).unwrap();
    fs::write(path.join("CURRENT"), "gen-1\n").unwrap();
    let read_only = Mount::read_only(&path);
    assert!(Store::open(&path).unwrap().status().unwrap().is_read_only);
    drop(read_only);
    check(folder.path(), "a", "at the end");
}
