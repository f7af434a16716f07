//! Fails each read of the log in turn, while a store recovers from a crash or is in use.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use consilience::lock;
use consilience::storage::{Disk, Files, SpaceStorage, TemporaryFiles};
use consilience::tombstone;
use consilience::writer::{Identity, IndexSource, Keep, Writer};
use consilience_crdt::model::{Change, Digest, Observation, ReplicaId, SpaceName};
use consilience_crdt::replica::{Memory, Replica};
use consilience_sim::CrashingIndex;
use itertools::Itertools;

use crate::support::{self, episodes, pattern, replica, text};

/// A log in which some consecutive reads fail.
struct FlakyLog {
    files: TemporaryFiles,
    reads: AtomicUsize,
    failing_reads: Range<usize>,
}

impl FlakyLog {
    /// Copies `files`. Exactly one read of the copy fails.
    fn new(files: &TemporaryFiles, failing_read: usize) -> Arc<Self> {
        Self::with_outage(files, failing_read..failing_read.saturating_add(1))
    }

    fn with_outage(files: &TemporaryFiles, failing_reads: Range<usize>) -> Arc<Self> {
        Arc::new(Self {
            files: files.copy(),
            reads: AtomicUsize::new(0),
            failing_reads,
        })
    }

    fn open(self: &Arc<Self>, index: &CrashingIndex) -> Option<Writer> {
        let source = IndexSource::Open(Arc::new(index.clone()));
        Writer::open(self.clone(), source, Identity::new().unwrap(), 0).ok()
    }

    fn has_failed(&self) -> bool {
        self.reads.load(Ordering::Relaxed) > self.failing_reads.start
    }
}

impl Files for FlakyLog {
    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.reads.fetch_add(1, Ordering::Relaxed);
        if self.failing_reads.contains(&read) {
            return Err(io::Error::other("too many open files"));
        }
        self.files.read(at, buffer)
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.files.write(at, bytes)
    }

    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        self.files.list()
    }

    fn create(&self, start: u64) -> io::Result<()> {
        self.files.create(start)
    }

    fn delete(&self, start: u64) -> io::Result<()> {
        self.files.delete(start)
    }

    fn cut(&self, at: u64) -> io::Result<()> {
        self.files.cut(at)
    }

    fn free(&self) -> io::Result<u64> {
        self.files.free()
    }
}

/// Returns a log with a snapshot, events and merges, the index after each commit, and the root.
fn history(space: &SpaceName) -> (TemporaryFiles, Vec<CrashingIndex>, Digest) {
    let files = TemporaryFiles::default();
    let index = CrashingIndex::default();
    let disk = Disk::open(Arc::new(files.clone()), Arc::new(index.clone())).unwrap();
    let disk = Arc::new(Mutex::new(disk));
    let storage = SpaceStorage::open(disk.clone(), space).unwrap();
    let mut own = Replica::open(space.as_str(), ReplicaId(1), storage, Box::new(|| 1)).unwrap();
    let mut indexes = vec![CrashingIndex::default()];
    let mut commit = || {
        lock(&disk).commit().unwrap();
        indexes.push(index.copy());
    };

    let cite = |id, episode| Change::CiteMissing(pattern(id), episodes(&[episode]));
    own.write(&cite("p", "first"), 1).unwrap();
    commit();
    own.rewrite_log().unwrap();
    commit();

    let mut peer = replica(2);
    for id in ["p", "q"] {
        own.write(&cite(id, "own"), 2).unwrap();
        commit();
        peer.write(&cite(id, "merged"), 2).unwrap();
        peer.rewrite_log().unwrap();
        own.pull_from(&mut peer).unwrap();
        commit();
    }
    (files, indexes, own.root().unwrap())
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_read_error_during_recovery_loses_nothing() {
    let space = SpaceName::new("space").unwrap();
    let (files, indexes, root) = history(&space);
    for (commits, index) in indexes.iter().enumerate() {
        for failing_read in 0.. {
            let case = format!("read {failing_read} fails, {commits} commits are indexed");
            let index = index.copy();
            let log = FlakyLog::new(&files, failing_read);

            // This process may report the error, but the next one has to find everything.
            if let Some(writer) = log.open(&index)
                && let Ok(totals) = writer.totals(&space)
            {
                assert_eq!(totals, (root, 2), "{case}");
            }
            let writer = support::writer(log.files.clone(), index);
            assert_eq!(writer.totals(&space).unwrap(), (root, 2), "{case}");

            if !log.has_failed() {
                break;
            }
        }
    }
}

/// Returns a log of two files, the index after each commit, and a position in each event.
fn history_of_two_files(space: &SpaceName) -> (TemporaryFiles, Vec<CrashingIndex>, Vec<u64>) {
    let files = TemporaryFiles::default();
    let index = CrashingIndex::default();
    let disk = Disk::open(Arc::new(files.clone()), Arc::new(index.clone())).unwrap();
    let disk = Arc::new(Mutex::new(disk));
    let storage = SpaceStorage::open(disk.clone(), space).unwrap();
    let mut own = Replica::open(space.as_str(), ReplicaId(1), storage, Box::new(|| 1)).unwrap();

    let mut indexes = Vec::new();
    let mut events = Vec::new();
    for (number, id) in CITED.into_iter().enumerate() {
        let change = Change::CiteMissing(pattern(id), episodes(&[id]));
        own.write(&change, 1).unwrap();
        let mut disk = lock(&disk);
        events.push(disk.log().end() - 1);
        disk.mark_end().unwrap();
        indexes.push(index.copy());
        if number == 0 {
            disk.seal_files().unwrap();
        }
    }
    (files, indexes, events)
}

/// The patterns of [`history_of_two_files`]. The first one is in a file of its own.
const CITED: [&str; 3] = ["p", "q", "r"];

/// Copies a log, and flips a bit at `position`.
fn with_flipped_bit(files: &TemporaryFiles, position: u64) -> TemporaryFiles {
    let copy = TemporaryFiles::default();
    for (start, length) in files.list().unwrap() {
        let mut bytes = vec![0; usize::try_from(length).unwrap()];
        files.read(start, &mut bytes).unwrap();
        if (start..start + length).contains(&position) {
            bytes[usize::try_from(position - start).unwrap()] ^= 1;
        }
        copy.create(start).unwrap();
        copy.tear(&bytes);
    }
    copy
}

#[test]
#[ignore = "slow"]
fn a_read_error_does_not_discard_an_index_that_has_what_the_log_has_lost() {
    let space = SpaceName::new("space").unwrap();
    let (files, indexes, events) = history_of_two_files(&space);
    let without_first_file = files.copy();
    without_first_file.delete(0).unwrap();

    // An index that is behind the log makes the store replay the rest.
    let cases = [
        ("no first file", without_first_file, 1..3),
        (
            "damaged first file",
            with_flipped_bit(&files, events[0]),
            0..3,
        ),
        (
            "damaged last file",
            with_flipped_bit(&files, events[1]),
            1..3,
        ),
    ];
    for (damage, files, commits) in cases {
        for (commit, outage) in commits.cartesian_product([1, 2, 5, 1000]) {
            for first in 0.. {
                let case = format!("{damage}, index {commit}, {outage} reads fail from {first}");
                let index = indexes[commit].copy();
                let log = FlakyLog::with_outage(&files, first..first + outage);
                let check = |writer: &Writer, may_fail: bool| {
                    for id in CITED.map(pattern) {
                        match writer.get(&space, &id) {
                            Ok(stored) => assert!(stored.is_some(), "{id} is lost: {case}"),
                            Err(error) => assert!(may_fail, "{error}: {case}"),
                        }
                    }
                };

                let writer = log.open(&index);
                assert!(writer.is_some() || outage > 1, "{case}");
                if let Some(writer) = writer {
                    // A failed commit makes the running store recover.
                    log.files.set_free(Some(0));
                    let change = Arc::new(vec![(observe("rejected", "episode"), 1)]);
                    writer.write(&space, change.clone()).unwrap_err();
                    log.files.set_free(None);
                    let is_written = (0..3).any(|_| writer.write(&space, change.clone()).is_ok());
                    assert!(is_written || outage > 1, "{case}");
                    check(&writer, outage > 1);
                }
                check(&support::writer(log.files.clone(), index), false);

                if !log.has_failed() {
                    break;
                }
            }
        }
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_read_error_during_a_sync_or_a_compaction_loses_nothing() {
    let space = SpaceName::new("space").unwrap();
    let mut peer = replica(2);
    let mut stages = Vec::new();
    for (step, id) in ["p", "q", "p", "q", "p"].into_iter().enumerate() {
        let events = peer.write(&observe(id, &step.to_string()), 1).unwrap();
        match step {
            1 | 2 => peer.rewrite_log().unwrap(),
            3 => peer.add_forks([events[0].dot.actor]).unwrap(),
            _ => {}
        }
        stages.push(support::resume(&peer, 3));
    }

    for failing_read in 0.. {
        let log = FlakyLog::new(&TemporaryFiles::default(), failing_read);
        let index = CrashingIndex::default();
        let writer = twice(|| log.open(&index));
        twice(|| writer.create_space(&space).ok());
        let check = |writer: &Writer, peer: &Replica<Memory>| {
            for id in ["p", "q"].map(pattern) {
                let stored = twice(|| writer.get(&space, &id).ok());
                assert_eq!(stored, peer.get(&id).unwrap(), "read {failing_read} fails");
            }
        };

        for stage in &stages {
            twice(|| {
                let mut peer = support::resume(stage, 4);
                writer.run(&space, move |own| own.pull_from(&mut peer)).ok()
            });
            check(&writer, stage);
            twice(|| writer.compact().ok());
            check(&writer, stage);

            let rebuilt = support::writer(log.files.copy(), CrashingIndex::default());
            check(&rebuilt, stage);
        }

        if !log.has_failed() {
            break;
        }
    }
}

/// Repeats a call if it fails, which only one call can.
#[track_caller]
fn twice<T>(call: impl Fn() -> Option<T>) -> T {
    call().or_else(call).unwrap()
}

#[test]
fn a_read_error_never_separates_a_change_from_its_tombstone() {
    let space = SpaceName::new("space").unwrap();
    let tombstones = tombstone::space_of(&space);
    let id = pattern("p");
    let write = |writer: &Writer, change| writer.write(&space, Arc::new(vec![(change, 1)])).ok();

    // Whether the pattern and its tombstone have a text after each step, and how many episodes.
    let run = |log: &Arc<FlakyLog>| {
        let writer = twice(|| log.open(&CrashingIndex::default()));
        twice(|| writer.create_space(&space).ok());
        let removal = Arc::new(vec![(Change::Remove(id.clone()), 1)]);
        let remove = |keep| Some(writer.remove(space.clone(), removal.clone(), keep).ok()?[1]);
        let steps: [&dyn Fn() -> Option<usize>; 5] = [
            &|| write(&writer, observe("p", "first")),
            &|| remove(Keep::Content("me".into())),
            &|| write(&writer, observe("p", "second")),
            &|| write(&writer, Change::Retract(id.clone(), episodes(&["second"]))),
            &|| remove(Keep::Forever),
        ];
        twice(|| writer.create_space(&tombstones).ok());
        steps.map(|step| {
            assert_eq!(twice(step), 1, "reads {:?} fail", log.failing_reads);
            [&space, &tombstones].map(|name| {
                let stored = twice(|| writer.get(name, &id).ok())?;
                Some((stored.text.is_some(), stored.episodes.len()))
            })
        })
    };

    let expected = run(&FlakyLog::new(&TemporaryFiles::default(), usize::MAX));
    assert!(matches!(expected[1], [None, Some((true, _))]));
    for failing_read in 0.. {
        let log = FlakyLog::new(&TemporaryFiles::default(), failing_read);
        assert_eq!(run(&log), expected, "read {failing_read} fails");
        if !log.has_failed() {
            break;
        }
    }
}

fn observe(id: &str, episode: &str) -> Change {
    Change::Observe(Observation {
        pattern: pattern(id),
        episodes: episodes(&[episode]),
        description: Some(text(id)),
        opinion: None,
        weight: None,
        at: None,
    })
}
