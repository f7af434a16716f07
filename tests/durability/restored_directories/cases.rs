//! Particular combinations of log files, and what becomes of each file.

use consilience::writer::unknown_spaces;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use consilience::storage::{Disk, Files, Log, LogDirectory, MemoryIndex};
use consilience::{ErrorKind, Observation, Store};
use tempfile::TempDir;

use super::{ids, pull, read_log};
use crate::support::files::{copy_path, delete_path, log_files, paths_in, use_small_log_files};

fn directories() -> (TempDir, [PathBuf; 2]) {
    use_small_log_files();
    let root = tempfile::tempdir().unwrap();
    let paths = ["store", "other"].map(|name| root.path().join(name));
    (root, paths)
}

/// Four of these patterns fill a log file.
fn write(directory: &Path, numbers: std::ops::Range<usize>) -> Store {
    let store = Store::open(directory).unwrap();
    for number in numbers {
        let note = Observation::new(format!("alder-{number:02}")).text(".".repeat(1500));
        store.space("alder").unwrap().observe(note).unwrap();
    }
    store
}

fn erase(store: &Store, id: &str) -> bool {
    let nodes = store.space("alder").unwrap().erase([id], Duration::ZERO);
    nodes.unwrap()[0].is_done
}

fn strays(store: &Store) -> Vec<String> {
    store.maintenance().stray_files().unwrap()
}

#[test]
fn files_that_a_compaction_has_released_are_deleted() {
    let (_root, [path, mirror]) = directories();
    write(&path, 0..10).close();
    copy_path(&path, &mirror);
    Store::open(&path).unwrap().maintenance().compact().unwrap();
    copy_path(&path, &mirror);

    let store = Store::open(&mirror).unwrap();
    assert_eq!((ids(&store).len(), strays(&store)), (10, vec![]));
    assert_eq!(log_files(&mirror).len(), log_files(&path).len());
}

#[test]
fn a_mirror_revives_nothing_and_no_erasure_finishes_beside_its_old_files() {
    let (_root, [path, mirror]) = directories();
    write(&path, 0..2).close();
    copy_path(&path, &mirror);
    let old = fs::read(&log_files(&mirror)[0]).unwrap();
    assert!(erase(&Store::open(&path).unwrap(), "alder-00"));
    copy_path(&path, &mirror);

    let read_only = Arc::new(LogDirectory::open_read_only(&mirror.join("log")).unwrap());
    Disk::open(read_only.clone(), Arc::new(MemoryIndex::default())).unwrap();
    assert_eq!(read_only.stray_files(), log_files(&mirror)[..1]);

    let store = Store::open(&mirror).unwrap();
    assert_eq!(ids(&store), ["alder-01".into()].into());
    assert!(store.maintenance().verify().unwrap().is_empty());
    assert!(!erase(&store, "alder-01"));
    let [stray] = strays(&store).try_into().unwrap();
    assert_eq!(fs::read(&stray).unwrap(), old);

    fs::remove_file(stray).unwrap();
    assert!(erase(&store, "alder-01"));
}

#[test]
fn files_of_another_store_are_kept_even_if_they_line_up() {
    let (_root, [path, other]) = directories();
    write(&other, 10..12).close();
    write(&path, 0..2).close();
    let file = log_files(&path).remove(0);
    Store::open(&path).unwrap().maintenance().compact().unwrap();

    for count in 1..=2 {
        copy_path(&log_files(&other)[0], &file);
        let store = Store::open(&path).unwrap();
        assert_eq!((ids(&store).len(), strays(&store).len()), (2, count));
    }
}

#[test]
fn a_lost_file_that_turns_up_after_the_repair_is_kept() {
    let (_root, [path, other]) = directories();
    write(&path, 0..10).close();
    let files = read_log(&path);
    fs::rename(&log_files(&path)[1], &other).unwrap();
    Store::open(&path).unwrap().maintenance().repair().unwrap();

    for (path, bytes) in &files {
        fs::write(path, bytes).unwrap();
    }
    assert_eq!(strays(&Store::open(&path).unwrap()).len(), files.len());
}

#[test]
fn a_first_file_that_was_lost_from_a_log_without_a_recorded_start_is_never_deleted() {
    for keeps_index in [false, true] {
        let (_root, [path, other]) = directories();
        write(&path, 0..10).close();
        // Before format 5, a log can end with an extent record that has no start position.
        let mut log = Log::open(Arc::new(LogDirectory::open(&path.join("log")).unwrap())).unwrap();
        log.append(u16::MAX, true, &[]).unwrap();
        log.end_write();
        log.sync().unwrap();
        drop(log);

        let first = log_files(&path).remove(0);
        fs::rename(&first, &other).unwrap();
        if !keeps_index {
            delete_path(&path.join("index"));
        }
        write(&path, 10..11).close();
        fs::rename(&other, &first).unwrap();

        // Only the index can show that the file is missing, and thus that it belongs to the log.
        let store = Store::open(&path).unwrap();
        assert_eq!(strays(&store).len(), usize::from(!keeps_index));
        assert_eq!(ids(&store).len() == 11, keeps_index);
    }
}

#[test]
fn a_refusal_changes_no_file() {
    let (_root, [path, other]) = directories();
    write(&path, 0..6).close();
    // The first files have the same length and the same spaces.
    write(&other, 10..16).close();
    delete_path(&log_files(&other)[1]);
    copy_path(&other, &path);

    let read_all = || -> Vec<_> {
        let names = paths_in(&path).into_iter().filter(|name| name != "LOCK");
        names.map(|name| fs::read(path.join(name)).ok()).collect()
    };
    let before = read_all();
    let error = Store::open(&path).err().unwrap();
    assert!(error.to_string().contains("different histories"), "{error}");
    assert_eq!(read_all(), before);
}

#[test]
fn only_complete_writes_overlap() {
    let (_root, [path, other]) = directories();
    write(&path, 0..1).close();
    copy_path(&path, &other);
    write(&other, 1..2).close();
    let files = Arc::new(LogDirectory::open(&path.join("log")).unwrap());
    let end = files.list().unwrap()[&0];
    files.create(end).unwrap();
    write(&path, 2..3).close();

    let longer = fs::read(&log_files(&other)[0]).unwrap();
    let torn = &longer[..usize::try_from(end).unwrap() + 100];
    fs::write(&log_files(&path)[0], [torn, &[0; 5000]].concat()).unwrap();
    assert_eq!(ids(&Store::open(&path).unwrap()).len(), 2);

    fs::write(&log_files(&path)[0], longer).unwrap();
    let error = Store::open(&path).err().unwrap();
    assert!(error.to_string().contains("overlap"), "{error}");
}

#[test]
fn a_missing_tail_quarantines_no_space_and_prevents_dumps_until_it_is_repaired() {
    for is_compacted in [false, true] {
        let (_root, [path, copy]) = directories();
        let store = write(&path, 0..5);
        if is_compacted {
            store.maintenance().compact().unwrap();
        }
        store.close();
        copy_path(&path, &copy);
        write(&path, 5..6).close();
        copy_path(&path.join("log/next"), &copy.join("log/next"));

        let peer = Store::in_memory().unwrap();
        for number in 10..13 {
            let store = write(&copy, number..number + 1);
            // A compaction becomes due.
            for version in 0..4 {
                let note = Observation::new("note").text(version.to_string().repeat(9000));
                store.space("notes").unwrap().observe(note).unwrap();
            }
            let damage = store.maintenance().verify().unwrap();
            let lost = vec![(unknown_spaces(), None)];
            assert_eq!((damage.records, damage.lost), (1, lost));
            let error = store.dump(&mut Vec::new()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Damaged);

            pull(&peer, &store);
            assert_eq!(ids(&peer), ids(&store));
            peer.dump(&mut Vec::new()).unwrap();
            store.close();
            delete_path(&copy.join("index"));
        }

        let store = Store::open(&copy).unwrap();
        assert_eq!(store.maintenance().repair().unwrap().lost.len(), 1);
        store.dump(&mut Vec::new()).unwrap();
    }
}

#[test]
fn a_gap_whose_events_the_index_has_is_no_missing_tail() {
    let (_root, [path, copy]) = directories();
    write(&path, 0..6).close();
    copy_path(&path, &copy);
    write(&path, 6..7).close();
    // The log now ends inside the last event of the index, and should reach beyond the index.
    copy_path(&path.join("log/next"), &copy.join("log/next"));
    let newest = log_files(&copy).pop().unwrap();
    let bytes = fs::read(&newest).unwrap();
    fs::write(&newest, &bytes[..bytes.len() - 1000]).unwrap();

    let store = Store::open(&copy).unwrap();
    assert_eq!(store.space("alder").unwrap().len(), Ok(6));
    let lost = store.maintenance().verify().unwrap().lost;
    assert!(lost.iter().any(|(_, id)| id.is_none()), "{lost:?}");
}

#[test]
fn a_missing_file_of_snapshots_is_a_loss_although_it_has_no_events() {
    let (_root, [path, _]) = directories();
    write(&path, 0..12).maintenance().compact().unwrap();
    delete_path(&log_files(&path)[1]);
    delete_path(&path.join("index"));

    let store = Store::open(&path).unwrap();
    assert_ne!(store.maintenance().verify().unwrap().lost, []);
}
