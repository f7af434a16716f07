//! Drops under crashes, full disks, log compaction, corruption and restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consilience::storage::{Disk, Files, Index, Log, MemoryIndex, TemporaryFiles};
use consilience::writer::{Keep, Writer};
use consilience::{Error, ErrorReason, Maintenance, Store};
use consilience_crdt::model::codec::encode;
use consilience_crdt::model::{Change, Key, Versions};
use consilience_sim::{CrashingIndex, Random};

use super::{add, assert_dropped, begin, corrupt, drop_space, finish, name, writer_of};
use crate::support::{self, seeds};

fn cite(writer: &Writer, space: &str, id: &str) -> Result<usize, Error> {
    let change = Change::CiteMissing(support::pattern(id), support::episodes(&["e"]));
    writer.write(&name(space), vec![(change, 1)])
}

fn ids(writer: &Writer, space: &str) -> BTreeSet<String> {
    let (ids, _) = writer.ids(&name(space), Key::default()).unwrap();
    ids.iter().map(ToString::to_string).collect()
}

/// The number of index rows that belong to the space with this number.
fn rows_of(index: &dyn Index, number: u16) -> usize {
    let mut count = 0;
    for kind in 0..8 {
        let prefix = [[kind].as_slice(), &number.to_be_bytes()].concat();
        let mut visit = |_: &[u8], _: &[u8]| {
            count += 1;
            Ok(true)
        };
        index.scan(&prefix, &[], &mut visit).unwrap();
    }
    count
}

fn log_size(files: &TemporaryFiles) -> u64 {
    files.list().unwrap().values().sum()
}

#[test]
#[ignore = "slow"]
fn a_crash_at_any_point_of_a_drop_leaves_the_space_whole_or_gone() {
    let files = TemporaryFiles::default();
    let index = CrashingIndex::default();
    let writer = support::writer(files.clone(), index.clone());
    for space in ["s", "other"] {
        writer.create_space(&name(space)).unwrap();
        for id in ["a", "b", "c"] {
            cite(&writer, space, id).unwrap();
        }
    }
    let removed = vec![(Change::Remove(support::pattern("c")), 0)];
    writer
        .remove(name("s"), removed.into(), Keep::Content("ada".into()))
        .unwrap();
    begin(&writer, "s").unwrap();
    index.sync().unwrap();
    let (before, spaces) = (log_size(&files), writer.spaces());
    finish(&writer, "s").unwrap();
    let after = log_size(&files);

    let torn = (before..after).map(|length| (length, 0));
    for (length, kept_rows) in torn.chain((0..16).map(|rows| (after, rows))) {
        let files = files.copy();
        files.cut(length).unwrap();
        let index = index.after_crash(kept_rows);
        let writer = support::writer(files, index.clone());
        assert_eq!(ids(&writer, "other").len(), 3);
        if length < after {
            assert_eq!(ids(&writer, "s").len(), 2);
            assert!(spaces.iter().all(|space| writer.spaces().contains(space)));
            assert_eq!(
                writer.awaits_tombstones(name("s"), consilience::writer::ReadMode::MayWrite),
                Ok(false)
            );
            cite(&writer, "s", "d").expect("the fence is gone");
        } else {
            assert_dropped(writer.create_space(&name("s")));
            let mut remaining = writer.spaces();
            remaining.retain(|space| spaces.contains(space));
            assert_eq!(remaining, ["other"]);
            assert_eq!(rows_of(&index, 0) + rows_of(&index, 2), 0, "{kept_rows}");
        }
    }
}

#[test]
fn a_full_disk_fails_a_drop_or_an_add_without_effect() {
    let files = TemporaryFiles::default();
    let writer = support::writer(files.clone(), MemoryIndex::default());
    writer.create_space(&name("s")).unwrap();
    cite(&writer, "s", "a").unwrap();

    begin(&writer, "s").unwrap();
    files.set_free(Some(20));
    let error = finish(&writer, "s").unwrap_err();
    assert_eq!(error.reason(), Some(ErrorReason::DiskFull));
    files.set_free(None);
    cite(&writer, "s", "b").unwrap();
    assert_eq!(
        (ids(&writer, "s").len(), writer.dropped_spaces().len()),
        (2, 0)
    );

    // A drop needs room for its record only.
    files.set_free(Some(200));
    drop_space(&writer, "s");
    files.set_free(Some(20));
    assert!(add(&writer, "s").is_err());
    assert_dropped(cite(&writer, "s", "c"));
    files.set_free(None);
    add(&writer, "s").unwrap();
    assert!(ids(&writer, "s").is_empty());
}

#[test]
fn random_histories_match_a_model() {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    for seed in seeds(4, 40) {
        let mut random = Random::new(seed);
        let mut files = TemporaryFiles::default();
        let mut index = CrashingIndex::default();
        let mut writer = support::writer(files.clone(), index.clone());
        let mut live = BTreeMap::<&str, BTreeSet<String>>::new();
        let mut fenced = BTreeSet::new();
        let mut dropped = BTreeSet::new();

        for step in 0..80 {
            let context = format!("seed {seed}, step {step}");
            let space = NAMES[random.below(3)];
            match random.below(14) {
                0..=3 => {
                    let id = step.to_string();
                    let patterns = live.get_mut(space).filter(|_| !fenced.contains(space));
                    assert_eq!(
                        cite(&writer, space, &id).is_ok(),
                        patterns.is_some(),
                        "{context}"
                    );
                    if let Some(patterns) = patterns {
                        patterns.insert(id);
                    }
                }
                4 | 5 => {
                    assert_eq!(begin(&writer, space).is_ok(), live.contains_key(space));
                    fenced.extend(live.contains_key(space).then_some(space));
                }
                6 | 7 => {
                    let is_fenced = fenced.remove(space);
                    assert_eq!(finish(&writer, space).is_ok(), is_fenced, "{context}");
                    if is_fenced {
                        live.remove(space);
                        dropped.insert(space);
                    }
                }
                8 | 9 => {
                    add(&writer, space).unwrap();
                    live.entry(space).or_default();
                    dropped.remove(space);
                }
                10 => {
                    writer.cancel_drop(name(space));
                    fenced.remove(space);
                }
                11 => writer.rewrite().unwrap(),
                _ => {
                    // The second process crashes too, right after it has opened the store.
                    for _ in 0..2 {
                        writer.log_size().unwrap();
                        files = files.copy();
                        index = match random.below(4) {
                            0 => CrashingIndex::default(),
                            _ => index.after_crash(random.below(40)),
                        };
                        writer = support::writer(files.clone(), index.clone());
                    }
                    fenced.clear();
                }
            }

            assert_eq!(
                writer.spaces(),
                live.keys().copied().collect::<Vec<_>>(),
                "{context}"
            );
            assert_eq!(
                writer.dropped_spaces(),
                dropped.iter().copied().collect::<Vec<_>>(),
                "{context}"
            );
            for (space, patterns) in &live {
                assert_eq!(ids(&writer, space), *patterns, "{context}");
            }
        }
        assert!(writer.verify().unwrap().is_empty());
        assert_eq!(writer.check_index().unwrap().mismatches, 0);
    }
}

#[test]
#[ignore = "slow"]
fn an_idle_store_reclaims_the_log_of_a_dropped_space() {
    const MIB: u64 = 1024 * 1024;
    for has_other_space in [false, true] {
        let files = TemporaryFiles::default();
        let writer = support::writer(files.clone(), MemoryIndex::default());
        if has_other_space {
            writer.create_space(&name("other")).unwrap();
            cite(&writer, "other", "a").unwrap();
        }
        writer.create_space(&name("s")).unwrap();
        let text = "x".repeat(60_000);
        for number in 0..450 {
            let change = support::describe(&number.to_string(), 1, support::text(&text));
            writer.write(&name("s"), vec![(change, 1)]).unwrap();
        }
        assert!(log_size(&files) > 25 * MIB);

        drop_space(&writer, "s");
        let deadline = Instant::now() + Duration::from_secs(60);
        while log_size(&files) > 8 * MIB {
            assert!(Instant::now() < deadline, "the log was not compacted");
            std::thread::sleep(Duration::from_millis(5));
        }

        drop(writer);
        let writer = support::writer(files, MemoryIndex::default());
        assert_eq!(writer.dropped_spaces(), ["s"]);
        assert_eq!(writer.spaces().len(), usize::from(has_other_space));
        assert!(!has_other_space || ids(&writer, "other").len() == 1);
    }
}

#[test]
fn space_numbers_are_reused_once_their_records_are_gone() {
    let files = TemporaryFiles::default();
    let mut log = Log::open(Arc::new(files.clone())).unwrap();
    log.append(65_533, true, &encode(&(name("other"), Versions::new())))
        .unwrap();
    log.end_write();
    log.sync().unwrap();

    let mut numbers = Vec::new();
    for cycle in 0..6 {
        let writer = support::writer(files.clone(), MemoryIndex::default());
        cite(&writer, "other", &cycle.to_string()).unwrap();
        if cycle > 0 {
            assert_eq!(ids(&writer, "s"), [(cycle - 1).to_string()].into());
            drop_space(&writer, "s");
        }
        if cycle == 4 {
            writer.rewrite().unwrap();
        }
        add(&writer, "s").unwrap();
        cite(&writer, "s", &cycle.to_string()).unwrap();
        numbers.push(writer.space(&name("s")).unwrap().number);
    }
    assert_eq!(numbers, [65_534, 0, 1, 2, 0, 1]);
}

#[test]
fn a_drop_survives_short_lived_processes_and_a_stale_index() {
    let directory = tempfile::tempdir().unwrap();
    let table = directory.path().join("index/table");
    let store = Store::open(&directory).unwrap();
    store.space("s").unwrap().cite("old", ["e"]).unwrap();
    store.status().unwrap();
    drop(store);
    let stale = fs::read(&table).unwrap();

    let store = Store::open(&directory).unwrap();
    drop_space(&writer_of(&store), "s");
    drop(store);
    for is_stale in [false, true, false] {
        if is_stale {
            fs::write(&table, &stale).unwrap();
        }
        let store = Store::open(&directory).unwrap();
        assert_dropped(store.space("s"));
        store.space("other").unwrap().cite("p", ["e"]).unwrap();
        assert_eq!(store.spaces().unwrap(), ["other"]);
    }
}

#[test]
fn a_drop_survives_the_repair_of_a_lost_format_file() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    store.space("s").unwrap().cite("p", ["e"]).unwrap();
    drop_space(&writer_of(&store), "s");
    drop(store);

    fs::remove_file(directory.path().join("FORMAT")).unwrap();
    Maintenance::repair_directory(&directory).unwrap();
    assert_dropped(Store::open(&directory).unwrap().space("s"));
}

#[test]
fn damaged_drop_records_do_not_mix_two_replicas_of_a_space() {
    for damaged_copies in 1..=2 {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(&directory).unwrap();
        store.space("s").unwrap().cite("old", ["e"]).unwrap();
        drop_space(&writer_of(&store), "s");
        add(&writer_of(&store), "s").unwrap();
        store.space("s").unwrap().cite("new", ["e"]).unwrap();
        drop(store);

        for _ in 0..damaged_copies {
            corrupt(directory.path(), "Dropped");
        }
        fs::remove_dir_all(directory.path().join("index")).unwrap();
        let store = Store::open(&directory).unwrap();
        store.maintenance().repair().unwrap();
        assert_eq!(store.spaces().unwrap(), ["s"]);
        assert_eq!(ids(&writer_of(&store), "s"), ["new".to_owned()].into());
    }
}

#[test]
fn a_drop_that_has_left_the_log_is_remembered_for_erasures_after_a_kill() {
    let files = TemporaryFiles::default();
    let index = MemoryIndex::default();
    let writer = support::writer(files.clone(), index.clone());
    writer.create_space(&name("s")).unwrap();
    cite(&writer, "s", "a").unwrap();
    drop_space(&writer, "s");
    drop(writer);

    let open = || Disk::open(Arc::new(files.clone()), Arc::new(index.clone())).unwrap();
    let dropped = |disk: &Disk| -> Vec<_> {
        let replicas = disk.dropped_replicas();
        replicas
            .map(|(number, name, _)| (number, name.clone()))
            .collect()
    };
    let mut disk = open();
    let before = dropped(&disk);
    assert_eq!(before, [(0, name("s"))]);

    let end = disk.seal_files().unwrap();
    disk.truncate(end).unwrap();
    assert_eq!(disk.retired_spaces().count(), 0);
    assert_eq!(dropped(&disk), before);
    drop(disk);
    assert_eq!(dropped(&open()), before);
}
