//! Compares the index with the log, by replaying the log into a second index in memory.
//!
//! This finds what checksums cannot: rows that are intact, but missing or out of date.
//!
//! The caller's thread does the work, while writes continue. It replays the log up to a fixed
//! position, and skips the patterns that have changed since then.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use consilience_crdt::model::codec::entries_digest;
use consilience_crdt::model::{Author, Dot, Entries, Key, SpaceName};
use consilience_crdt::replica::{Position, Replica, Storage};

use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result};
use crate::storage::{
    Detail, Disk, Files, MemoryIndex, ReadOnlyFiles, Reader, SpaceReplica, SpaceStorage,
};
use crate::writer::handle::Writer;
use crate::writer::thread::WriterThread;
use crate::writer::thread::job::OWN_COMMIT;

/// A comparison starts over if the log is compacted or the index rebuilt under it. Compaction can
/// only finish the pass that was in progress.
const ATTEMPTS: usize = 4;

/// The differences between the index and the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct IndexCheck {
    /// The number of patterns that differ.
    pub mismatches: usize,
    /// The oldest log file may be missing, so some writes may survive only in the index. Rebuilding
    /// the index would drop them, so the log has to be rewritten from the index instead.
    pub log_is_incomplete: bool,
}

/// The state of the store as of the commit that is compared.
struct Baseline {
    files: Arc<dyn Files>,
    reader: Reader,
    author: Author,
    log_start: Position,
    log_end: Position,
    rebuilds: usize,
    spaces: Vec<SpaceBaseline>,
}

#[derive(Clone)]
struct SpaceBaseline {
    name: SpaceName,
    number: u16,
    /// The index had the effect of all records before this position.
    settled_until: Position,
    forks: usize,
}

/// The patterns of a space that differ, each with whether the log has an entry that the index does
/// not have.
type Differences = BTreeMap<Key, bool>;

impl Writer {
    /// Compares every pattern in the index with a replay of the log.
    ///
    /// Reports no differences if the log is damaged, because its replay would be unreliable.
    pub fn check_index(&self) -> Result<IndexCheck> {
        if self.damaged_records()? > 0 {
            return Ok(IndexCheck::default());
        }

        // No pass of compaction starts meanwhile, and the index keeps its files.
        let _maintenance = lock(&self.shared.maintenance);
        for _ in 0..ATTEMPTS {
            self.finish_pass();
            let baseline = self.inspect_store(WriterThread::baseline)?;
            let result = self.compare(&baseline);

            let rebuilds = self.inspect_store(|writer| Ok(writer.rebuilds))?;
            let log_start = self.inspect_store(|writer| Ok(lock(&writer.disk).log().start()))?;
            if (rebuilds, log_start) == (baseline.rebuilds, baseline.log_start)
                && let Some(check) = result?
            {
                return Ok(check);
            }
        }
        let message = "the store keeps changing as a whole, so its index cannot be checked";
        Err(Error::new(ErrorKind::Busy, message))
    }

    /// Returns `None` if the comparison has to start over.
    fn compare(&self, baseline: &Baseline) -> Result<Option<IndexCheck>> {
        let files = Arc::new(ReadOnlyFiles {
            files: baseline.files.clone(),
            end: baseline.log_end,
        });
        let mut disk = Disk::open(files, Arc::new(MemoryIndex::default()))?;
        // The store keeps its own index, so there is nothing to log.
        disk.rebuild = None;
        disk.start_replay()?;
        let disk = Arc::new(Mutex::new(disk));

        let mut comparison = Comparison {
            log_start: baseline.log_start,
            ..Comparison::default()
        };
        for space in &baseline.spaces {
            let storage = SpaceStorage::open(disk.clone(), &space.name)?;
            // The replay writes nothing, so it needs no random actor.
            let random = Box::new(|| 0);
            let mut replayed =
                Replica::open(space.name.as_str(), baseline.author, storage, random)?;
            replayed.merge_all()?;

            let differences = match comparison.compare_space(&baseline.reader, space, &replayed) {
                // As on any other read, an index with an unreadable row is rebuilt right away.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return self.rebuild_index().map(|()| None);
                }
                result => result?,
            };
            if !differences.is_empty() {
                let space = space.clone();
                let confirm =
                    move |writer: &mut WriterThread| writer.unexplained(&space, &differences);
                let Some(confirmed) = self.inspect_store(confirm)? else {
                    return Ok(None);
                };
                comparison.mismatches += confirmed.len();
                comparison.index_is_behind |= confirmed.values().any(|is_behind| *is_behind);
            }

            if !baseline
                .reader
                .has_derived_rows(space.number, &space.name)?
            {
                let space = space.clone();
                self.inspect_store(move |writer| writer.rebuild_if_misderived(&space))?;
            }

            // Keep one space at a time, to limit memory.
            lock(&disk).discard_staged();
            lock(&disk).delete_rows(&[replayed.storage().number()]);
        }
        Ok(Some(comparison.result()))
    }

    /// Discards the index, and rebuilds it from the log.
    pub(in crate::writer) fn rebuild_index(&self) -> Result<()> {
        self.wait(OWN_COMMIT, |writer| {
            // The commit that follows this job does the rebuilding.
            lock(&writer.disk).invalidate_index();
            Ok(())
        })
    }
}

impl WriterThread {
    fn baseline(&mut self) -> Result<Baseline> {
        self.check_open()?;
        let disk = lock(&self.disk);
        let log_end = disk.log().durable_end();
        let spaces = self.replicas.iter().map(|(name, replica)| SpaceBaseline {
            name: name.clone(),
            number: replica.storage().number(),
            settled_until: replica.merge_start().unwrap_or(log_end),
            forks: replica.forks().len(),
        });

        Ok(Baseline {
            files: self.files.clone(),
            reader: disk.reader(),
            author: self.author,
            log_start: disk.log().start(),
            log_end,
            rebuilds: self.rebuilds,
            spaces: spaces.collect(),
        })
    }

    /// Checks the derived rows of a space again, unless a later change explains why they seemed
    /// wrong. As after any failed read, the index is then rebuilt.
    fn rebuild_if_misderived(&self, space: &SpaceBaseline) -> Result<()> {
        if let Some(replica) = self.replicas.get(&space.name)
            && replica
                .keys_referenced_since(space.settled_until)?
                .is_empty()
        {
            replica.storage().check_derived_rows()?;
        }
        Ok(())
    }

    /// Returns the differences that no later change explains, or `None` if a fork may have changed
    /// any pattern.
    fn unexplained(
        &self,
        space: &SpaceBaseline,
        differences: &Differences,
    ) -> Result<Option<Differences>> {
        let replica = self.replicas.get(&space.name);
        let Some(replica) = replica.filter(|replica| replica.storage().number() == space.number)
        else {
            // The space has been dropped.
            return Ok(Some(Differences::new()));
        };
        if replica.forks().len() != space.forks {
            return Ok(None);
        }

        let changed = replica.keys_referenced_since(space.settled_until)?;
        let mut confirmed = differences.clone();
        // Lost patterns are reported separately.
        confirmed.retain(|key, _| !changed.contains(key) && !replica.lost().contains_key(key));
        Ok(Some(confirmed))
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
        space: &SpaceBaseline,
        replayed: &SpaceReplica,
    ) -> io::Result<Differences> {
        let mut expected = replayed.digests()?;
        let mut differences = Differences::new();

        reader.patterns(
            space.number,
            &Key::default(),
            Detail::Entries,
            |key, stored| {
                let mut places = stored.contents.values();
                self.log_file_is_missing |= places.any(|place| place.record < self.log_start);

                if expected.remove(&key) != Some(entries_digest(&stored.entries)) {
                    let from_log = replayed.storage().pattern(&key)?;
                    let is_behind = from_log.is_some_and(|from_log| {
                        !dots(&from_log.entries).is_subset(&dots(&stored.entries))
                    });
                    differences.insert(key, is_behind);
                }
                Ok(true)
            },
        )?;

        differences.extend(expected.into_keys().map(|key| (key, true)));
        differences.retain(|key, _| !replayed.lost().contains_key(key));
        Ok(differences)
    }

    fn result(&self) -> IndexCheck {
        let may_have_lost_file = self.mismatches > 0 && self.log_start > 0 && !self.index_is_behind;
        IndexCheck {
            mismatches: self.mismatches,
            log_is_incomplete: self.log_file_is_missing || may_have_lost_file,
        }
    }
}

fn dots(entries: &Entries) -> BTreeSet<&Dot> {
    entries.iter().map(|(dot, _)| dot).collect()
}
