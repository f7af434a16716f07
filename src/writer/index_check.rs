//! Compares the index with the log, by replaying the log into a second index in memory.
//!
//! This finds what checksums cannot: rows that are intact, but missing or out of date.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};

use super::error::Result;
use super::handle::Writer;
use super::thread::WriterThread;
use super::thread::job::OWN_COMMIT;
use crate::model::{Dot, Key};
use crate::replica::{Replica, Storage, Stored};
use crate::storage::{Disk, MemoryIndex, ReadOnlyFiles, Reader, SpaceReplica, SpaceStorage, lock};

/// The differences between the index and the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct IndexCheck {
    /// The number of patterns that differ.
    pub mismatches: usize,
    /// The oldest log file may be missing, so some writes may survive only in the index. Rebuilding
    /// the index would drop them, so the log has to be rewritten from the index instead.
    pub log_is_incomplete: bool,
}

impl Writer {
    /// Compares every pattern in the index with a replay of the log. Blocks writes until done.
    ///
    /// Reports no differences if the log is damaged, because its replay would be unreliable.
    pub fn check_index(&self) -> Result<IndexCheck> {
        if self.damaged_records()? > 0 {
            return Ok(IndexCheck::default());
        }
        self.inspect_store(WriterThread::check_index)
    }

    /// Discards the index, and rebuilds it from the log.
    pub(super) fn rebuild_index(&self) -> Result<()> {
        self.wait(OWN_COMMIT, |writer| {
            // The commit that follows this job does the rebuilding.
            lock(&writer.disk).invalidate_index();
            Ok(())
        })
    }
}

impl WriterThread {
    fn check_index(&mut self) -> Result<IndexCheck> {
        for (name, replica) in &mut self.replicas {
            self.touched_spaces.insert(name.clone());
            replica.merge_all()?;
        }
        self.commit()?;

        let reader = lock(&self.disk).reader();
        let mut comparison = Comparison {
            log_start: lock(&self.disk).log().start(),
            ..Comparison::default()
        };
        let files = Arc::new(ReadOnlyFiles(self.files.clone()));
        let mut disk = Disk::open(files, Arc::new(MemoryIndex::default()))?;
        disk.start_replay()?;
        let disk = Arc::new(Mutex::new(disk));
        for (name, replica) in &self.replicas {
            let storage = SpaceStorage::open(disk.clone(), name)?;
            // The replay writes nothing, so it needs no random actor.
            let mut replayed = Replica::open(name.as_str(), self.author, storage, Box::new(|| 0))?;
            replayed.merge_all()?;

            match comparison.compare_space(&reader, replica, &replayed) {
                // As on any other read, an index with an unreadable row is rebuilt right away.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    lock(&self.disk).invalidate_index();
                    return Ok(IndexCheck::default());
                }
                result => result?,
            }
            // Keep one space at a time, to limit memory.
            lock(&disk).discard_staged();
            lock(&disk).delete_rows(&[replayed.storage().number()]);
        }
        Ok(comparison.result())
    }
}

#[derive(Default)]
struct Comparison {
    log_start: u64,
    mismatches: usize,
    /// The log has an entry that the index doesn't have.
    index_is_behind: bool,
    /// The index points into a log file that no longer exists.
    log_file_is_missing: bool,
}

impl Comparison {
    fn compare_space(
        &mut self,
        reader: &Reader,
        replica: &SpaceReplica,
        replayed: &SpaceReplica,
    ) -> io::Result<()> {
        // Lost patterns are reported separately.
        let is_lost =
            |key: &Key| replica.lost().contains_key(key) || replayed.lost().contains_key(key);
        let mut expected = replayed.digests();

        reader.patterns(
            replica.storage().number(),
            &Key::default(),
            |key, stored| {
                let mut places = stored.contents.values();
                self.log_file_is_missing |= places.any(|place| place.record < self.log_start);

                if expected.remove(&key) != Some(stored.digest) && !is_lost(&key) {
                    let from_log = replayed.storage().pattern(&key)?;
                    self.mismatches += 1;
                    self.index_is_behind |=
                        from_log.is_some_and(|from_log| !dots(&from_log).is_subset(&dots(&stored)));
                }
                Ok(true)
            },
        )?;

        let missing = expected.keys().filter(|key| !is_lost(key)).count();
        self.mismatches += missing;
        self.index_is_behind |= missing > 0;
        Ok(())
    }

    fn result(&self) -> IndexCheck {
        let may_have_lost_file = self.mismatches > 0 && self.log_start > 0 && !self.index_is_behind;
        IndexCheck {
            mismatches: self.mismatches,
            log_is_incomplete: self.log_file_is_missing || may_have_lost_file,
        }
    }
}

fn dots(stored: &Stored) -> BTreeSet<&Dot> {
    stored.entries.iter().map(|(dot, _)| dot).collect()
}
