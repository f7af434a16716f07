//! Binds derived files (sled, the checkpoint, search indexes) to the log they were built from.
//!
//! Two clones of a store can have different records at the same log position, and a file sync tool
//! or a partial restore can combine the log of one with an index of the other. So every derived
//! file stores a [`Fingerprint`]: checksums of the log's bytes, which are compared with the log
//! before the file is used.
//!
//! A fingerprint covers the log file that was being written, and the last bytes of each earlier
//! file. Checking it therefore reads about one log file, however long the log is.

use std::io;

use consilience_crdt::replica::Position;
use serde::{Deserialize, Serialize};

use super::files::{FILE_MAX, Files};
use super::read_around_damage;

/// Bytes covered at the end of each full log file: one page, so one disk read per file.
const SEALED_BYTES: u64 = 4096;
/// The log is checksummed in chunks that stay in the CPU cache.
const CHUNK_BYTES: u64 = 128 * 1024;

/// The CRC-32 of a byte range within one log file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RangeChecksum {
    pub start: Position,
    pub end: Position,
    crc: u32,
}

impl RangeChecksum {
    /// The checksum of the empty range at `start`.
    pub fn empty(start: Position) -> Self {
        Self {
            start,
            end: start,
            crc: 0,
        }
    }

    /// Extends the range to `end`, reading only the added bytes. Bad sectors and bytes past the end
    /// of the file count as zeros.
    pub fn extended(self, files: &dyn Files, end: Position) -> io::Result<Self> {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.crc);
        let mut position = self.end;
        while position < end {
            let length = CHUNK_BYTES.min(end - position);
            let (bytes, _) = read_around_damage(files, position, length)?;
            hasher.update(&bytes);
            position += length;
        }
        Ok(Self {
            start: self.start,
            end: position,
            crc: hasher.finalize(),
        })
    }

    pub fn matches(&self, files: &dyn Files) -> io::Result<bool> {
        Ok(Self::empty(self.start).extended(files, self.end)? == *self)
    }
}

/// Identifies the content of a log up to some position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fingerprint {
    /// The last bytes of each earlier log file.
    pub sealed: Vec<RangeChecksum>,
    /// The bytes of the file that was being written.
    pub active: RangeChecksum,
}

impl Fingerprint {
    /// Computes the fingerprint of the log up to `end`, which must be durable.
    ///
    /// Fails if the bytes before `end` have been compacted away or cannot be read.
    pub fn of(files: &dyn Files, end: Position) -> io::Result<Self> {
        let lengths = files.list()?;
        let Some((&file_start, _)) = lengths.range(..end).next_back() else {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the log starts after this position",
            ));
        };
        // One large batch can make a file much longer than `FILE_MAX`.
        let start = file_start.max(end.saturating_sub(FILE_MAX));
        Ok(Self {
            sealed: sealed_checksums(files, file_start)?,
            active: RangeChecksum::empty(start).extended(files, end)?,
        })
    }

    /// Returns the ranges of this fingerprint that differ in the log or are missing from it.
    ///
    /// Sealed files that compaction has deleted are skipped. The active range is never skipped,
    /// because nothing else would tie the derived file to this log.
    pub fn mismatches(&self, files: &dyn Files) -> io::Result<Vec<RangeChecksum>> {
        let lengths = files.list()?;
        let log_start = lengths.first_key_value().map_or(0, |(start, _)| *start);
        let log_end = lengths
            .last_key_value()
            .map_or(0, |(start, length)| start + length);

        let sealed = self.sealed.iter().filter(|range| range.end > log_start);
        let mut mismatches = Vec::new();
        for range in sealed.chain([&self.active]) {
            if range.end > log_end || !range.matches(files)? {
                mismatches.push(*range);
            }
        }
        Ok(mismatches)
    }

    /// Whether the log still has the content that this fingerprint was computed from.
    pub fn matches(&self, files: &dyn Files) -> bool {
        self.mismatches(files).is_ok_and(|ranges| ranges.is_empty())
    }
}

/// Checksums the last bytes of each log file that starts before `active_start`.
pub fn sealed_checksums(
    files: &dyn Files,
    active_start: Position,
) -> io::Result<Vec<RangeChecksum>> {
    let mut checksums = Vec::new();
    for (start, length) in files.list()?.range(..active_start) {
        let end = start + length;
        let tail = RangeChecksum::empty(end - SEALED_BYTES.min(*length));
        checksums.push(tail.extended(files, end)?);
    }
    Ok(checksums)
}
