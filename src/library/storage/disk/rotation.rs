//! Starts and deletes the files of the log.
//!
//! Each file begins with start records that describe all spaces. Earlier files can therefore be
//! deleted as soon as every replica has copied its live data out of them.

use std::io;

use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::replica::Position;
use crdts::CvRDT;

use super::Disk;
use crate::concurrency::lock;
use crate::storage::index::rows::{COMPACTED_DROPS, REWRITE, RewriteCursor, damaged};
use crate::storage::starts::read_start_records;

/// A file grows to at least this multiple of its start records, however many spaces and actors
/// those describe.
const FILE_PER_START_RECORDS: u64 = 8;

impl Disk {
    /// Describes all spaces and drops if the current file is empty.
    pub(super) fn append_start_records(&mut self) -> io::Result<()> {
        if self.log.is_at_file_start() {
            self.log.append_extent_record()?;
            for (number, space) in &self.spaces {
                space.append_start(*number, &mut self.log)?;
            }
            if !self.drops.is_empty() {
                self.drops.append_to(&mut self.log)?;
            }
            self.start_records_size = self.log.file_size();
        }
        Ok(())
    }

    /// Advances each space's `complete_from` past the events that precede the log file at `start`.
    pub(super) fn update_complete_from(&mut self, start: Position) -> io::Result<()> {
        let first = read_start_records(&self.log, start)?;
        self.start_records_size = self.start_records_size.max(first.size);
        for (number, (_, versions)) in first.spaces {
            if let Some(space) = self.spaces.get_mut(&number) {
                space.complete_from.merge(versions);
            }
        }
        Ok(())
    }

    /// The bytes at the start of each file that describe all spaces and drops.
    pub fn start_records_size(&self) -> u64 {
        self.start_records_size
    }

    pub(super) fn should_rotate(&self) -> bool {
        self.log.is_file_full()
            && self.log.file_size() > FILE_PER_START_RECORDS * self.start_records_size
    }

    /// Rotates to a new log file. Call it after a commit. Does nothing during a merge, because the
    /// start records of the new file would be missing the versions being merged.
    pub(super) fn start_file(&mut self) -> io::Result<()> {
        if self.is_merging() {
            Ok(())
        } else {
            self.log.start_file()
        }
    }

    /// Commits, and starts a new file so that all existing records can be deleted. Returns the
    /// position of that file. No merge may be in progress.
    pub fn seal_files(&mut self) -> io::Result<Position> {
        debug_assert!(!self.is_merging());
        self.commit()?;
        self.log.start_file()?;
        Ok(self.log.end())
    }

    /// Deletes the files that end at or before `until`. No space may need their records.
    #[cfg(feature = "internals")]
    pub fn truncate(&mut self, until: Position) -> io::Result<()> {
        self.prepare_truncation(until)?;
        while self.delete_oldest_file(until)? {}
        Ok(())
    }

    /// Commits, syncs the index, and records that no space needs the files that end at or before
    /// `until`.
    pub fn prepare_truncation(&mut self, until: Position) -> io::Result<()> {
        // The remaining files must describe all spaces, and contain the position of the index.
        self.append_start_records()?;
        if self.compacted_drops.add_before(&self.drops, until) {
            self.stage(COMPACTED_DROPS.into(), Some(encode(&self.compacted_drops)));
        }
        self.stage_position(self.log.end());
        self.commit()?;

        // After a crash, the released files are not replayed. The sync fails if the files of the
        // index have been deleted.
        let synced = self.check_index().and_then(|()| self.reader.index.sync());
        synced.inspect_err(|_| self.invalidate_index())?;

        // Append an extent record, so that damage in the last write is never mistaken for a torn
        // write. Once the old files are deleted, that write holds the only copy of the re-appended
        // data.
        self.log.release_files(until);
        self.is_end_marked = false;
        self.mark_end()
    }

    /// Call [`Disk::prepare_truncation`] first. Returns `false` if no file ends at or before
    /// `until`.
    pub fn delete_oldest_file(&mut self, until: Position) -> io::Result<bool> {
        let Some(end) = self.log.oldest_file_end().filter(|end| *end <= until) else {
            return Ok(false);
        };

        // This comes first, because it can fail. Peers would otherwise wait for deleted events.
        self.update_complete_from(end)?;

        // The file may be gone even after an error.
        let deleted = self.log.truncate(end);
        self.drops.forget_before(self.log.start());
        lock(&self.reader.runs).forget_before(self.log.start());
        if !self.has_known_damage() {
            for space in self.spaces.values_mut() {
                space.is_damaged = false;
            }
        }
        deleted.map(|()| true)
    }

    /// The saved progress of the last rewrite, which may have finished since.
    pub fn rewrite_cursor(&mut self) -> io::Result<Option<RewriteCursor>> {
        let row = self.get(REWRITE)?;
        row.map(|row| read(&row).map_err(damaged)).transpose()
    }

    /// Saves the progress of a rewrite with the next commit.
    pub fn stage_rewrite_cursor(&mut self, cursor: &RewriteCursor) {
        self.stage_position(self.log.end());
        self.stage(REWRITE.into(), Some(encode(cursor)));
    }
}
