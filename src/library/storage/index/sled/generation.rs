//! One sled database in its directory: opening it, and making it durable.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::Duration;

use super::database::Database;
use super::segments::{self, PAGES, SEGMENT_SIZE, SealedSegments};
use super::table::Table;
use crate::concurrency::lock;
use crate::platform::{self, Lock, LockFile, Visibility};
use crate::storage::index::directory::{self, generation_of, generation_path};
use crate::storage::index::{Batch, Index, Visit, batch_bytes};
use crate::storage::panics::PanicGuard;

/// An empty file that marks a generation as having all rows of its predecessor.
const COMPLETE: &str = "complete";
/// The index is synced after this many bytes of batches, so that a crash costs a replay of the log
/// tail rather than a full rebuild.
const UNSYNCED_MAX: usize = 2 * 1024 * 1024;
/// Cache capacity, in on-disk bytes: the rows of about 90,000 short patterns. They take two to
/// four times as much in memory.
const CACHE_BYTES: u64 = 14 * 1024 * 1024;
/// After sled is closed, its files stay locked for up to about 100 ms.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);
const LOCK_TRIES: u32 = 100;

/// An open sled database.
pub struct Generation {
    pub number: u64,
    directory: PathBuf,
    table: Table,
    /// Bytes of batches that a power cut could undo.
    unsynced: AtomicUsize,
    sealed: Mutex<SealedSegments>,
}

impl Generation {
    /// Returns the number of the newest complete generation in an index directory.
    pub fn newest(index: &Path) -> io::Result<Option<u64>> {
        let is_complete = |number: &u64| generation_path(index, *number).join(COMPLETE).exists();
        let entries = directory::entries(index)?;
        let numbers = entries.iter().filter_map(|entry| generation_of(entry));
        Ok(numbers.filter(is_complete).max())
    }

    /// Opens or creates a generation in an index directory.
    pub fn open(index: &Path, number: u64) -> io::Result<Self> {
        let directory = generation_path(index, number);
        Self::open_in(directory.clone(), number, || abandon_on_panic(&directory))
    }

    /// Opens or creates a database in `directory`. The guard that `panics` returns must keep the
    /// next process from opening it after a panic.
    pub fn open_in(
        directory: PathBuf,
        number: u64,
        panics: impl Fn() -> PanicGuard,
    ) -> io::Result<Self> {
        let table = open_with_retry(&directory, panics)?;
        Ok(Self {
            number,
            sealed: SealedSegments::new(table.database.log_end()).into(),
            table,
            directory,
            unsynced: AtomicUsize::new(0),
        })
    }

    /// Makes the next process open this generation. That is durable after the next sync.
    pub fn mark_complete(&self) -> io::Result<()> {
        platform::create_file(&self.directory.join(COMPLETE), Visibility::Private).map(drop)
    }

    /// The bytes that the pages take on disk, including obsolete ones.
    pub fn size(&self) -> io::Result<u64> {
        Ok(fs::metadata(self.directory.join(PAGES))?.len())
    }

    /// Inserts a row as it is, without a checksum or parts.
    #[cfg(test)]
    pub fn insert_raw(&self, key: &[u8], row: Vec<u8>) {
        self.table.database.run(|db| db.insert(key, row)).unwrap();
    }
}

/// Waits for sled to release its file lock after this process has closed the database.
pub fn wait_until_unlocked(directory: &Path) {
    let Ok(file) = File::open(directory.join(PAGES)).map(LockFile::new) else {
        return;
    };

    for _ in 0..LOCK_TRIES {
        if file.try_lock(Lock::Exclusive).unwrap_or(false) {
            break;
        }

        sleep(LOCK_RETRY_DELAY);
    }
}

/// Opens sled, retrying while an earlier handle in this process still holds the lock.
fn open_with_retry(directory: &Path, panics: impl Fn() -> PanicGuard) -> io::Result<Table> {
    for _ in 1..LOCK_TRIES {
        match open(directory, panics()) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(LOCK_RETRY_DELAY),
            result => return result,
        }
    }

    open(directory, panics())
}

fn open(directory: &Path, panics: PanicGuard) -> io::Result<Table> {
    // sled creates its own files with the default permissions.
    platform::create_store_directories(directory)?;
    // Left by a crash, such a file would keep sled from ever opening again.
    directory::delete(directory, |entry| {
        entry.extension() == Some("generating".as_ref())
    })?;

    segments::check(directory)?;

    let config = sled::Config::new()
        .path(directory)
        .segment_size(SEGMENT_SIZE as usize)
        .cache_capacity(CACHE_BYTES);
    // Only flush in `sync`. More frequent flushes would stall log writes.
    let config = config.flush_every_ms(None);
    let old_snapshot = snapshot_hash(directory)?;
    let database = Database::open(&config, panics)?;
    Table::open(database, old_snapshot, snapshot_hash(directory)?)
}

/// Keeps the next process from opening a generation on which sled has panicked. That needs no disk
/// space.
fn abandon_on_panic(directory: &Path) -> PanicGuard {
    let complete = directory.join(COMPLETE);
    // After a failure, the next panic tries again.
    PanicGuard::new(move || drop(platform::remove_file(&complete)))
}

/// The hash of sled's snapshot files. Normally there is exactly one.
fn snapshot_hash(directory: &Path) -> io::Result<blake3::Hash> {
    let mut snapshots = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(b"snap.") {
            snapshots.push(entry.path());
        }
    }

    snapshots.sort();

    let mut hasher = blake3::Hasher::new();
    for path in snapshots {
        hasher.update_reader(File::open(path)?)?;
    }

    Ok(hasher.finalize())
}

impl Index for Generation {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.table.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        self.table.scan(prefix, from, visit)
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        // Write rows individually, because sled flushes each of its own batches immediately and
        // blocks readers until that is done.
        let size = batch_bytes(batch);
        for (key, value) in batch {
            self.table.set(key, value.as_deref())?;
        }

        let unsynced = self.unsynced.fetch_add(size, Ordering::Relaxed) + size;
        if unsynced > UNSYNCED_MAX {
            self.sync()
        } else {
            Ok(())
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.unsynced.store(0, Ordering::Relaxed);
        self.table.database.run(|db| db.flush())?;

        // On Linux, sled's flush does not wait for the disk, so sync its files here. No page is in
        // a blob: see `database.rs`.
        for entry in fs::read_dir(&self.directory)? {
            match platform::sync_path(&entry?.path()) {
                // sled renames temporary files in this directory.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result?,
            }
        }

        lock(&self.sealed).save(&self.directory, self.table.database.log_end())?;
        platform::sync_directory(&self.directory)?;
        self.directory
            .parent()
            .map_or(Ok(()), platform::sync_directory)
    }

    fn check(&self) -> io::Result<()> {
        self.table.database.check()
    }

    fn clear(&self) -> io::Result<()> {
        Err(io::Error::other("index: a generation can only be replaced"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::thread;

    use super::*;
    use crate::storage::index::rows::{ACTIVE_CHECKSUM, SLED_SNAPSHOT};

    fn open(directory: &Path) -> io::Result<Table> {
        super::open(directory, abandon_on_panic(directory))
    }

    /// Opens sled without the division of values into parts.
    fn open_raw(directory: &Path) -> Database {
        wait_until_unlocked(directory);
        let config = sled::Config::new().path(directory).flush_every_ms(None);
        Database::open(&config, PanicGuard::new(|| ())).unwrap()
    }

    fn value(seed: u8, length: usize) -> Vec<u8> {
        (seed..251).cycle().take(length).collect()
    }

    #[test]
    fn large_values_need_no_blobs_and_leave_no_parts_behind() {
        let directory = tempfile::tempdir().unwrap();
        let table = open(directory.path()).unwrap();
        let lengths = [0, 4096, 4097, 30_000, 30_000, 200_000, 20];
        for length in lengths {
            for key in 0..20 {
                table.set(&[2, key], Some(&value(key, length))).unwrap();
            }

            let mut count = 0;
            let mut visit = |key: &[u8], actual: &[u8]| {
                count += usize::from(actual == value(key[1], length));
                Ok(true)
            };
            table.scan(&[2], &[], &mut visit).unwrap();
            assert_eq!(count, 20, "{length}");
            let blobs = fs::read_dir(directory.path().join("blobs")).unwrap();
            assert_eq!(blobs.count(), 0, "{length}");
        }

        table.set(&[2, 0], Some(&value(0, 9000))).unwrap();
        table.set(&[2, 0], None).unwrap();
        let parts = table.database.run(|db| db.open_tree("parts")).unwrap();
        assert_eq!(parts.scan_prefix([2]).count(), 0);
    }

    #[test]
    fn a_large_value_is_readable_while_it_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let table = open(directory.path()).unwrap();
        let values = [value(0, 20_000), value(1, 30_000)];
        table.set(&[2], Some(&values[0])).unwrap();
        thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for value in values.iter().cycle().take(200) {
                    table.set(&[2], Some(value)).unwrap();
                }
            });
            while !writer.is_finished() {
                assert!(values.contains(&table.get(&[2]).unwrap().unwrap()));
            }
        });
    }

    #[test]
    fn the_fingerprint_is_kept_only_beside_the_recorded_snapshot() {
        for (is_own, suffix) in [(true, ""), (true, "parts"), (false, ""), (false, "parts")] {
            let directory = tempfile::tempdir().unwrap();
            let table = open(directory.path()).unwrap();
            let mut row = table.get(SLED_SNAPSHOT).unwrap().unwrap();
            row[0] ^= u8::from(!is_own);
            row.extend(suffix.bytes());
            table.set(SLED_SNAPSHOT, Some(&row)).unwrap();
            table.set(ACTIVE_CHECKSUM, Some(&[1])).unwrap();
            drop(table);

            wait_until_unlocked(directory.path());
            let table = open(directory.path()).unwrap();
            assert_eq!(table.get(ACTIVE_CHECKSUM).unwrap().is_some(), is_own);
        }
    }

    #[test]
    fn no_call_waits_for_a_blob_that_could_not_be_written() {
        let (sender, outcome) = channel();
        thread::spawn(move || {
            let directory = tempfile::tempdir().unwrap();
            let database = open_raw(directory.path());
            fs::remove_dir(directory.path().join("blobs")).unwrap();
            let inserted = database.run(|db| db.insert([2], value(0, 200_000)));
            let flushed = database.run(|db| db.flush());
            let has_failed = inserted.is_err() && flushed.is_err() && database.check().is_err();
            drop(database);
            sender.send(has_failed)
        });
        assert_eq!(outcome.recv_timeout(Duration::from_secs(120)), Ok(true));
    }

    #[test]
    fn a_locked_index_is_not_mistaken_for_a_damaged_one() {
        let directory = tempfile::tempdir().unwrap();
        let _first = open(directory.path()).unwrap();
        let error = open(directory.path()).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "{error}");
    }
}
