//! Records where the log begins and ends, so that a missing file is damage and not a shorter log.
//!
//! An **extent record** is a start record with the space number [`END`], whose body is the first
//! position that the store needs. An extent record is written at the start of each file, before
//! files are deleted, and when the store closes. The last extent record counts. If that one has no
//! body, the start is unknown: see `upgrade/log_start.rs`.
//!
//! The end cannot be recorded in the log itself: see [`Files::last_known_file`].
//!
//! Missing bytes at either end stay part of the log, as a **gap** that reads like a damaged record.
//! Files before the recorded start are not part of the log: see `storage/strays.rs`.
//!
//! `FORMAT` is created after the first log file, so it shows when all of them are missing.
//!
//! [`Files::last_known_file`]: super::files::Files::last_known_file

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use consilience_crdt::replica::Position;

use super::{END, HEADER, Log, RawRecord};

/// The size of an extent record in bytes, with and without a body.
const EXTENT_RECORD_SIZES: [usize; 2] = [HEADER + size_of::<Position>(), HEADER];

impl RawRecord {
    pub(in crate::storage) fn is_extent_record(&self) -> bool {
        self.space == END && self.is_start
    }

    /// The start of the log, if this is an extent record with a body.
    pub(in crate::storage) fn log_start(&self) -> Option<Position> {
        let bytes = self
            .body()
            .first_chunk()
            .filter(|_| self.is_extent_record())?;
        Some(Position::from_le_bytes(*bytes))
    }
}

impl Log {
    /// Makes the log begin at its recorded start.
    pub(super) fn restore_start(&mut self) -> io::Result<()> {
        let recorded = self
            .last_extent_record()?
            .and_then(|record| record.log_start());
        self.is_start_recorded = recorded.is_some() || self.size() == 0;
        let start = recorded.unwrap_or(self.start());
        // No valid extent record releases its own file.
        let start = start.min(self.file_start(self.synced));
        let start = self.complete_unknown_start(start)?;
        self.starts = self.starts.split_off(&start);
        self.begin_by(start);

        // A new file is empty at first, but the earlier ones are only deleted once it has an extent
        // record.
        let start = self.start();
        if start > 0 && self.known_end <= start && self.next_readable(start)?.is_none() {
            self.begin_by(start - 1);
        }
        Ok(())
    }

    /// A start one byte before a file only records that something is missing. Moves such a start
    /// back over the files that have returned since, and that lead up to that file.
    fn complete_unknown_start(&self, mut start: Position) -> io::Result<Position> {
        let mut end = start + 1;
        if self.starts.contains(&end) {
            for (&first, &length) in self.files.list()?.range(..end).rev() {
                if first + length != end {
                    break;
                }
                (start, end) = (first, first);
            }
        }
        Ok(start)
    }

    /// Extends the log to its recorded end.
    pub(in crate::storage) fn restore_end(&mut self) -> io::Result<()> {
        self.skip_to(self.known_end)
    }

    /// Where each file begins that precedes the log, in ascending order.
    pub fn earlier_files(&self) -> io::Result<Vec<Position>> {
        let starts = self.files.list()?.into_keys();
        Ok(starts.take_while(|start| *start < self.start()).collect())
    }

    /// The durable positions that each file should hold.
    pub fn file_ranges(&self) -> impl Iterator<Item = Range<Position>> {
        let ends = self.starts.iter().skip(1).chain([&self.synced]);
        self.starts
            .iter()
            .zip(ends)
            .map(|(start, end)| *start..*end)
    }

    /// The last extent record in the newest file that has any record.
    fn last_extent_record(&self) -> io::Result<Option<RawRecord>> {
        // After a clean shutdown, it is the last record.
        for size in EXTENT_RECORD_SIZES {
            if let Some(raw) = self.read_intact(self.synced.saturating_sub(size as u64))?
                && raw.is_extent_record()
                && raw.next == self.synced
            {
                return Ok(Some(raw));
            }
        }

        for start in self.starts.iter().rev() {
            let mut has_records = false;
            let mut record = None;
            for scanned in self.records(*start) {
                let (_, raw) = scanned?;
                has_records |= raw.is_some();
                record = raw.filter(RawRecord::is_extent_record).or(record);
            }
            if has_records {
                return Ok(record);
            }
        }
        Ok(None)
    }

    /// Whether the log was opened empty or with a recorded start, or has been given an extent
    /// record since.
    pub fn is_start_recorded(&self) -> bool {
        self.is_start_recorded
    }

    /// The start of the first file that existed when the log was opened, or was created since.
    pub fn first_file(&self) -> io::Result<Position> {
        Ok(self
            .files
            .list()?
            .into_keys()
            .find(|start| *start >= self.start())
            .unwrap_or(self.start()))
    }

    /// Makes the log begin no later than at `start`, with a gap if its first file does.
    pub fn begin_by(&mut self, start: Position) {
        self.needed_from = start.min(self.start());
        self.starts.insert(self.needed_from);
    }

    /// Makes the log end no earlier than at `end`, with a gap if its last file does.
    pub(super) fn skip_to(&mut self, end: Position) -> io::Result<()> {
        if end <= self.synced {
            return Ok(());
        }
        self.synced = end;
        self.start_file()
    }

    /// Declares that the files which end at or before `until` are no longer needed. They may be
    /// deleted once the next extent record is durable.
    pub fn release_files(&mut self, until: Position) {
        self.needed_from = self.needed_from.max(self.file_start(until));
    }

    /// Adds an extent record to the current write.
    pub fn append_extent_record(&mut self) -> io::Result<()> {
        self.is_start_recorded = true;
        self.append(END, true, &self.needed_from.to_le_bytes())
    }

    /// The ranges of the log that are missing from its files now. Reads no record, and also finds a
    /// deleted file that this process can still read.
    pub fn gaps(&self) -> io::Result<Vec<Range<Position>>> {
        Ok(self.missing_from(&self.files.list_again()?))
    }

    /// Like [`Log::gaps`], without asking the file system whether older files have changed since
    /// the log was opened.
    pub fn known_gaps(&self) -> io::Result<Vec<Range<Position>>> {
        Ok(self.missing_from(&self.files.list()?))
    }

    fn missing_from(&self, lengths: &BTreeMap<Position, u64>) -> Vec<Range<Position>> {
        let missing = self.file_ranges().map(|file| {
            let length = lengths.get(&file.start).copied().unwrap_or(0);
            file.start + length..file.end
        });
        missing.filter(|gap| !gap.is_empty()).collect()
    }
}
