//! Tests the replica on a real log, with an index that is stale, corrupt or missing.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};

use consilience::storage::{
    Batch, Disk, Index, Log, LogDirectory, MemoryIndex, SpaceStorage, Visit,
};
use consilience_crdt::model::{Change, Digest, Entries, EpisodeId, ReplicaId, SpaceName, Versions};
use consilience_crdt::replica::{
    Client, Memory, Next, Outcome, Replica, Request, Server, Storage, pull_with,
};
use consilience_sim::{CrashingIndex, Random};

use crate::support::{
    copy, episodes, has_default_seeds, observe, pattern, random_change, replica, resume, seeds,
    size, writer,
};

/// A store with one space, and the root and version vector that must survive a crash.
struct Store {
    disk: Arc<Mutex<Disk>>,
    replica: Replica<SpaceStorage>,
    committed: (Digest, Versions),
}

impl Store {
    fn open(folder: &Path, index: impl Index + 'static, seed: u64) -> Self {
        let files = Arc::new(LogDirectory::open(folder).unwrap());
        let disk = Arc::new(Mutex::new(Disk::open(files, Arc::new(index)).unwrap()));
        let storage = SpaceStorage::open(disk.clone(), &space()).unwrap();
        let mut random = Random::new(seed);
        let random = Box::new(move || random.number());
        let mut replica = Replica::open("space", ReplicaId(1), storage, random).unwrap();
        // If the log ends with a catch-up record, its merge is still pending.
        replica.merge_all().unwrap();
        let committed = (replica.root().unwrap(), replica.versions().clone());
        Self {
            disk,
            replica,
            committed,
        }
    }

    fn commit(&mut self) {
        self.disk.lock().unwrap().commit().unwrap();
        self.committed = (
            self.replica.root().unwrap(),
            self.replica.versions().clone(),
        );
    }
}

fn space() -> SpaceName {
    SpaceName::new("space").unwrap()
}

#[test]
fn opening_finishes_an_interrupted_merge() {
    let mut peer = replica(7);
    for number in 0..500 {
        let cite = Change::CiteMissing(pattern(&number.to_string()), episodes(&["e"]));
        peer.write(&cite, 1).unwrap();
    }
    peer.truncate(peer.storage().log_end()).unwrap();

    let folder = tempfile::tempdir().unwrap();
    let index = MemoryIndex::default();
    let mut store = Store::open(folder.path(), index.clone(), 1);
    let mut client = Client::default();
    pull_with(&mut peer, |response| match response {
        None => client.pull(&store.replica),
        Some(response) => client.receive(&mut store.replica, response),
    })
    .unwrap();
    store.commit();
    assert!(store.replica.is_merging());
    drop(store);

    for index in [index, MemoryIndex::default()] {
        let writer = writer(LogDirectory::open(folder.path()).unwrap(), index);
        let (ids, _) = writer.ids(&space(), Digest::default()).unwrap();
        assert_eq!(ids.len(), 500);
        assert_eq!(
            writer.totals(&space()).unwrap(),
            (peer.root().unwrap(), 500)
        );
    }
}

#[test]
fn commits_survive_crashes_and_a_lost_index() {
    let mut forks = 0;
    for seed in seeds(2, 50) {
        let folder = tempfile::tempdir().unwrap();
        let mut random = Random::new(seed);
        let mut index = CrashingIndex::default();
        let mut store = Store::open(folder.path(), index.clone(), seed);
        let mut peer: Replica<Memory> = replica(1_000 + seed);

        for time in 0..60 {
            match random.below(20) {
                0..=9 => drop(
                    store
                        .replica
                        .write(&random_change(&mut random), time)
                        .unwrap(),
                ),
                10 | 11 => drop(peer.write(&random_change(&mut random), time).unwrap()),
                12 => {
                    // Clone the peer's process, so that two processes write with the same actor.
                    let mut clone = resume(&peer, seed * 100 + time);
                    clone.write(&random_change(&mut random), time).unwrap();
                    store.replica.pull_from(&mut clone).unwrap();
                    peer.write(&random_change(&mut random), time + 1).unwrap();
                }
                13 | 14 => {
                    store.replica.pull_from(&mut copy(&peer, 3)).unwrap();
                }
                15 => {
                    store.commit();
                    peer.pull_from(&mut store.replica).unwrap();
                }
                16 => peer.truncate(random.between(0, 40)).unwrap(),
                17 => {
                    let end = store.replica.storage().log_end();
                    store.replica.truncate(random.between(0, end)).unwrap();
                    store.commit();
                }
                18 => store.commit(),
                _ => {
                    let expected = store.committed.clone();
                    drop(store);
                    index = match random.below(3) {
                        0 => CrashingIndex::default(),
                        _ => index.after_crash(random.below(40)),
                    };
                    store = Store::open(folder.path(), index.clone(), seed * 100 + time);
                    let recovered = (
                        store.replica.root().unwrap(),
                        store.replica.versions().clone(),
                    );
                    assert_eq!(recovered, expected, "seed {seed}, step {time}");
                    let versions = store.replica.versions().clone();
                    drop(store);
                    store = Store::open(folder.path(), index.clone(), seed * 100 + time + 60);
                    assert_eq!(
                        *store.replica.versions(),
                        versions,
                        "seed {seed}, step {time}"
                    );
                }
            }
            if random.percent(30) {
                store.commit();
            }
        }

        store.commit();
        for _ in 0..3 {
            peer.pull_from(&mut store.replica).unwrap();
            store.replica.pull_from(&mut peer).unwrap();
        }

        assert_eq!(
            store.replica.root().unwrap(),
            peer.root().unwrap(),
            "seed {seed}"
        );
        forks += store.replica.forks().len();
    }
    if has_default_seeds() {
        assert!(forks > 0);
    }
}

#[test]
fn a_log_truncated_during_a_catch_up_restores_everything() {
    for truncated_after in 0..6 {
        let mut to = replica(1);
        let mut from = replica(2);
        to.write(&observe("rain", &["1"], "rain", &[1.0]), 1)
            .unwrap();
        from.write(&observe("rain", &["2"], "rain", &[2.0]), 1)
            .unwrap();
        // The truncated log can no longer serve a pull, which forces a catch-up.
        from.truncate(u64::MAX).unwrap();

        let mut client = Client::default();
        let mut server = Server::default();
        let mut next = client.pull(&to).unwrap();
        for step in 0.. {
            match next {
                Next::Done(_) => break,
                Next::Wait => {}
                Next::Send(requests) => {
                    for request in requests {
                        server.receive(&mut from, request).unwrap();
                    }
                }
            }
            if step == truncated_after {
                to.truncate(u64::MAX).unwrap();
            }
            let response = server.next(&from).unwrap().unwrap();
            next = client.receive(&mut to, response).unwrap();
        }
        to.merge_all().unwrap();

        for until in to.storage().log_start()..=to.storage().log_end() {
            let mut cut = resume(&to, 3);
            cut.truncate(until).unwrap();
            let mut storage = cut.storage().clone();
            storage.set_index(None);
            let mut restored =
                Replica::open("space", ReplicaId(1), storage, Box::new(|| 4)).unwrap();
            restored.merge_all().unwrap();
            assert_eq!(
                restored.root().unwrap(),
                to.root().unwrap(),
                "{truncated_after}, {until}"
            );
        }
    }
}

/// All spaces share one log, so truncating one space reads the records of the others.
#[test]
fn truncating_does_not_copy_the_records_of_other_spaces() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), MemoryIndex::default(), 1);
    let other = SpaceStorage::open(store.disk.clone(), &SpaceName::new("other").unwrap()).unwrap();
    let mut other = Replica::open("other", ReplicaId(1), other, Box::new(|| 2)).unwrap();
    for number in 0..1_000 {
        other
            .write(
                &Change::CiteMissing(pattern(&format!("{number}")), episodes(&["e"])),
                1,
            )
            .unwrap();
    }
    store.commit();

    let before = store.replica.storage().log_end();
    store.replica.truncate(before).unwrap();
    let written = store.replica.storage().log_end() - before;
    assert!(written < 100, "an empty space has written {written} bytes");
}

/// The next process would mistake a gap for corruption and replay outdated records.
#[test]
fn a_file_that_cannot_be_deleted_leaves_no_gap_in_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let open = || Log::open(Arc::new(LogDirectory::open(folder.path()).unwrap())).unwrap();
    let mut log = open();
    for _ in 0..3 {
        log.start_file().unwrap();
        log.append(0, false, b"record").unwrap();
        log.end_write();
        log.sync().unwrap();
    }

    // Make the deletion of the first file fail by replacing it with a directory.
    let first = log_files(folder.path()).remove(0);
    let aside = folder.path().join("aside");
    std::fs::rename(&first, &aside).unwrap();
    std::fs::create_dir(&first).unwrap();
    log.release_files(u64::MAX);
    log.truncate(u64::MAX).unwrap_err();
    std::fs::remove_dir(&first).unwrap();
    std::fs::rename(&aside, &first).unwrap();

    assert_eq!(log.verify().unwrap(), [0; 0]);
    log.truncate(u64::MAX).unwrap();
    assert_eq!(open().verify().unwrap(), [0; 0]);
    assert_eq!(log_files(folder.path()).len(), 1);
}

#[test]
fn a_crashed_index_holds_a_prefix_of_its_changes() {
    let index = CrashingIndex::default();
    let row = |key: u8, value: u8| ([key].into(), Some([value].into()));
    let batch = |value: u8| [row(1, value), row(2, value)].into();
    index.apply(&batch(1)).unwrap();
    index.sync().unwrap();
    index.apply(&batch(2)).unwrap();

    for (kept, expected) in [(0, [1, 1]), (1, [2, 1]), (2, [2, 2])] {
        let index = index.after_crash(kept);
        let mut rows = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.push((key[0], value[0]));
            Ok(true)
        };
        index.scan(&[], &[], &mut visit).unwrap();
        assert_eq!(rows, [(1, expected[0]), (2, expected[1])]);
    }
}

/// The directory of the only generation in an index directory.
fn sled_directory(index: &Path) -> std::path::PathBuf {
    let mut entries = std::fs::read_dir(index).unwrap();
    entries.next().unwrap().unwrap().path()
}

/// The log restores every pattern, whatever happens to sled's files.
#[test]
#[ignore = "slow"]
fn sled_files_can_be_missing_empty_or_stale() {
    use consilience::storage::SledIndex;
    use std::fs;

    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let index = folder.path().join("index");
    let old = folder.path().join("old");
    let open = |seed| Store::open(&log, SledIndex::open(&index).unwrap(), seed);
    let copy_files = |from: &Path, to: &Path| {
        fs::create_dir_all(to).unwrap();
        for entry in fs::read_dir(from).unwrap().map(|entry| entry.unwrap()) {
            if entry.file_type().unwrap().is_file() {
                fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
            }
        }
    };

    // Write 1,000 patterns (16 MB) twice, so that old log files can be deleted.
    let count = 1_000;
    let write = |store: &mut Store, round: u8| {
        for number in 0..count {
            let embedding = vec![f32::from(round) + 0.5; 4_096];
            let change = observe(&format!("{number}"), &["e"], "rain", &embedding);
            store.replica.write(&change, u64::from(round)).unwrap();
            if number % 100 == 0 {
                store.commit();
            }
        }
        store.commit();
    };

    let mut store = open(1);
    write(&mut store, 1);
    drop(store);
    copy_files(&sled_directory(&index), &old);

    let mut store = open(2);
    write(&mut store, 2);
    store.replica.truncate(count * 20_000).unwrap();
    store.commit();
    assert!(
        store.replica.storage().log_start() > 0,
        "no log file was deleted"
    );
    let root = store.replica.root().unwrap();
    drop(store);

    let damages: [&dyn Fn(); 4] = [
        &|| fs::remove_dir_all(&index).unwrap(),
        &|| {
            for entry in fs::read_dir(sled_directory(&index))
                .unwrap()
                .map(|entry| entry.unwrap().path())
            {
                if entry.is_file() {
                    fs::write(entry, []).unwrap();
                }
            }
        },
        &|| {
            fs::remove_dir_all(&index).unwrap();
            copy_files(&old, &index);
        },
        &|| fs::write(sled_directory(&index).join("db"), vec![7; 100_000]).unwrap(),
    ];

    for (number, damage) in damages.iter().enumerate() {
        damage();
        let store = open(3);
        assert_eq!(store.replica.root().unwrap(), root, "damage {number}");
        let pattern = store.replica.get(&pattern("7")).unwrap().unwrap();
        assert_eq!(pattern.embedding.map(|values| values.len()), Some(4_096));
        drop(store);
    }
}

/// An index that fails to read one row until it is cleared.
#[derive(Clone, Default)]
struct Damaged {
    inner: MemoryIndex,
    damaged_key: Arc<Mutex<Option<Vec<u8>>>>,
}

impl Index for Damaged {
    fn get(&self, key: &[u8]) -> std::io::Result<Option<Vec<u8>>> {
        let is_damaged = self.damaged_key.lock().unwrap().as_deref() == Some(key);
        if is_damaged {
            Err(std::io::ErrorKind::InvalidData.into())
        } else {
            self.inner.get(key)
        }
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> std::io::Result<()> {
        self.inner.scan(prefix, from, visit)
    }

    fn apply(&self, batch: &Batch) -> std::io::Result<()> {
        self.inner.apply(batch)
    }

    fn sync(&self) -> std::io::Result<()> {
        self.inner.sync()
    }

    fn clear(&self) -> std::io::Result<()> {
        *self.damaged_key.lock().unwrap() = None;
        self.inner.clear()
    }
}

#[test]
fn a_damaged_row_is_reported_and_the_index_rebuilt() {
    let folder = tempfile::tempdir().unwrap();
    let index = Damaged::default();
    let mut store = Store::open(folder.path(), index.clone(), 1);
    for id in ["p", "q"] {
        store
            .replica
            .write(&observe(id, &["e"], "rain", &[1.0]), 1)
            .unwrap();
        store.commit();
    }
    let root = store.replica.root().unwrap();
    drop(store);

    // The longest row belongs to a pattern.
    let mut longest = (0, None);
    let mut visit = |key: &[u8], value: &[u8]| {
        longest = longest.clone().max((value.len(), Some(key.to_vec())));
        Ok(true)
    };
    index.scan(&[], &[], &mut visit).unwrap();
    *index.damaged_key.lock().unwrap() = longest.1;

    let mut store = Store::open(folder.path(), index.clone(), 2);
    let errors = ["p", "q"].map(|id| store.replica.get(&pattern(id)).is_err());
    assert!(errors.contains(&true), "the damaged row was not read");
    // Once the index is known to be corrupt, all reads from it fail.
    assert!(store.replica.get(&pattern("p")).is_err() && store.replica.get(&pattern("q")).is_err());
    // The patterns are not lost, so the log must keep them.
    let end = store.replica.storage().log_end();
    store.replica.truncate(end).unwrap_err();

    drop(store);
    let store = Store::open(folder.path(), index, 3);
    assert_eq!(store.replica.root().unwrap(), root);
    assert!(
        ["p", "q"]
            .iter()
            .all(|id| store.replica.get(&pattern(id)).unwrap().is_some())
    );
}

/// Flips one bit in sled's files while the store is closed. Some flips are detected when the store
/// opens. Others are detected when a row is read, and then the store must be reopened.
#[test]
fn a_bit_flip_in_sled_loses_nothing() {
    seeds(1, 1).for_each(flip_bits_in_sled);
}

fn flip_bits_in_sled(seed: u64) {
    use consilience::storage::SledIndex;

    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let index = folder.path().join("index");
    let open = |seed| -> std::io::Result<Store> {
        let files = Arc::new(LogDirectory::open(&log)?);
        let index = Arc::new(SledIndex::open(&index)?);
        let disk = Arc::new(Mutex::new(Disk::open(files, index)?));
        let storage = SpaceStorage::open(disk.clone(), &space())?;
        let mut random = Random::new(seed);
        let random = Box::new(move || random.number());
        let replica = Replica::open("space", ReplicaId(1), storage, random);
        let replica = replica.map_err(std::io::Error::other)?;
        Ok(Store {
            disk,
            committed: (replica.root().unwrap(), replica.versions().clone()),
            replica,
        })
    };

    let mut store = open(1).unwrap();
    for number in 0..200_u8 {
        let embedding = [0.5, f32::from(number)];
        store
            .replica
            .write(
                &observe(&format!("{number}"), &["e"], "rain", &embedding),
                1,
            )
            .unwrap();
    }
    store.commit();
    store.replica.storage_mut().sync_index().unwrap();
    let root = store.replica.root().unwrap();
    drop(store);

    let mut random = Random::new(seed);
    for place in 0..size(2, 50) {
        let path = sled_directory(&index).join("db");
        let mut bytes = std::fs::read(&path).unwrap();
        // Most of the file is zeros, so choose a bit in the used part.
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        bytes[random.below(used + 1)] ^= 1 << random.below(8);
        std::fs::write(&path, bytes).unwrap();

        let is_intact = |store: &Store| {
            let get = |number| store.replica.get(&pattern(&format!("{number}")));
            store.replica.root().unwrap() == root
                && (0..200).all(|number| get(number).is_ok_and(|stored| stored.is_some()))
        };
        let opened = (0..3).find(|attempt| {
            let store = open(10 * place + attempt);
            store.as_ref().is_ok_and(is_intact)
        });
        let error = open(9_999).map(|_| ()).err();
        assert!(
            opened.is_some(),
            "position {place}: the index was not rebuilt: {error:?}"
        );
    }
}

/// Flips one bit in the log of a closed store, at each of 200 random positions.
#[test]
#[ignore = "slow"]
fn a_bit_flip_in_the_log_loses_at_most_one_record() {
    let folder = tempfile::tempdir().unwrap();
    let index = CrashingIndex::default();
    let mut store = Store::open(folder.path(), index.clone(), 1);
    for number in 0..200_u8 {
        let embedding = [0.5, f32::from(number)];
        store
            .replica
            .write(
                &observe(&format!("{number}"), &["e"], "rain", &embedding),
                1,
            )
            .unwrap();
        store.commit();
    }
    store.replica.storage_mut().sync_index().unwrap();

    let root = store.replica.root().unwrap();
    let mut peer = replica(2);
    peer.pull_from(&mut store.replica).unwrap();
    drop(store);

    let path = folder.path().join("00000000000000000000.log");
    let intact = std::fs::read(&path).unwrap();
    let mut random = Random::new(1);
    for place in 0..200 {
        let damaged = tempfile::tempdir().unwrap();
        let mut bytes = intact.clone();
        let offset = random.below(bytes.len());
        bytes[offset] ^= 1 << random.below(8);
        std::fs::write(damaged.path().join("00000000000000000000.log"), bytes).unwrap();

        let mut store = Store::open(damaged.path(), index.copy(), 100 + place);
        assert_eq!(
            store.disk.lock().unwrap().log().verify().unwrap().len(),
            1,
            "byte {offset}"
        );
        store.replica.rewrite_log().unwrap();
        assert_eq!(
            store.disk.lock().unwrap().log().verify().unwrap(),
            [] as [u64; 0]
        );
        assert!(
            store.replica.lost().len() <= 1,
            "byte {offset} cost {:?}",
            store.replica.lost()
        );

        let readable = (0..200)
            .filter(|number| {
                let stored = store.replica.get(&pattern(&format!("{number}")));
                stored.is_ok_and(|stored| stored.unwrap().embedding.is_some())
            })
            .count();
        assert_eq!(readable + store.replica.lost().len(), 200);

        // A pull from the peer restores the lost pattern.
        store.replica.pull_from(&mut peer).unwrap();
        assert_eq!(
            (store.replica.root().unwrap(), store.replica.lost().len()),
            (root, 0),
            "byte {offset}"
        );
    }
}

/// The index of an open store is intact, but one record of its log is damaged.
#[test]
fn peers_get_everything_but_the_damaged_pattern() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), MemoryIndex::default(), 1);
    let mut peer = replica(2);
    for number in 0..20_u8 {
        let embedding = [0.5, f32::from(number)];
        store
            .replica
            .write(
                &observe(&format!("{number}"), &["e"], "rain", &embedding),
                1,
            )
            .unwrap();
    }
    store.commit();

    let path = &log_files(folder.path())[0];
    let mut bytes = std::fs::read(path).unwrap();
    let embedding = 13_f32.to_le_bytes();
    let offset = bytes
        .windows(4)
        .position(|window| window == embedding)
        .unwrap();
    bytes[offset] ^= 1;
    std::fs::write(path, bytes).unwrap();

    // The first pull stops at the damaged record. The second one falls back to a catch-up.
    for _ in 0..2 {
        peer.pull_from(&mut store.replica).unwrap();
    }
    let readable = |peer: &Replica<Memory>| {
        (0..20)
            .filter(|number| matches!(peer.get(&pattern(&format!("{number}"))), Ok(Some(_))))
            .count()
    };
    assert_eq!((readable(&peer), peer.lost().len()), (19, 1));

    // Further pulls transfer nothing.
    let outcome = peer.pull_from(&mut store.replica).unwrap();
    assert_eq!(outcome, Outcome::UpToDate { has_all: true });

    // The damaged record does not prevent log truncation.
    let end = store.replica.storage().log_end();
    store.replica.truncate(end).unwrap();
    assert_eq!(store.replica.lost().len(), 1);
}

/// Returns the log files in a directory, oldest first.
fn log_files(folder: &Path) -> Vec<std::path::PathBuf> {
    let files = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files
        .filter(|path| path.extension() == Some("log".as_ref()))
        .collect();
    files.sort();
    files
}

/// Flips one random bit in the log of a closed store.
fn damage(folder: &Path, random: &mut Random) {
    let files = log_files(folder);
    let path = &files[random.below(files.len())];
    let mut bytes = std::fs::read(path).unwrap();
    if !bytes.is_empty() {
        let offset = random.below(bytes.len());
        bytes[offset] ^= 1 << random.below(8);
        std::fs::write(path, bytes).unwrap();
    }
}

/// Returns the episodes of all patterns, including patterns marked as lost.
fn all_episodes<S: Storage>(replica: &Replica<S>) -> BTreeSet<EpisodeId> {
    let entries = (0..8).map(|id| replica.entries(&pattern(&format!("{id}"))).unwrap());
    let episodes = |entries: Entries| {
        entries
            .iter()
            .flat_map(|(_, entry)| entry.episodes.clone())
            .collect::<Vec<_>>()
    };
    entries.flat_map(episodes).collect()
}

/// A store with a damaged log and no index cannot tell which data it has lost. Its peers must not
/// interpret the missing data as removals.
#[test]
fn a_damaged_log_without_its_index_deletes_nothing_elsewhere() {
    for seed in seeds(8, 200) {
        let folder = tempfile::tempdir().unwrap();
        let mut random = Random::new(seed);
        let mut store = Store::open(folder.path(), MemoryIndex::default(), 3 * seed + 1);
        let mut peers = [replica(3 * seed + 2), replica(3 * seed + 3)];
        let mut seen = [BTreeSet::new(), BTreeSet::new()];

        for time in 0..60 {
            let id = pattern(&format!("{}", random.below(8)));
            let cite = Change::CiteMissing(id, episodes(&[&format!("{time}")]));
            let peer = random.below(2);
            match random.below(16) {
                0..=3 => drop(store.replica.write(&cite, time).unwrap()),
                4..=6 => drop(peers[peer].write(&cite, time).unwrap()),
                7 | 8 => drop(store.replica.pull_from(&mut peers[peer]).unwrap()),
                9 | 10 => drop(peers[peer].pull_from(&mut store.replica).unwrap()),
                11 => {
                    let [first, second] = &mut peers;
                    first.pull_from(second).unwrap();
                }
                12 | 13 => peers[peer].truncate(random.between(0, 40)).unwrap(),
                14 => {
                    let end = store.replica.storage().log_end();
                    store.replica.truncate(random.between(0, end)).unwrap();
                }
                _ => {
                    drop(store);
                    damage(folder.path(), &mut random);
                    store = Store::open(folder.path(), MemoryIndex::default(), 1_000_000 + time);
                }
            }
            store.commit();

            for (peer, seen) in peers.iter().zip(&mut seen) {
                let current = all_episodes(peer);
                assert!(
                    current.is_superset(seen),
                    "seed {seed}, step {time}: {seen:?}, {current:?}"
                );
                *seen = current;
            }
        }

        let [first, second] = &mut peers;
        for round in 0..6 {
            store.replica.pull_from(first).unwrap();
            store.replica.pull_from(second).unwrap();
            first.pull_from(&mut store.replica).unwrap();
            second.pull_from(&mut store.replica).unwrap();
            if round == 2 {
                // Give up on data that no peer has.
                store.replica.accept_loss().unwrap();
                first.accept_loss().unwrap();
                second.accept_loss().unwrap();
            }
        }

        assert_eq!(
            [first.root().unwrap(), second.root().unwrap()],
            [store.replica.root().unwrap(); 2],
            "seed {seed}"
        );
        let current = all_episodes(first);
        assert!(
            seen.iter().all(|seen| current.is_superset(seen)),
            "seed {seed}: {seen:?}, {current:?}"
        );
    }
}

/// If a peer has all the data, a damaged log without an index loses nothing, whether the patterns
/// arrived as events or through a catch-up.
#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_peer_restores_a_damaged_log_without_its_index() {
    for is_catch_up in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let mut peer = replica(1);
        for number in 0..50_u8 {
            let embedding = [0.5, f32::from(number)];
            peer.write(
                &observe(&format!("{number}"), &["e"], "rain", &embedding),
                1,
            )
            .unwrap();
        }
        if is_catch_up {
            peer.truncate(u64::MAX).unwrap();
        }

        let mut store = Store::open(folder.path(), MemoryIndex::default(), 2);
        store.replica.pull_from(&mut peer).unwrap();
        store.commit();

        // Append another record, so that corruption cannot be mistaken for a torn write.
        store
            .replica
            .write(&observe("last", &["e"], "rain", &[1.0]), 1)
            .unwrap();
        store.commit();
        peer.pull_from(&mut store.replica).unwrap();
        drop(store);

        let files = log_files(folder.path());
        let mut random = Random::new(1);
        let intact = std::fs::read(&files[0]).unwrap();
        for place in 0..100 {
            std::fs::write(&files[0], &intact).unwrap();
            damage(folder.path(), &mut random);
            let mut store = Store::open(folder.path(), MemoryIndex::default(), 100 + place);
            let mut peer = copy(&peer, 3);
            store
                .replica
                .write(&observe("new", &["e"], "rain", &[1.0]), 1)
                .unwrap();

            for _ in 0..3 {
                peer.pull_from(&mut store.replica).unwrap();
                store.replica.pull_from(&mut peer).unwrap();
            }
            assert_eq!(
                store.replica.root().unwrap(),
                peer.root().unwrap(),
                "place {place}"
            );
            assert_eq!((peer.len(), peer.lost().len()), (52, 0), "place {place}");
        }
    }
}

#[test]
fn a_pull_after_a_bulk_write_sends_all_rows_instead_of_scanning_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), MemoryIndex::default(), 1);
    // An engine writes under its own actor, whose row never changes afterwards.
    let report = observe("reported", &["e"], "label", &[1.0]);
    store.replica.report(&report, 1).unwrap();

    let mut client = Client::default();
    let mut server = Server::default();
    let mut peer = replica(2);
    let mut rows_after_writing = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            let change = observe(&format!("p{number}"), &["e"], "label", &[1.0; 4096]);
            store.replica.write(&change, 1).unwrap();
        }
        store.commit();

        let mut next = client.pull(&store.replica).unwrap();
        if matches!(&next, Next::Send(requests) if matches!(requests[..], [Request::Check { .. }]))
        {
            let buckets = crate::support::ask(&mut server, &mut peer, next);
            next = client.receive(&mut store.replica, buckets).unwrap();
        }
        let Next::Send(mut requests) = next else {
            panic!("expected a request");
        };
        let request = requests.remove(0);
        let Request::Pull { versions, .. } = &request else {
            panic!("expected a pull");
        };
        let rows = versions.len();

        server.receive(&mut peer, request).unwrap();
        while let Some(response) = server.next(&peer).unwrap() {
            client.receive(&mut store.replica, response).unwrap();
        }
        rows
    };

    assert_eq!(rows_after_writing(0..1), 2);
    assert_eq!(rows_after_writing(1..10), 1);
    assert_eq!(rows_after_writing(10..100), 2);
    assert_eq!(rows_after_writing(100..100), 0);
}

#[test]
fn patterns_that_a_peer_restores_during_a_repair_survive_a_replay() {
    let cite = |id: &str| Change::CiteMissing(pattern(id), episodes(&["e"]));
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::open(folder.path(), MemoryIndex::default(), 1);
    for id in ["before", "damaged", "after"] {
        store.replica.write(&cite(id), 1).unwrap();
        store.commit();
    }
    let mut peer = replica(2);
    peer.pull_from(&mut store.replica).unwrap();
    peer.write(&cite("new"), 1).unwrap();
    peer.truncate(u64::MAX).unwrap();
    drop(store);

    let path = folder.path().join("00000000000000000000.log");
    let mut bytes = std::fs::read(&path).unwrap();
    let offset = bytes.windows(7).position(|id| id == b"damaged").unwrap();
    bytes[offset] ^= 1;
    std::fs::write(path, bytes).unwrap();

    let mut store = Store::open(folder.path(), MemoryIndex::default(), 3);
    let mut rewrite = store.replica.cut_log().unwrap();
    store.replica.pull_from(&mut peer).unwrap();
    while store.replica.step_rewrite(&mut rewrite).unwrap() {}
    assert_eq!(store.replica.root().unwrap(), peer.root().unwrap());
    drop(store);

    let replayed = Store::open(folder.path(), MemoryIndex::default(), 4);
    assert_eq!(replayed.replica.root().unwrap(), peer.root().unwrap());
}
