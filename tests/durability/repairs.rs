//! Missing data is reported truthfully, and its repair ends without undoing removals.

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use consilience::exchange::Exchanger;
use consilience::lock;
use consilience::storage::{Disk, LogDirectory, MemoryIndex, SpaceReplica, SpaceStorage};
use consilience::{ErrorKind, Monitor, Observation, Store};
use consilience_crdt::model::{Change, ReplicaId, SpaceName};
use consilience_crdt::replica::{Memory, Record, Replica, Storage};
use consilience_sim::Random;

use crate::support::files::{copy_path, delete_path, log_files, use_small_log_files};
use crate::support::{copy, describe, episodes, pattern, replica, resume, text};

/// Writes several log files.
fn fill(store: &Store) {
    let space = store.space("space").unwrap();
    for number in 0..20 {
        let note = Observation::new(number.to_string()).text(format!("{number:.<1000}"));
        space.observe(note).unwrap();
    }
}

fn dump(store: &Store) -> Vec<u8> {
    let mut dump = Vec::new();
    store.dump(&mut dump).unwrap();
    dump
}

fn health(store: &Store) -> Result<String, String> {
    Monitor::new(store, "node", None).unwrap().health()
}

/// Opens the log in `directory` without an index.
fn replay(directory: &Path, seed: u64) -> (Arc<Mutex<Disk>>, SpaceReplica) {
    let files = Arc::new(LogDirectory::open(&directory.join("log")).unwrap());
    let disk = Disk::open(files, Arc::new(MemoryIndex::default())).unwrap();
    let disk = Arc::new(Mutex::new(disk));
    let storage = SpaceStorage::open(disk.clone(), &SpaceName::new("space").unwrap()).unwrap();
    let mut random = Random::new(seed);
    let random = Box::new(move || random.number());
    let replica = Replica::open("space", ReplicaId(9), storage, random).unwrap();
    lock(&disk).commit().unwrap();
    (disk, replica)
}

fn cite(id: &str) -> Change {
    Change::CiteMissing(pattern(id), episodes(&["episode"]))
}

#[test]
#[cfg(unix)]
fn a_running_store_reports_a_deleted_log_file_and_saves_its_content() {
    use_small_log_files();
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    fill(&store);
    let backup = dump(&store);
    health(&store).unwrap();

    delete_path(&log_files(directory.path())[0]);
    assert!(health(&store).unwrap_err().contains("log file is missing"));
    assert_eq!(store.maintenance().verify().unwrap().records, 1);

    assert_eq!(store.maintenance().repair().unwrap().lost, []);
    health(&store).unwrap();
    assert_eq!(dump(&store), backup);
}

#[test]
fn a_damaged_shutdown_marker_is_not_taken_for_lost_writes() {
    let directory = tempfile::tempdir().unwrap();
    fill(&Store::open(&directory).unwrap());
    let path = directory.path().join("log/next");
    let intact = fs::read(&path).unwrap();
    for bit in 0..8 * 8 {
        let mut damaged = intact.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, damaged).unwrap();
        assert!(replay(directory.path(), 1).1.lost().is_empty(), "bit {bit}");
    }
}

/// Loses the log file with the removal of a pattern. Returns the damaged replica, a peer from
/// before the removal, and one from after it. Neither has a write that follows the removal.
fn lose_a_removal(
    directory: &Path,
    loses_unsent_write: bool,
) -> (SpaceReplica, [Replica<Memory>; 2]) {
    let (disk, mut damaged) = replay(directory, 1);
    let mut healthy = replica(2);
    damaged.write(&cite("removed"), 1).unwrap();
    healthy.pull_from(&mut damaged).unwrap();
    let stale = copy(&healthy, 3);
    lock(&disk).seal_files().unwrap();

    damaged
        .write(&Change::Remove(pattern("removed")), 1)
        .unwrap();
    damaged.write(&cite("kept"), 1).unwrap();
    healthy.pull_from(&mut damaged).unwrap();
    if loses_unsent_write {
        damaged.write(&cite("lost"), 1).unwrap();
    }
    lock(&disk).seal_files().unwrap();
    damaged.write(&cite("unsent"), 1).unwrap();
    lock(&disk).commit().unwrap();
    drop((disk, damaged));

    delete_path(&log_files(directory)[1]);
    (replay(directory, 4).1, [stale, healthy])
}

#[test]
fn writes_after_the_damage_do_not_keep_a_peer_from_repairing_it() {
    let directory = tempfile::tempdir().unwrap();
    let (mut damaged, [mut stale, mut healthy]) = lose_a_removal(directory.path(), false);
    damaged.pull_from(&mut stale).unwrap();
    assert_eq!(
        damaged.lost().len(),
        1,
        "a peer that is behind ends no repair"
    );

    damaged.pull_from(&mut healthy).unwrap();
    healthy.pull_from(&mut damaged).unwrap();
    assert_eq!((healthy.len(), healthy.lost().len()), (2, 0));
    assert_eq!(damaged.root().unwrap(), healthy.root().unwrap());
}

#[test]
fn a_peer_keeps_a_removal_that_was_lost_together_with_an_unsent_write() {
    let directory = tempfile::tempdir().unwrap();
    let (mut damaged, [_, mut healthy]) = lose_a_removal(directory.path(), true);
    for round in 0..4 {
        healthy.pull_from(&mut damaged).unwrap();
        damaged.pull_from(&mut healthy).unwrap();
        if round == 1 {
            damaged.accept_loss().unwrap();
        }
    }

    assert_eq!(healthy.get(&pattern("removed")).unwrap(), None);
    assert_eq!((healthy.len(), healthy.lost().len()), (2, 0));
    assert_eq!(damaged.root().unwrap(), healthy.root().unwrap());
}

#[test]
fn a_text_that_the_log_never_had_is_reported_until_it_is_written_again() {
    let directory = tempfile::tempdir().unwrap();
    drop(Store::open(&directory).unwrap());
    let (disk, _) = replay(directory.path(), 1);
    let change = describe("tea", 1, text("green"));
    let mut event = replica(1).write(&change, 1).unwrap().remove(0);
    event.contents.clear();
    let hash = consilience_crdt::model::codec::event_hash(&event);
    let record = Arc::new(Record::Event { event, hash });
    SpaceStorage::existing(disk.clone(), 0)
        .append(&record)
        .unwrap();
    lock(&disk).commit().unwrap();
    drop(disk);

    let store = Store::open(&directory).unwrap();
    let maintenance = store.maintenance();
    for refused in [maintenance.compact(), store.dump(&mut Vec::new())] {
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Damaged);
    }
    assert_eq!(
        maintenance.verify().unwrap().lost[0].1,
        Some(pattern("tea"))
    );

    let space = store.space("space").unwrap();
    space
        .observe(Observation::new("tea").text("green"))
        .unwrap();
    assert!(maintenance.verify().unwrap().is_empty());
    maintenance.compact().unwrap();
    let copy = Store::from_dump(&mut dump(&store).as_slice()).unwrap();
    let tea = copy.space("space").unwrap().get("tea").unwrap().unwrap();
    assert_eq!(tea.text.unwrap().as_str(), "green");
}

#[test]
#[cfg(unix)]
fn a_kill_after_a_rebuild_causes_no_second_one() {
    let directory = tempfile::tempdir().unwrap();
    let [path, killed] = ["store", "killed"].map(|name| directory.path().join(name));
    fill(&Store::open(&path).unwrap());
    delete_path(&path.join("index"));
    let _running = Store::open(&path).unwrap();
    copy_path(&path, &killed);

    let files = Arc::new(LogDirectory::open(&killed.join("log")).unwrap());
    let index = consilience::storage::SledIndex::open(&killed.join("index")).unwrap();
    assert_eq!(Disk::open(files, Arc::new(index)).unwrap().unindexed, 0);
}

#[test]
fn a_load_notices_a_fork_whichever_side_has_more_events() {
    for later_writes in 1..=3 {
        let mut original = replica(1);
        original.write(&cite("first"), 1).unwrap();
        let mut rolled_back = resume(&original, 2);
        original.write(&cite("lost-1"), 1).unwrap();
        original.write(&cite("lost-2"), 1).unwrap();
        for number in 0..later_writes {
            rolled_back.write(&cite(&number.to_string()), 1).unwrap();
        }

        let [backup, store] = [original, rolled_back].map(|replica| {
            let events = replica.events_since(&crdts::VClock::new()).unwrap();
            let store = Store::in_memory().unwrap();
            let space = store.space("space").unwrap();
            space.replication().apply(&events.unwrap()).unwrap();
            store
        });
        store.load(&mut dump(&backup).as_slice(), None).unwrap();
        assert_eq!(store.space("space").unwrap().len(), Ok(3 + later_writes));
    }
}

#[test]
fn status_and_verify_agree_about_the_settings() {
    use_small_log_files();
    // Only the first file has a setting.
    for (file, expected) in [(0, 1), (1, 0)] {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(&directory).unwrap();
        store.cluster().record_name("laptop");
        fill(&store);
        let backup = dump(&store);
        drop(store);
        delete_path(&log_files(directory.path())[file]);
        delete_path(&directory.path().join("index"));

        let store = Store::open(&directory).unwrap();
        store.maintenance().repair().unwrap();
        store.load(&mut backup.as_slice(), None).unwrap();
        let lost = store.maintenance().verify().unwrap().lost;
        let spaces = store.status().unwrap().spaces;
        let in_status: usize = spaces.iter().map(|space| space.lost).sum();
        assert_eq!((lost.len(), in_status), (expected, expected));

        for (space, _) in lost {
            assert!(health(&store).unwrap_err().contains("may have lost pins"));
            store.maintenance().accept_loss(space).unwrap();
        }
        health(&store).unwrap();
    }
}

#[test]
#[cfg(feature = "net")]
fn an_older_key_file_does_not_undo_a_rotation() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = consilience::Config::default();
    config.listen.push("/ip4/127.0.0.1/tcp/0".into());
    let store = Store::open(&directory).unwrap();
    store.cluster().connect(config.clone()).unwrap();
    let path = directory.path().join("cluster.key");
    let older = fs::read(&path).unwrap();
    store.cluster().rotate_key().unwrap();
    store.close();

    fs::write(&path, older).unwrap();
    let store = Store::open(&directory).unwrap();
    assert_eq!(store.cluster().damaged_files().len(), 1);
    let error = store.cluster().connect(config).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Damaged);
}

#[test]
fn a_backup_restores_the_text_of_a_pattern_that_has_changed_since() {
    use_small_log_files();
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    fill(&store);
    let backup = dump(&store);
    store.space("space").unwrap().cite("0", ["before"]).unwrap();
    drop(store);
    delete_path(&log_files(directory.path())[0]);

    let store = Store::open(&directory).unwrap();
    assert_ne!(store.maintenance().repair().unwrap().lost, []);
    let space = store.space("space").unwrap();
    space.cite("0", ["after"]).unwrap();
    space
        .observe(Observation::new("1").text(format!("{:.<1000}", 1)))
        .unwrap();
    assert!(space.get("0").is_err() && space.get("1").is_ok());

    store.load(&mut backup.as_slice(), None).unwrap();
    assert!(store.maintenance().verify().unwrap().is_empty());
    let restored = space.get("0").unwrap().unwrap();
    assert_eq!(restored.episodes, episodes(&["before", "after"]));
    assert!(restored.text.is_some());
}

#[test]
fn a_folder_completes_a_repair_and_keeps_the_changes_made_during_it() {
    use_small_log_files();
    let directory = tempfile::tempdir().unwrap();
    let [path, folder, key] = ["store", "folder", "key"].map(|name| directory.path().join(name));
    fs::create_dir(&folder).unwrap();
    fs::write(&key, "ab".repeat(32)).unwrap();
    let exchange = |store: &Store| Exchanger::new(store, &folder, Some(&key), None)?.run();
    let store = Store::open(&path).unwrap();
    fill(&store);
    exchange(&store).unwrap();
    drop(store);
    delete_path(&log_files(&path)[0]);
    delete_path(&path.join("index"));

    let store = Store::open(&path).unwrap();
    let space = store.space("space").unwrap();
    space.cite("unsent", ["episode"]).unwrap();
    store.maintenance().repair().unwrap();
    let erased = space.erase(["other"], Duration::ZERO);
    assert_eq!(erased.unwrap_err().kind(), ErrorKind::Damaged);
    assert!(space.remove("19").unwrap());

    exchange(&store).unwrap();
    assert!(store.maintenance().verify().unwrap().is_empty());
    assert_eq!((space.len(), space.get("19")), (Ok(20), Ok(None)));
}

#[test]
fn a_log_whose_only_file_is_empty_has_lost_the_others() {
    let directory = tempfile::tempdir().unwrap();
    fill(&Store::open(&directory).unwrap());
    lock(&replay(directory.path(), 1).0).seal_files().unwrap();
    delete_path(&log_files(directory.path())[0]);
    delete_path(&directory.path().join("index"));

    let store = Store::open(&directory).unwrap();
    assert_eq!(store.maintenance().verify().unwrap().records, 1);
}

#[test]
fn a_pull_that_meets_a_missing_first_file_falls_back_to_a_catch_up() {
    use_small_log_files();
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(&directory).unwrap();
    fill(&store);
    let peer = Store::from_dump(&mut dump(&store).as_slice()).unwrap();
    // The index knows only that this event follows the first one.
    store.space("space").unwrap().cite("new", ["e"]).unwrap();
    drop(store);
    delete_path(&log_files(directory.path())[0]);

    let store = Store::open(&directory).unwrap();
    for _ in 0..2 {
        let space = SpaceName::new("space").unwrap();
        consilience::testing::pull(&peer, &store, &space, usize::MAX).unwrap();
    }
    assert_eq!(peer.space("space").unwrap().len(), Ok(21));
}

#[test]
#[cfg(feature = "net")]
fn an_older_log_does_not_undo_a_revocation() {
    let directory = tempfile::tempdir().unwrap();
    let [path, older] = ["store", "older"].map(|name| directory.path().join(name));
    // Returns the number of decisions once the member list has been written and read.
    let revoke_new_peer = || {
        let store = Store::open(&path).unwrap();
        let mut config = consilience::Config::default();
        config.listen.push("/ip4/127.0.0.1/tcp/0".into());
        store.cluster().connect(config).unwrap();
        let peer = libp2p::PeerId::random().to_string().parse().unwrap();
        store.cluster().revoke(&peer).unwrap();
        for _ in 0..5 {
            store.status().unwrap();
            store.cluster().decisions().unwrap();
        }
        let count = store.cluster().decisions().unwrap().len();
        store.close();
        count
    };

    revoke_new_peer();
    copy_path(&path.join("log"), &older);
    revoke_new_peer();
    delete_path(&path.join("log"));
    copy_path(&older, &path.join("log"));
    assert_eq!(revoke_new_peer(), 3);
}
