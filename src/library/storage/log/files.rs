//! The segment files that hold the bytes of the log, on disk or in memory.
//!
//! [`Files`] addresses them as one byte sequence and knows nothing about records. [`LogDirectory`]
//! keeps them in a directory, along with the shutdown file. [`TemporaryFiles`] backs stores that
//! are discarded on close.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::replica::Position;
use serde::{Deserialize, Serialize};
use tempfile::SpooledTempFile;

use super::segments::Segments;
use super::set_aside::StrayFiles;
use crate::concurrency::lock;
use crate::platform::environment::{self, Limit};
use crate::platform::{self, Visibility};

/// The log rotates to a new file once the current one exceeds this size in bytes.
pub const FILE_MAX: u64 = 8 * 1024 * 1024;

/// An append-only byte sequence, stored in segment files that are deleted oldest first. Readers on
/// other threads do not block on writes.
pub trait Files: Send + Sync {
    /// The position at which each file starts, and its length.
    fn list(&self) -> io::Result<BTreeMap<Position, u64>>;
    /// Starts a new file at the end. It is durable when this returns.
    fn create(&self, start: Position) -> io::Result<()>;
    /// Deletes the file that begins at `start`. If that fails, the file remains listed.
    fn delete(&self, start: Position) -> io::Result<()>;
    /// Reads from a single file into `buffer`, and returns the number of bytes read. The read is
    /// short at the end of the file and before a bad sector.
    fn read(&self, at: Position, buffer: &mut [u8]) -> io::Result<usize>;
    /// Writes to the last file, at this position. The whole file is durable when this returns.
    fn write(&self, at: Position, bytes: &[u8]) -> io::Result<()>;
    /// Truncates the last file at this position. Durable when this returns.
    fn cut(&self, at: Position) -> io::Result<()>;
    /// Free disk space in bytes, or 0 if the files are read-only.
    fn free(&self) -> io::Result<u64>;

    /// Takes the file that begins at `start` out of the log, and keeps it for the operator.
    fn set_aside(&self, _start: Position) {}

    /// The files that any process has set aside, and that still exist.
    fn stray_files(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Whether the log was opened in an earlier format, whose versions may have written to it.
    fn has_earlier_format(&self) -> bool {
        false
    }

    /// Like [`Files::list`], but notices the files that other programs have deleted or truncated.
    fn list_again(&self) -> io::Result<BTreeMap<Position, u64>> {
        self.list()
    }

    /// The positions that the newest file is known to have held, or an empty range at 0. A log that
    /// ends earlier has lost durable writes.
    fn last_known_file(&self) -> Range<Position> {
        0..0
    }

    /// Fails if the files were deleted or replaced, so that the next process would miss a write.
    fn check_not_replaced(&self) -> io::Result<()> {
        Ok(())
    }

    /// Writes the deleted files that are still open back to their directory. Call it between two
    /// writes.
    fn restore_deleted(&self) -> io::Result<()> {
        Ok(())
    }

    /// The size in bytes above which the log rotates to a new file.
    fn file_max(&self) -> u64 {
        environment::lowered(Limit::LogFile).map_or(FILE_MAX, |bytes| bytes as u64)
    }

    /// Whether the files outlive the process.
    fn is_durable(&self) -> bool {
        true
    }

    /// Writes the shutdown file for the next process.
    fn write_shutdown_file(&self, _content: &[u8]) -> io::Result<()> {
        Ok(())
    }

    /// Reads the shutdown file. Returns `None` if there is none, or if the log has changed since it
    /// was written.
    fn read_shutdown_file(&self) -> Option<Vec<u8>> {
        None
    }
}

/// See [`LogDirectory::before_writes`].
type BeforeWrite = Box<dyn Fn() -> io::Result<()> + Send + Sync>;

/// Preallocation starts after this many small writes, which suggest more to come: see [`Tail`].
const PREALLOCATE_AFTER_WRITES: u32 = 8;
/// Maximum size of a small write, in bytes. Preallocating for larger ones would write everything
/// twice.
const SMALL_WRITE_BYTES: usize = 32 * 1024;
/// Number of bytes preallocated at a time.
const PREALLOCATE_BYTES: usize = 256 * 1024;

/// The tail of the last file. It is preallocated with zeros ahead of small writes, because
/// `fdatasync` takes a third less time when a write does not extend the file. After a crash, the
/// zeros are truncated like a torn write.
#[derive(Default)]
struct Tail {
    /// The end of the zeros after the records.
    preallocated_end: Position,
    small_writes: u32,
    /// Whether this process has synced the log. One that was killed may have left a write that is
    /// readable, but not durable.
    is_synced: bool,
}

/// No log gets this long, so a shutdown file with a higher position is damaged.
const POSITION_MAX: Position = 1 << 60;

/// The name of the shutdown file: see [`Files::write_shutdown_file`]. Its stamp is also the
/// [`Files::last_known_file`], so the first write to each log file replaces the shutdown file with
/// one that matches no log file.
const SHUTDOWN_FILE: &str = "next";

#[derive(Serialize, Deserialize)]
struct ShutdownFile<'a> {
    log: LogStamp,
    #[serde(with = "serde_bytes")]
    content: &'a [u8],
}

impl ShutdownFile<'_> {
    /// Encodes the shutdown file, followed by its CRC-32.
    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = encode(self);
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }
}

/// Identifies the state of the last log file. A write, a copy or a restore from backup changes the
/// ctime or the inode. A rollback of the whole disk is undetectable here: see `replica/forks.rs`.
#[derive(PartialEq, Default, Serialize, Deserialize)]
struct LogStamp {
    start: Position,
    length: u64,
    inode: u64,
    changed: (i64, i64),
}

/// Log files in a dedicated directory, each named after its start position.
pub struct LogDirectory {
    segments: Segments,
    strays: StrayFiles,
    /// The end of the records. Changes only while `tail` is locked.
    end: AtomicU64,
    /// Held across syncs, so readers must not lock it.
    tail: Mutex<Tail>,
    is_read_only: bool,
    /// Whether the directory should have had a file when it was opened, but had none.
    has_lost_all_files: bool,
    before_write: Option<BeforeWrite>,
}

impl LogDirectory {
    /// Opens the directory, creating it if it is missing.
    pub fn open(path: &Path) -> io::Result<Self> {
        platform::create_store_directories(path)?;
        // An earlier process may have created these directories and files, and crashed before
        // syncing them.
        let path = path.canonicalize()?;
        for (depth, directory) in path.ancestors().take(3).enumerate() {
            use io::ErrorKind::{InvalidInput, PermissionDenied};
            match platform::sync_directory(directory) {
                // The parent of the store may belong to another user, or be on a read-only file
                // system.
                Err(error)
                    if depth == 2 && matches!(error.kind(), PermissionDenied | InvalidInput) => {}
                result => result?,
            }
        }

        Self::open_files(path, false)
    }

    /// Opens an existing directory read-only. A torn tail is ignored instead of truncated.
    pub fn open_read_only(path: &Path) -> io::Result<Self> {
        Self::open_files(path.into(), true)
    }

    fn open_files(path: PathBuf, is_read_only: bool) -> io::Result<Self> {
        let segments = Segments::open(path, is_read_only)?;
        let last = segments.lengths()?.pop_last();
        if let Some((start, _)) = last
            && !is_read_only
        {
            segments.writable(start)?;
        }

        let end = last.map_or(0, |(start, length)| start + length);
        let tail = Mutex::new(Tail {
            preallocated_end: end,
            ..Tail::default()
        });

        Ok(Self {
            strays: StrayFiles::new(segments.path()),
            segments,
            end: end.into(),
            tail,
            is_read_only,
            has_lost_all_files: false,
            before_write: None,
        })
    }

    /// Declares that the log has an earlier format, which `prepare` upgrades before each write of
    /// records. If it fails, nothing is written.
    #[must_use]
    pub fn before_writes(
        mut self,
        prepare: impl Fn() -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.before_write = Some(Box::new(prepare));
        self
    }

    /// Declares that the log has been created before, so that it is damaged if it has no file.
    pub fn expect_files(mut self) -> io::Result<Self> {
        self.has_lost_all_files = self.list()?.is_empty();
        Ok(self)
    }

    fn end(&self) -> Position {
        self.end.load(Ordering::Acquire)
    }

    /// Makes the writes of earlier processes durable, before anything refers to their end.
    fn sync_inherited_writes(&self) -> io::Result<()> {
        let mut tail = lock(&self.tail);
        if !tail.is_synced && self.end() > 0 {
            platform::sync_data(&self.segments.writable(self.end())?.1)?;
            tail.is_synced = true;
        }
        Ok(())
    }

    /// Replaces the shutdown file without syncing it, so it may be older or missing after a power
    /// loss.
    fn save_shutdown_file(&self, shutdown: &ShutdownFile<'_>) -> io::Result<()> {
        self.segments.file_path(shutdown.log.start)?;
        let directory = self.segments.path();
        let path = directory.join(SHUTDOWN_FILE);
        let bytes = shutdown.to_bytes();
        if fs::read(&path).is_ok_and(|old| old == bytes) {
            return Ok(());
        }

        self.sync_inherited_writes()?;
        let mut file =
            platform::temporary_file(&tempfile::Builder::new(), directory, Visibility::Private)?;
        file.write_all(&bytes)?;
        platform::persist(file, &path)
    }

    fn load_shutdown_file(&self) -> Option<(LogStamp, Vec<u8>)> {
        let bytes = fs::read(self.segments.path().join(SHUTDOWN_FILE)).ok()?;
        let shutdown: ShutdownFile<'_> = read(&bytes).ok()?;
        // A file from before format 5 may have no checksum.
        let is_intact = bytes == shutdown.to_bytes() || bytes == encode(&shutdown);
        is_intact.then(|| (shutdown.log, shutdown.content.into()))
    }

    /// Truncates the preallocated zeros.
    fn trim(&self) -> io::Result<()> {
        let mut tail = lock(&self.tail);
        if tail.preallocated_end > self.end() {
            let (start, file) = self.segments.writable(self.end())?;
            file.set_len(self.end() - start)?;
            tail.preallocated_end = self.end();
        }
        Ok(())
    }

    fn stamp(&self) -> io::Result<LogStamp> {
        let (start, file) = self.segments.readable(Position::MAX)?;
        let info = platform::file_info(&file)?;
        Ok(LogStamp {
            start,
            length: file.metadata()?.len(),
            inode: info.inode,
            changed: info.changed,
        })
    }
}

impl Files for LogDirectory {
    fn list(&self) -> io::Result<BTreeMap<Position, u64>> {
        let end = self.end();
        let mut lengths = self.segments.lengths()?;
        for (start, length) in &mut lengths {
            *length = end.saturating_sub(*start).min(*length);
        }
        Ok(lengths)
    }

    fn create(&self, start: Position) -> io::Result<()> {
        if self.is_read_only {
            return Ok(());
        }

        environment::before_log_change(0)?;
        self.trim()?;
        self.sync_inherited_writes()?;
        self.segments.create(start)?;
        let mut tail = lock(&self.tail);
        self.end.store(start, Ordering::Release);
        tail.preallocated_end = start;
        Ok(())
    }

    fn delete(&self, start: Position) -> io::Result<()> {
        if self.is_read_only {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }

        environment::before_log_change(0)?;
        // A process that was killed may have written the extent record that releases the file.
        self.sync_inherited_writes()?;
        self.segments.delete(start)
    }

    fn set_aside(&self, start: Position) {
        let must_stay = self.is_read_only
            || self.segments.file_path(start).is_err()
            || self.sync_inherited_writes().is_err();
        self.strays.add(self.segments.forget(start), must_stay);
    }

    fn has_earlier_format(&self) -> bool {
        self.before_write.is_some()
    }

    fn stray_files(&self) -> Vec<PathBuf> {
        self.strays.list()
    }

    fn read(&self, at: Position, buffer: &mut [u8]) -> io::Result<usize> {
        environment::before_log_read()?;
        let (start, file) = self.segments.readable(at)?;
        let mut count = 0;
        while count < buffer.len() {
            match platform::read_at(&file, &mut buffer[count..], at - start + count as u64) {
                Ok(0) => break,
                Ok(read) => count += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Return the bytes read before a bad sector.
                Err(_) if count > 0 => break,
                Err(error) => return Err(error),
            }
        }

        Ok(count)
    }

    fn write(&self, at: Position, bytes: &[u8]) -> io::Result<()> {
        environment::before_log_change(bytes.len())?;
        let (start, file) = self.segments.writable(at)?;
        if let Some(prepare) = &self.before_write {
            // The directory may belong to another store by now.
            self.check_not_replaced()?;
            prepare()?;
        }

        let mut tail = lock(&self.tail);
        let end = at + bytes.len() as u64;
        if bytes.len() <= SMALL_WRITE_BYTES {
            tail.small_writes += 1;
            if end > tail.preallocated_end && tail.small_writes > PREALLOCATE_AFTER_WRITES {
                tail.preallocated_end = end + PREALLOCATE_BYTES as u64;
                if platform::write_all_at(&file, &vec![0; PREALLOCATE_BYTES], end - start).is_err()
                {
                    // The disk is almost full. Release the zeros, because the write itself may need
                    // the space.
                    file.set_len(at - start)?;
                    tail.preallocated_end = end;
                    tail.small_writes = 0;
                }
            }
        }

        tail.preallocated_end = tail.preallocated_end.max(end);
        platform::write_all_at(&file, bytes, at - start)?;
        platform::sync_data(&file)?;
        self.check_not_replaced()?;
        self.end.store(end, Ordering::Release);
        tail.is_synced = true;
        drop(tail);

        if at == start {
            let log = LogStamp {
                start,
                length: end - start,
                ..LogStamp::default()
            };
            if let Err(error) = self.save_shutdown_file(&ShutdownFile { log, content: &[] }) {
                tracing::debug!(%error, "cannot record the end of the log");
            }
        }
        Ok(())
    }

    fn list_again(&self) -> io::Result<BTreeMap<Position, u64>> {
        self.segments.read_lengths()
    }

    fn last_known_file(&self) -> Range<Position> {
        match self.load_shutdown_file() {
            Some((LogStamp { start, length, .. }, _)) if start.max(length) < POSITION_MAX => {
                start..start + length
            }
            // The length is unknown, but a gap of any size is damage.
            _ => 0..self.has_lost_all_files.into(),
        }
    }

    fn check_not_replaced(&self) -> io::Result<()> {
        self.segments.check_not_replaced()
    }

    fn restore_deleted(&self) -> io::Result<()> {
        if self.is_read_only {
            return Ok(());
        }
        self.segments.restore_deleted()
    }

    fn cut(&self, at: Position) -> io::Result<()> {
        if self.is_read_only {
            return Ok(());
        }

        let (start, file) = self.segments.writable(at)?;
        let mut tail = lock(&self.tail);
        file.set_len(at - start)?;
        self.end.store(at, Ordering::Release);
        tail.preallocated_end = at;
        platform::sync_file(&file)
    }

    fn free(&self) -> io::Result<u64> {
        if self.is_read_only {
            return Ok(0);
        }

        match environment::current().and_then(|simulated| simulated.free_space()) {
            Some(bytes) => Ok(bytes),
            None => platform::free_space(self.segments.path()),
        }
    }

    fn write_shutdown_file(&self, content: &[u8]) -> io::Result<()> {
        if self.is_read_only {
            return Ok(());
        }

        self.trim()?;
        platform::pin_change_time(&self.segments.writable(Position::MAX)?.1)?;
        let mut log = self.stamp()?;
        // Another program may have truncated the file.
        log.length = self.end() - log.start;
        self.save_shutdown_file(&ShutdownFile { log, content })
    }

    fn read_shutdown_file(&self) -> Option<Vec<u8>> {
        let (log, content) = self.load_shutdown_file()?;
        (log == self.stamp().ok()?).then_some(content)
    }
}

impl Drop for LogDirectory {
    fn drop(&mut self) {
        // If this fails, the next process truncates the zeros.
        let _ = self.trim();
    }
}

/// Log files that are discarded on close, kept in memory by default. Clones share the same files.
#[derive(Clone, Debug, Default)]
pub struct TemporaryFiles(pub(in crate::storage) Arc<Mutex<Memory>>);

#[derive(Debug, Default)]
pub(in crate::storage) struct Memory {
    pub files: BTreeMap<Position, SpooledTempFile>,
    /// Bytes that can still be written, or `None` for no limit.
    pub free: Option<usize>,
    /// A file above this size spills to a temporary file, which the OS deletes even after a crash.
    pub file_max: Option<usize>,
}

impl TemporaryFiles {
    /// Creates files that spill to disk as they grow, if temporary files are available.
    pub fn on_disk() -> Self {
        let file_max = tempfile::tempfile().is_ok().then_some(1024 * 1024);
        Self(Arc::new(Mutex::new(Memory {
            file_max,
            ..Memory::default()
        })))
    }
}

impl Memory {
    /// Seeks to `at` in the file that contains it. Returns the file and the offset within it.
    fn seek(&mut self, at: Position) -> io::Result<(&mut SpooledTempFile, u64)> {
        let (start, file) = self
            .files
            .range_mut(..=at)
            .next_back()
            .ok_or(io::ErrorKind::NotFound)?;
        let offset = file.seek(SeekFrom::Start(at - start))?;
        Ok((file, offset))
    }
}

impl Files for TemporaryFiles {
    fn list(&self) -> io::Result<BTreeMap<Position, u64>> {
        let files = &mut lock(&self.0).files;
        files
            .iter_mut()
            .map(|(start, file)| Ok((*start, file.seek(SeekFrom::End(0))?)))
            .collect()
    }

    fn create(&self, start: Position) -> io::Result<()> {
        let mut memory = lock(&self.0);
        let file = SpooledTempFile::new(memory.file_max.unwrap_or(usize::MAX));
        memory.files.insert(start, file);
        Ok(())
    }

    fn delete(&self, start: Position) -> io::Result<()> {
        lock(&self.0).files.remove(&start);
        Ok(())
    }

    fn read(&self, at: Position, buffer: &mut [u8]) -> io::Result<usize> {
        lock(&self.0).seek(at)?.0.read(buffer)
    }

    fn write(&self, at: Position, bytes: &[u8]) -> io::Result<()> {
        let mut memory = lock(&self.0);
        let writable = memory.free.unwrap_or(usize::MAX).min(bytes.len());
        memory.free = memory.free.map(|free| free - writable);
        memory.seek(at)?.0.write_all(&bytes[..writable])?;
        if writable < bytes.len() {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }

    fn cut(&self, at: Position) -> io::Result<()> {
        lock(&self.0)
            .seek(at)
            .and_then(|(file, offset)| file.set_len(offset))
    }

    fn free(&self) -> io::Result<u64> {
        Ok(lock(&self.0).free.map_or(u64::MAX, |free| free as u64))
    }

    fn file_max(&self) -> u64 {
        // A spilled file has no name and cannot be reopened. Doubling the size keeps few open.
        const DOUBLINGS_MAX: usize = 32;
        let memory = lock(&self.0);
        match memory.file_max {
            Some(_) => FILE_MAX << memory.files.len().saturating_sub(1).min(DOUBLINGS_MAX),
            None => FILE_MAX,
        }
    }

    fn is_durable(&self) -> bool {
        false
    }
}
