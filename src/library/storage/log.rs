//! The append-only log: one sequence of checksummed records, split into segment files that are only
//! deleted whole.
//!
//! Records are buffered and written in atomic groups, called writes, with one `fdatasync`. On open,
//! a write that was torn by a crash is truncated. Damage anywhere else is skipped and left for
//! repair, and so are missing files: see `log/extent.rs`.
//!
//! Each file is named after the position of its first byte. A record has a 12-byte header:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | length of the body, and three flags: see `CONTINUES`, `SYNCED` and `START` |
//! | 2 | number of the space |
//! | 2 | checksum of the 6 bytes before |
//! | 4 | checksum of the body |
//!
//! All numbers are little-endian. The checksums are CRC-32, the first truncated to 2 bytes. Both
//! are seeded with the record's position, so that stale bytes at another position are not mistaken
//! for a record.

mod extent;
pub(super) mod files;
pub(super) mod fingerprint;
pub(super) mod overlap;
pub(super) mod read_only;
pub(super) mod runs;
mod segments;
mod set_aside;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use consilience_crdt::replica::Position;

use self::files::Files;
use super::sharing::copy_error;
use crate::concurrency::lock;
use crate::platform::environment::{Limit, lowered};
use crate::platform::is_bad_sector;

/// The reserved space number of an extent record, and of a drop record: see `drops.rs`.
pub const END: u16 = u16::MAX;
const HEADER: usize = 12;
/// A write buffer of up to this many bytes is reused, which saves a page fault per 4 KiB written.
const REUSED_BUFFER_MAX: usize = 4 * 1024 * 1024;
/// Number of bytes skipped after an unreadable sector.
const SECTOR: usize = 512;
/// Size in bytes of the first read of a record. Most records fit, and need no second read.
pub const FIRST_READ: usize = 8 * 1024;
/// Flag: the next record belongs to the same write. After a crash, either both are present or
/// neither.
const CONTINUES: u32 = 1 << 31;
/// Flag: all earlier records were durable when this one was written. A damaged record that precedes
/// it was therefore not torn by a crash.
const SYNCED: u32 = 1 << 30;
/// Flag: this is a start record, which describes a space as of this position.
const START: u32 = 1 << 29;
/// Mask for the body length, below the flags.
const LENGTH_MASK: u32 = START - 1;

/// The records of all spaces of a store.
pub struct Log {
    files: Arc<dyn Files>,
    /// Where each file starts, including a first file that is missing.
    starts: BTreeSet<Position>,
    /// The start position to write in the next extent record.
    needed_from: Position,
    is_start_recorded: bool,
    /// A position that the log had reached before it was opened.
    known_end: Position,
    /// The end of the durable records.
    synced: Position,
    /// The records appended since the last sync.
    pub(super) buffer: Vec<u8>,
    /// The position of the last record of the write in progress.
    last: Option<Position>,
    /// Whether a failed write may have left bytes after `synced`.
    must_truncate_tail: bool,
    /// The size in bytes of the next first read. Adjacent records tend to have similar lengths, and
    /// reading [`FIRST_READ`] bytes for each short one would dominate a scan.
    read_size: AtomicUsize,
    /// See [`Log::take_read_failure`].
    read_failure: OnceLock<io::Error>,
    /// The start and end of each damaged range. Every space meets them, and a search for the end
    /// reads the rest of a file.
    damaged: Mutex<BTreeMap<Position, Position>>,
}

/// A record in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RawRecord {
    /// The number of the space that the record belongs to.
    pub space: u16,
    /// Whether this is a start record, which describes the space instead of changing it.
    pub is_start: bool,
    /// The header and the encoded record.
    bytes: Vec<u8>,
    /// The position of the following record.
    pub next: Position,
}

impl RawRecord {
    /// Verifies the body checksum. `bytes` must have the length that [`record_length`] returns.
    fn new(at: Position, bytes: Vec<u8>) -> io::Result<Self> {
        if checksum(at, &bytes[HEADER..]).to_le_bytes() != bytes[8..HEADER] {
            return Err(damaged(at));
        }

        let (flags, space) = fields(&bytes);
        let next = at + bytes.len() as u64;
        Ok(Self {
            space,
            is_start: flags & START != 0,
            bytes,
            next,
        })
    }

    fn has(&self, flag: u32) -> bool {
        fields(&self.bytes).0 & flag != 0
    }

    /// Whether this is the last record of its write.
    pub fn ends_write(&self) -> bool {
        !self.has(CONTINUES)
    }

    pub fn body(&self) -> &[u8] {
        &self.bytes[HEADER..]
    }

    /// The distance from the start of the record to the last occurrence of `part`.
    pub fn offset_of(&self, part: &[u8]) -> Option<u32> {
        let mut candidates = self.bytes.windows(part.len());
        let offset = candidates.rposition(|candidate| candidate == part)?;
        offset.try_into().ok()
    }
}

impl Log {
    /// Opens the log in `files`, creating the first file if there is none. The tail may be torn, so
    /// call [`Log::truncate_torn_tail`] before anything else.
    pub fn open(files: Arc<dyn Files>) -> io::Result<Self> {
        let mut log = Self::inspect(files)?;
        log.restore_end()?;
        Ok(log)
    }

    /// The part of [`Log::open`] that leaves existing files as they are. [`Log::restore_end`] does
    /// the rest.
    pub(super) fn inspect(files: Arc<dyn Files>) -> io::Result<Self> {
        let lengths = files.list()?;
        let last_known = files.last_known_file();
        let end = lengths
            .last_key_value()
            .map_or(last_known.start, |(start, length)| start + length);
        let starts = lengths.into_keys().collect();

        let mut log = Self {
            files,
            starts,
            needed_from: 0,
            is_start_recorded: false,
            known_end: last_known.end,
            synced: end,
            buffer: Vec::new(),
            last: None,
            must_truncate_tail: false,
            read_size: AtomicUsize::new(FIRST_READ),
            read_failure: OnceLock::new(),
            damaged: Mutex::default(),
        };

        if log.starts.is_empty() {
            log.start_file()?;
        }

        log.restore_start()?;
        Ok(log)
    }

    /// Truncates a write that a crash interrupted. The records before `from` are known to have been
    /// complete. If some of them are missing, the log resumes at `from`, so their positions are not
    /// reused.
    pub fn truncate_torn_tail(&mut self, from: Position) -> io::Result<()> {
        self.skip_to(from)?;

        // A file is durable before the next one is created.
        let mut position = from.max(self.file_start(self.synced));
        let mut complete_end = position;
        while position < self.synced
            && let Some(raw) = self.read_intact(position)?
        {
            position = raw.next;
            if raw.ends_write() {
                complete_end = position;
            }
        }

        while let Some(next) = self.next_readable(position)? {
            let raw = self.read(next)?;
            if raw.has(SYNCED) {
                return Ok(()); // damaged, not torn
            }

            position = raw.next;
        }

        let (_, has_bad_sector) =
            read_around_damage(&*self.files, complete_end, self.synced - complete_end)?;

        // An unreadable sector may become readable again, so never truncate it.
        if complete_end < self.synced && !has_bad_sector {
            self.cut(complete_end)?;
        }
        self.restore_end()
    }

    pub(super) fn files(&self) -> &dyn Files {
        &*self.files
    }

    /// The position of the first record.
    pub fn start(&self) -> Position {
        self.starts.first().copied().unwrap_or(0)
    }

    /// The position of the next record.
    pub fn end(&self) -> Position {
        self.synced + self.buffer.len() as u64
    }

    pub fn durable_end(&self) -> Position {
        self.synced
    }

    /// The size of the log in bytes, including buffered records.
    pub fn size(&self) -> u64 {
        self.end() - self.start()
    }

    /// The number of bytes buffered for the next [`Log::sync`].
    pub fn unsynced(&self) -> u64 {
        self.buffer.len() as u64
    }

    /// The start of the second file, which is where the oldest file ends.
    pub fn oldest_file_end(&self) -> Option<Position> {
        self.starts.iter().nth(1).copied()
    }

    /// The start of the first file that begins at or after `at`.
    pub fn next_file_start(&self, at: Position) -> Option<Position> {
        self.starts.range(at..).next().copied()
    }

    /// Drops all records since the last [`Log::sync`].
    pub fn undo(&mut self) {
        self.buffer.clear();
        self.last = None;
    }

    /// Whether the current file has no records yet.
    pub fn is_at_file_start(&self) -> bool {
        self.starts.contains(&self.end())
    }

    /// Adds a record to the current write. It is durable after the next [`Log::sync`].
    pub fn append(&mut self, space: u16, is_start: bool, body: &[u8]) -> io::Result<()> {
        let limit = lowered(Limit::Record).unwrap_or(LENGTH_MASK as usize);
        let length = match u32::try_from(body.len()) {
            Ok(length) if body.len() <= limit => length,
            _ => {
                return Err(io::Error::other(
                    "a merged pattern exceeds the limit of 512 MiB: remove it, or retract episodes",
                ));
            }
        };
        let synced = if self.buffer.is_empty() { SYNCED } else { 0 };
        let start = if is_start { START } else { 0 };
        let position = self.end();
        self.last = Some(position);
        self.buffer
            .extend(header(position, length | CONTINUES | synced | start, space));
        self.buffer.extend(checksum(position, body).to_le_bytes());
        self.buffer.extend(body);
        Ok(())
    }

    /// Ends the current write. After a crash, either all of its records are present or none.
    pub fn end_write(&mut self) {
        let Some(position) = self.last.take() else {
            return;
        };

        let at = usize::try_from(position - self.synced).unwrap_or(usize::MAX);
        if let Some(old) = self.buffer.get_mut(at..at + 8) {
            let (flags, space) = fields(old);
            old.copy_from_slice(&header(position, flags & !CONTINUES, space));
        }
    }

    /// The start position of the file that contains `at`.
    pub fn file_start(&self, at: Position) -> Position {
        self.starts
            .range(..=at)
            .next_back()
            .copied()
            .unwrap_or(self.start())
    }

    /// Writes all new records with one `fdatasync`. After an error, none of them is in the log.
    pub fn sync(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let mut buffer = std::mem::take(&mut self.buffer);
        if self.must_truncate_tail {
            self.cut(self.synced)?;
        }

        if let Err(error) = self.files.write(self.synced, &buffer) {
            // Part of it may have reached the file.
            self.must_truncate_tail = true;
            if self.cut(self.synced).is_err() {
                let message = format!(
                    "{error}; if the process exits now, the write may appear after a restart"
                );
                return Err(io::Error::new(error.kind(), message));
            }

            return Err(error);
        }

        self.synced += buffer.len() as u64;
        if buffer.capacity() <= REUSED_BUFFER_MAX {
            buffer.clear();
            self.buffer = buffer;
        }
        Ok(())
    }

    /// Whether the current file exceeds [`Files::file_max`], so that the log should rotate.
    pub fn is_file_full(&self) -> bool {
        self.file_size() > self.files.file_max()
    }

    /// The size of the current file in bytes, including buffered records.
    pub fn file_size(&self) -> u64 {
        self.end() - self.file_start(self.end())
    }

    pub fn read(&self, at: Position) -> io::Result<RawRecord> {
        if at < self.synced {
            let raw = match read(&*self.files, at, self.read_size.load(Ordering::Relaxed)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && at >= self.start() => {
                    return Err(damaged(at));
                }
                raw => raw.inspect_err(|error| self.note_failure(at, error))?,
            };
            let read_size = (2 * raw.bytes.len()).clamp(SECTOR, FIRST_READ);
            self.read_size.store(read_size, Ordering::Relaxed);
            return Ok(raw);
        }

        let offset = usize::try_from(at - self.synced).unwrap_or(usize::MAX);
        let bytes = self.buffer.get(offset..).unwrap_or_default();
        let bytes = bytes
            .get(..record_length(at, bytes)?)
            .ok_or_else(|| damaged(at))?;
        RawRecord::new(at, bytes.to_vec())
    }

    /// Like [`Log::read`], but returns `None` for a damaged record. Other errors, such as a file
    /// that cannot be opened, say nothing about the record.
    pub(super) fn read_intact(&self, at: Position) -> io::Result<Option<RawRecord>> {
        match self.read(at) {
            Err(error) if self.is_permanent(at, &error) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Whether a read at this position has failed because its record is damaged or deleted.
    fn is_permanent(&self, at: Position, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::InvalidData || at < self.start()
    }

    fn note_failure(&self, at: Position, error: &io::Error) {
        if !self.is_permanent(at, error) {
            self.read_failure.get_or_init(|| copy_error(error));
        }
    }

    /// Returns the error of the first read since the previous call that has failed for a reason
    /// that may go away, such as a lack of file descriptors.
    pub fn take_read_failure(&mut self) -> Option<io::Error> {
        self.read_failure.take()
    }

    /// The first position at or after `from` that holds a valid record.
    fn next_readable(&self, from: Position) -> io::Result<Option<Position>> {
        if self.read_intact(from)?.is_some() {
            return Ok(Some(from));
        }

        let note_failure = |error: &io::Error| self.note_failure(from.max(self.start()), error);
        let lengths = self.files.list().inspect_err(note_failure)?;
        for start in self.starts.range(self.file_start(from)..) {
            let first = from.max(*start);
            let length = lengths
                .get(start)
                .map_or(0, |length| (start + length).saturating_sub(first));
            let (bytes, _) =
                read_around_damage(&*self.files, first, length).inspect_err(note_failure)?;
            for (at, header) in (first..).zip(bytes.windows(HEADER)) {
                if record_length(at, header).is_ok() && self.read_intact(at)?.is_some() {
                    return Ok(Some(at));
                }
            }
        }

        Ok(None)
    }

    /// Iterates over the records from `at`, with their positions. Yields `None` for a damaged
    /// record.
    pub fn records(
        &self,
        mut at: Position,
    ) -> impl Iterator<Item = io::Result<(Position, Option<RawRecord>)>> {
        std::iter::from_fn(move || {
            let record = (at < self.end()).then(|| self.read_intact(at))?;
            Some(record.and_then(|raw| {
                let next = raw
                    .as_ref()
                    .map_or_else(|| self.after_damage(at), |raw| Ok(raw.next))?;
                Ok((std::mem::replace(&mut at, next), raw))
            }))
        })
    }

    /// Reads all records, and returns the positions of the damaged ones.
    #[cfg(feature = "internals")]
    pub fn verify(&self) -> io::Result<Vec<Position>> {
        let damaged = self
            .records(self.start())
            .filter(|scanned| !matches!(scanned, Ok((_, Some(_)))));
        damaged.map(|scanned| Ok(scanned?.0)).collect()
    }

    /// The position of the first valid record after a damaged one, or the end of the log.
    pub fn after_damage(&self, damaged: Position) -> io::Result<Position> {
        if let Some(next) = lock(&self.damaged).get(&damaged) {
            return Ok(*next);
        }
        let next = self.next_readable(damaged + 1)?.unwrap_or(self.end());
        // The next write begins at the durable end, whatever becomes of the buffered records.
        if next <= self.synced {
            lock(&self.damaged).insert(damaged, next);
        }
        Ok(next)
    }

    /// Deletes the files that only contain records before this position.
    pub fn truncate(&mut self, until: Position) -> io::Result<()> {
        debug_assert!(self.file_start(until) <= self.needed_from);
        while self.oldest_file_end().is_some_and(|next| next <= until)
            && let Some(start) = self.starts.pop_first()
        {
            if let Err(error) = self.files.delete(start) {
                // Keep the file in the list if it still exists. Deleting the next one would leave a
                // gap.
                if self.files.list()?.contains_key(&start) {
                    self.starts.insert(start);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Truncates the log at `end`.
    fn cut(&mut self, end: Position) -> io::Result<()> {
        debug_assert!(
            self.buffer.is_empty(),
            "buffered records depend on their position"
        );
        self.files.cut(end)?;
        lock(&self.damaged).clear();
        self.synced = end;
        self.must_truncate_tail = false;
        Ok(())
    }

    /// Rotates to a new file, so that the current one can be deleted later. Call it after
    /// [`Log::sync`].
    pub fn start_file(&mut self) -> io::Result<()> {
        debug_assert!(
            self.buffer.is_empty(),
            "a file is durable before the next begins"
        );
        if !self.starts.contains(&self.synced) {
            // The records of a failed write would overlap the new file.
            if self.must_truncate_tail {
                self.cut(self.synced)?;
            }
            self.files.create(self.synced)?;
            self.starts.insert(self.synced);
        }
        Ok(())
    }
}

/// Reads a range of one file, substituting zeros for missing bytes and bad sectors. Also returns
/// whether there were bad sectors.
pub(super) fn read_around_damage(
    files: &dyn Files,
    from: Position,
    length: u64,
) -> io::Result<(Vec<u8>, bool)> {
    let mut bytes = vec![0; usize::try_from(length).unwrap_or_default()];
    let mut at = 0;
    let mut has_bad_sector = false;
    while at < bytes.len() {
        match files.read(from + at as u64, &mut bytes[at..]) {
            Ok(0) => break,
            Ok(count) => at += count,
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(error) if is_bad_sector(&error) => {
                has_bad_sector = true;
                at += SECTOR;
            }
            Err(error) => return Err(error),
        }
    }

    Ok((bytes, has_bad_sector))
}

/// Reads a durable record. Takes a single read if the record has at most `expected` bytes.
pub fn read(files: &dyn Files, at: Position, expected: usize) -> io::Result<RawRecord> {
    let read_into = |bytes: &mut [u8]| match files.read(at, bytes) {
        Err(error) if is_bad_sector(&error) => Err(damaged(at)),
        count => count,
    };

    let mut bytes = vec![0; expected];
    let count = read_into(&mut bytes)?;
    let length = record_length(at, &bytes[..count])?;
    if length > count {
        bytes = vec![0; length];
        if read_into(&mut bytes)? != length {
            return Err(damaged(at));
        }
    }

    bytes.truncate(length);
    RawRecord::new(at, bytes)
}

/// Reads durable records in ascending order, with one system call for many.
#[derive(Default)]
pub struct ReadAhead {
    start: Position,
    block: Vec<u8>,
    /// The end of the last record of a scan, and how many adjacent records preceded that record.
    next: Position,
    streak: usize,
}

impl ReadAhead {
    /// Small enough to stay in the CPU cache.
    const BLOCK: usize = 128 * 1024;
    /// Blocks start at this size and double, because most scans cover only the last commit.
    const FIRST_BLOCK: usize = 8 * 1024;
    /// Reading a block costs about as much as this many reads of single records.
    const STREAK_MIN: usize = 8;

    /// Like [`read`]. `next` is the position that the caller will read afterwards.
    pub fn read(
        &mut self,
        files: &dyn Files,
        at: Position,
        next: Option<Position>,
    ) -> io::Result<RawRecord> {
        if let Some(record) = self.buffered(at) {
            return Ok(record);
        }
        if next.is_some_and(|next| next < at + Self::BLOCK as u64 / 4) {
            self.start = at;
            let length = (2 * self.block.len()).clamp(Self::FIRST_BLOCK, Self::BLOCK);
            self.block.resize(length, 0);
            // An error may concern another record. If not, the read below reports it.
            let count = files.read(at, &mut self.block).unwrap_or(0);
            self.block.truncate(count);
        }
        self.buffered(at)
            .map_or_else(|| read(files, at, FIRST_READ), Ok)
    }

    /// Like [`read`], for a scan that may skip records. Reads ahead once the scan is sequential.
    pub fn scan(&mut self, files: &dyn Files, at: Position) -> io::Result<RawRecord> {
        self.streak = if at == self.next { self.streak + 1 } else { 0 };
        let raw = self.read(files, at, (self.streak >= Self::STREAK_MIN).then_some(at))?;
        self.next = raw.next;
        Ok(raw)
    }

    fn buffered(&self, at: Position) -> Option<RawRecord> {
        let offset = usize::try_from(at.checked_sub(self.start)?).ok()?;
        let bytes = self.block.get(offset..)?;
        let bytes = bytes.get(..record_length(at, bytes).ok()?)?;
        RawRecord::new(at, bytes.to_vec()).ok()
    }
}

/// Verifies the header at the start of `bytes`, and returns the record length including the header.
fn record_length(at: Position, bytes: &[u8]) -> io::Result<usize> {
    let (flags, space) = bytes.get(..HEADER).map(fields).ok_or_else(|| damaged(at))?;
    if bytes[..8] != header(at, flags, space) {
        return Err(damaged(at));
    }

    Ok(HEADER + (flags & LENGTH_MASK) as usize)
}

fn damaged(at: Position) -> io::Error {
    let message = format!("log record at {at} is damaged: repair the store");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Decodes the length-and-flags word and the space number from a header.
fn fields(header: &[u8]) -> (u32, u16) {
    let flags = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    (flags, u16::from_le_bytes([header[4], header[5]]))
}

/// Encodes the first 8 bytes of a header.
fn header(position: Position, length: u32, space: u16) -> [u8; 8] {
    let mut header = [0; 8];
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4..6].copy_from_slice(&space.to_le_bytes());
    let check = checksum(position, &header[..6]).to_le_bytes();
    header[6..].copy_from_slice(&check[..2]);
    header
}

fn checksum(position: Position, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&position.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::files::LogDirectory;
    use super::*;

    fn open(directory: &Path) -> Log {
        let mut log = Log::open(Arc::new(LogDirectory::open(directory).unwrap())).unwrap();
        log.truncate_torn_tail(0).unwrap();
        log
    }

    fn bodies(log: &Log) -> Vec<Vec<u8>> {
        let mut position = log.start();
        let mut bodies = Vec::new();
        while position < log.end() {
            let raw = log.read(position).unwrap();
            position = raw.next;
            bodies.push(raw.body().to_vec());
        }

        bodies
    }

    #[test]
    fn records_survive_reopening_and_old_files_can_be_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = open(directory.path());
        let body = |number: u8| vec![number; 3 * 1024 * 1024];
        for number in 0..9 {
            log.append(7, false, &body(number)).unwrap();
            log.end_write();
            assert_eq!(
                bodies(&log).last(),
                Some(&body(number)),
                "readable before it is synced"
            );
            log.sync().unwrap();
            if log.is_file_full() {
                log.start_file().unwrap();
            }
        }

        drop(log);
        let mut log = open(directory.path());
        assert_eq!(log.end(), 9 * (12 + 3 * 1024 * 1024));
        assert_eq!(bodies(&log), (0..9).map(body).collect::<Vec<_>>());
        log.release_files(u64::MAX);
        log.truncate(4 * 3 * 1024 * 1024).unwrap();
        assert_eq!(bodies(&log), (3..9).map(body).collect::<Vec<_>>());
        log.truncate(u64::MAX).unwrap();
        assert!(log.end() > 0 && log.start() <= log.end());
    }

    #[test]
    fn a_torn_write_is_discarded_entirely() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = open(directory.path());
        log.append(1, false, b"before").unwrap();
        log.end_write();
        log.sync().unwrap();
        let before = log.end();
        log.append(1, false, b"first of two").unwrap();
        log.append(1, false, b"second of two").unwrap();
        log.end_write();
        log.sync().unwrap();
        let end = log.end();
        drop(log);
        let path = directory.path().join("00000000000000000000.log");
        let whole = fs::read(&path).unwrap();
        for length in before..=end {
            fs::write(&path, &whole[..usize::try_from(length).unwrap()]).unwrap();
            let log = open(directory.path());
            assert_eq!(
                log.end(),
                if length == end { end } else { before },
                "truncated at {length}"
            );
        }
    }

    /// Creates a closed log of `count` records, each `length` bytes including the header.
    fn with_records(count: u8, length: usize) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let mut log = open(directory.path());
        for number in 0..count {
            log.append(1, false, &vec![number; length - HEADER])
                .unwrap();
            log.end_write();
            log.sync().unwrap();
        }

        directory
    }

    #[test]
    fn an_empty_file_in_the_middle_is_ignored() {
        let directory = with_records(3, 112);
        fs::write(directory.path().join("00000000000000000112.log"), "").unwrap();
        let log = open(directory.path());
        assert_eq!((log.end(), bodies(&log).len()), (3 * 112, 3));
    }

    /// Files with a range in which reads fail, with the error that a function returns.
    struct Unreadable(
        LogDirectory,
        std::ops::Range<Position>,
        fn() -> Option<io::Error>,
    );

    impl Files for Unreadable {
        fn list(&self) -> io::Result<std::collections::BTreeMap<Position, u64>> {
            self.0.list()
        }

        fn create(&self, start: Position) -> io::Result<()> {
            self.0.create(start)
        }

        fn delete(&self, start: Position) -> io::Result<()> {
            self.0.delete(start)
        }

        fn read(&self, at: Position, buffer: &mut [u8]) -> io::Result<usize> {
            if self.1.contains(&at)
                && let Some(error) = self.2()
            {
                return Err(error);
            }

            let rest = if at < self.1.start {
                self.1.start - at
            } else {
                u64::MAX
            };

            let length = buffer
                .len()
                .min(usize::try_from(rest).unwrap_or(usize::MAX));
            self.0.read(at, &mut buffer[..length])
        }

        fn write(&self, at: Position, bytes: &[u8]) -> io::Result<()> {
            self.0.write(at, bytes)
        }

        fn cut(&self, at: Position) -> io::Result<()> {
            self.0.cut(at)
        }

        fn free(&self) -> io::Result<u64> {
            self.0.free()
        }
    }

    #[test]
    fn a_bad_sector_damages_only_the_records_in_it() {
        let directory = with_records(20, 1024);
        for sector in 0..20 * 2 {
            let bad = 512 * sector..512 * (sector + 1);
            let error = || Some(crate::platform::bad_sector_error());
            let files = Unreadable(LogDirectory::open(directory.path()).unwrap(), bad, error);
            let mut log = Log::open(Arc::new(files)).unwrap();
            log.truncate_torn_tail(0).unwrap();
            assert_eq!(log.end(), 20 * 1024, "sector {sector} truncated the log");
            assert_eq!(log.verify().unwrap(), [sector / 2 * 1024]);
        }
    }

    #[test]
    fn a_file_that_cannot_be_opened_for_a_moment_is_not_damaged() {
        static READS_UNTIL_ERROR: AtomicUsize = AtomicUsize::new(0);
        let error = || {
            let is_due = READS_UNTIL_ERROR.fetch_sub(1, Ordering::Relaxed) == 0;
            is_due.then(|| io::Error::other("too many open files"))
        };

        // Each record takes two reads.
        let directory = with_records(3, 2 * FIRST_READ);
        for reads in 0..6 {
            let files = LogDirectory::open(directory.path()).unwrap();
            READS_UNTIL_ERROR.store(usize::MAX, Ordering::Relaxed);
            let mut log = Log::open(Arc::new(Unreadable(files, 0..u64::MAX, error))).unwrap();
            READS_UNTIL_ERROR.store(reads, Ordering::Relaxed);
            assert_eq!(log.verify().unwrap_err().kind(), io::ErrorKind::Other);
            READS_UNTIL_ERROR.store(reads, Ordering::Relaxed);
            assert!(log.truncate_torn_tail(0).is_err());
            assert_eq!(bodies(&log).len(), 3);
        }
    }

    #[test]
    fn a_temporary_log_of_several_gigabytes_has_few_files() {
        let files = super::super::TemporaryFiles::on_disk();
        let mut size = 0;
        while size < 16 << 30 {
            files.create(size).unwrap();
            size += files.file_max();
        }
        assert!(files.list().unwrap().len() <= 12);
    }

    #[test]
    fn only_the_damaged_record_is_skipped() {
        let directory = with_records(3, 112);
        let path = directory.path().join("00000000000000000000.log");
        let whole = fs::read(&path).unwrap();
        for bit in 0..8 * 112 {
            let mut damaged = whole.clone();
            damaged[112 + bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, damaged).unwrap();
            let log = open(directory.path());
            assert_eq!(log.end(), 3 * 112, "the records after the damage are kept");
            assert_eq!(log.verify().unwrap(), [112], "bit {bit}");
        }
    }
}
