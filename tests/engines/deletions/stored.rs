//! Deletions that the table of episodes does not have: those of format 4, and those of a space that
//! was loaded under another name.

#[path = "../../../migrations/v4/write-deletions.rs"]
mod sample;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use consilience::platform::environment::{self, Environment};
use consilience::{ErrorKind, Observation, Space, Store};
use consilience_crdt::replica::{Rule, without};
use tempfile::TempDir;

use super::{delete, model, rain, report, space};
use crate::support::delete_with_own_salt;
use crate::support::files::{delete_path, log_files};

/// Unpacks the sample. Returns the path of its store, and what the version that wrote it has read.
fn unpack() -> (TempDir, PathBuf, String) {
    let folder = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("migrations/v4/deletions.tar.gz");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive).current_dir(&folder);
    assert!(tar.status().unwrap().success());
    let reads = fs::read_to_string(folder.path().join("reads.txt")).unwrap();
    let store = folder.path().join("store");
    (folder, store, reads)
}

fn episodes(space: &Space, id: &str) -> Vec<String> {
    let pattern = space.get(id).unwrap().unwrap();
    pattern.episodes.iter().map(ToString::to_string).collect()
}

#[test]
fn an_upgraded_store_has_the_same_beliefs_without_its_index_and_with_a_damaged_log() {
    let as_it_is = |_: &Path| {};
    let without_index = |store: &Path| delete_path(&store.join("index"));
    let with_damaged_log = |store: &Path| {
        // The record is the report of a deleted episode, which only the index has retracted then.
        let file = &log_files(store)[0];
        let mut bytes = fs::read(file).unwrap();
        let found = bytes.windows(8).rposition(|text| text == b"rain-100");
        bytes[found.unwrap()] ^= 1;
        fs::write(file, bytes).unwrap();
    };
    for prepare in [as_it_is, without_index, with_damaged_log] as [fn(&Path); _] {
        let (_folder, store, expected) = unpack();
        prepare(&store);
        for _ in 0..2 {
            assert_eq!(sample::read(&store).unwrap(), expected);
        }

        let space = Store::open(&store).unwrap().space("s").unwrap();
        space.cite("note", ["rain-000", "tea-309"]).unwrap();
        assert_eq!(episodes(&space, "note"), ["rain-150", "rain-151"]);
    }
}

#[test]
fn the_sample_needs_a_search_and_this_version_writes_the_same_beliefs() {
    let (folder, store, expected) = unpack();
    let unsearched = without(Some(Rule::SearchUnchecked), || sample::read(&store));
    assert_ne!(unsearched.unwrap(), expected);

    let new = folder.path().join("new");
    sample::write(&new).unwrap();
    assert_eq!(sample::read(&new).unwrap(), expected);
}

#[test]
fn a_space_whose_retractions_cannot_be_written_fails_its_reads_until_they_are() {
    struct Disk(AtomicBool);
    impl Environment for Disk {
        fn before_log_change(&self, _bytes: usize) -> std::io::Result<()> {
            if self.0.load(Ordering::SeqCst) {
                return Err(std::io::ErrorKind::StorageFull.into());
            }
            Ok(())
        }
    }

    let is_full = Arc::new(Disk(true.into()));
    environment::enter(is_full.clone());
    let (_folder, path, expected) = unpack();
    for _ in 0..2 {
        let space = Store::open(&path).unwrap().space("s").unwrap();
        let errors = [
            space.get("note").unwrap_err(),
            space.current_beliefs().unwrap_err(),
            space.dump(&mut Vec::new()).unwrap_err(),
        ];
        for error in errors {
            assert_eq!(error.kind(), ErrorKind::Busy, "{error}");
            assert!(error.to_string().contains("free some disk space"));
        }
    }

    let store = Store::open(&path).unwrap();
    is_full.0.store(false, Ordering::SeqCst);
    let note = episodes(&store.space("s").unwrap(), "note");
    assert_eq!(note, ["rain-150", "rain-151"]);
    drop(store);
    assert_eq!(sample::read(&path).unwrap(), expected);
}

#[test]
fn a_deletion_with_its_own_salt_reaches_large_patterns_quotes_and_later_writes() {
    let [here, peer] = [space(), space()];
    let ids: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    let all: Vec<_> = ids.iter().map(String::as_str).collect();
    assert_eq!(report(&here, &[rain(&all)]).changed, 1);
    delete(&here, "299");

    for (round, deleted) in ids[..299].chunks(100).enumerate() {
        delete_with_own_salt(&peer, round as u64 / 2, &deleted[..50]).unwrap();
        model::send(&peer, &here);
        here.cite("rain", &deleted[..1]).unwrap();
        assert_eq!(episodes(&here, "rain").len(), 249 - 50 * round);
    }
    assert_eq!(here.get("rain").unwrap().unwrap().text, None);
    assert_eq!(report(&here, &[rain(&["0", "299"])]).changed, 0);
}

#[test]
fn deletions_keep_their_effect_in_a_space_with_another_name() {
    let space = space();
    assert_eq!(report(&space, &[rain(&["1", "2", "3"])]).changed, 1);
    delete(&space, "1");

    let store = Store::in_memory().unwrap();
    let moved = store.space("moved").unwrap();
    moved.trash().create().unwrap();
    let tombstones = |space: &Space| space.replication().tombstones().unwrap().unwrap();
    for pattern in &tombstones(&space) {
        let pattern = pattern.unwrap();
        let copy = Observation::new(pattern.id.as_str()).episodes(&pattern.episodes);
        tombstones(&moved).observe(copy).unwrap();
    }

    assert_eq!(report(&moved, &[rain(&["1"])]).changed, 0);
    moved.cite("note", ["1", "2", "3"]).unwrap();
    store
        .maintenance()
        .retract_episodes("moved", ["2"])
        .unwrap();
    assert_eq!(episodes(&moved, "note"), ["3"]);
}
