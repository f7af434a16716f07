//! Records where the log begins and ends, so that a missing file is damage and not a shorter log.
//!
//! A **marker** is a start record with the space number [`END`], whose body is the first position
//! that the store needs. One is written at the start of each file, before files are deleted, and
//! when the store closes. The last marker counts. Earlier versions write markers without a body,
//! also before they delete files, and so cancel the position that they would make wrong.
//!
//! The end cannot be recorded in the log itself: see [`Files::last_known_file`].
//!
//! Missing bytes at either end stay part of the log, as a **gap** that reads like a damaged record.
//!
//! [`Files::last_known_file`]: super::files::Files::last_known_file

use std::io;
use std::ops::Range;

use super::{END, HEADER, Log, RawRecord};
use crate::replica::Position;

/// The size of a marker in bytes, in this version and in earlier ones.
const MARKER_SIZES: [usize; 2] = [HEADER + size_of::<Position>(), HEADER];

impl RawRecord {
    pub(in crate::storage) fn is_marker(&self) -> bool {
        self.space == END && self.is_start
    }
}

impl Log {
    /// Extends the log to its recorded start and end.
    pub(super) fn restore_extent(&mut self) -> io::Result<()> {
        let marker = self.last_marker()?;
        let recorded = marker.and_then(|marker| marker.body().first_chunk().copied());
        self.is_start_recorded = recorded.is_some() || self.size() == 0;
        self.begin_by(recorded.map_or(self.start(), Position::from_le_bytes));

        // A new file is empty at first, but the earlier ones are only deleted once it has a marker.
        let start = self.start();
        if start > 0 && self.known_end <= start && self.next_readable(start)?.is_none() {
            self.begin_by(start - 1);
        }
        self.skip_to(self.known_end)
    }

    /// The last marker in the newest file that has any record.
    fn last_marker(&self) -> io::Result<Option<RawRecord>> {
        // After a clean shutdown, it is the last record.
        for size in MARKER_SIZES {
            if let Some(raw) = self.read_intact(self.synced.saturating_sub(size as u64))?
                && raw.is_marker()
                && raw.next == self.synced
            {
                return Ok(Some(raw));
            }
        }

        for start in self.starts.iter().rev() {
            let mut has_records = false;
            let mut marker = None;
            for scanned in self.records(*start) {
                let (_, raw) = scanned?;
                has_records |= raw.is_some();
                marker = raw.filter(RawRecord::is_marker).or(marker);
            }
            if has_records {
                return Ok(marker);
            }
        }
        Ok(None)
    }

    /// Whether the log was opened empty or with a recorded start, or has been given a marker since.
    pub fn is_start_recorded(&self) -> bool {
        self.is_start_recorded
    }

    /// The start of the first file that existed when the log was opened, or was created since.
    pub fn first_file(&self) -> io::Result<Position> {
        Ok(self
            .files
            .list()?
            .into_keys()
            .next()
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
    /// deleted once the next marker is durable.
    pub fn release_files(&mut self, until: Position) {
        self.needed_from = self.needed_from.max(self.file_start(until));
    }

    /// Adds a marker to the current write.
    pub fn append_marker(&mut self) -> io::Result<()> {
        self.is_start_recorded = true;
        self.append(END, true, &self.needed_from.to_le_bytes())
    }

    /// The ranges of the log that are missing from its files now. Reads no record, and also finds a
    /// deleted file that this process can still read.
    pub fn gaps(&self) -> io::Result<Vec<Range<Position>>> {
        let lengths = self.files.list_again()?;
        let ends = self.starts.iter().skip(1).chain([&self.synced]);
        let missing = self.starts.iter().zip(ends).map(|(start, end)| {
            let length = lengths.get(start).copied().unwrap_or(0);
            start + length..*end
        });
        Ok(missing.filter(|gap| !gap.is_empty()).collect())
    }
}
