//! Fails each read of the log in turn, while a store recovers from a crash.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use consilience::model::{Change, Digest, ReplicaId, SpaceName};
use consilience::replica::Replica;
use consilience::sim::CrashingIndex;
use consilience::storage::{Disk, Files, SpaceStorage, TemporaryFiles, lock};
use consilience::writer::{Identity, IndexSource, Writer};

use crate::support::{self, episodes, pattern, replica};

/// A log in which exactly one read fails.
struct FlakyLog {
    files: TemporaryFiles,
    reads: AtomicUsize,
    failing_read: usize,
}

impl Files for FlakyLog {
    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<usize> {
        if self.reads.fetch_add(1, Ordering::Relaxed) == self.failing_read {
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

    fn format(&self) -> u32 {
        self.files.format()
    }

    fn raise_format(&self, format: u32) -> io::Result<()> {
        self.files.raise_format(format)
    }
}

/// Returns a log with a snapshot, events and merges, the index after each commit, and the last root.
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

    let cite = |id, episode| Change::Cite(pattern(id), episodes(&[episode]));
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
fn a_read_error_during_recovery_loses_nothing() {
    let space = SpaceName::new("space").unwrap();
    let (files, indexes, root) = history(&space);
    for (commits, index) in indexes.iter().enumerate() {
        for failing_read in 0.. {
            let case = format!("read {failing_read} fails, {commits} commits are indexed");
            let index = index.copy();
            let log = Arc::new(FlakyLog {
                files: files.copy(),
                reads: AtomicUsize::new(0),
                failing_read,
            });

            // This process may report the error, but the next one has to find everything.
            let source = IndexSource::Open(Arc::new(index.clone()));
            if let Ok(writer) = Writer::open(log.clone(), source, Identity::new().unwrap(), 0)
                && let Ok(totals) = writer.totals(&space)
            {
                assert_eq!(totals, (root, 2), "{case}");
            }
            let writer = support::writer(log.files.clone(), index);
            assert_eq!(writer.totals(&space).unwrap(), (root, 2), "{case}");

            if log.reads.load(Ordering::Relaxed) <= failing_read {
                break;
            }
        }
    }
}
