//! The index implementation on sled 0.34.
//!
//! sled loses data on power loss, and panics on some damaged files. Both are tolerable here: every
//! row carries a checksum, panics are caught, and a database that fails to open is deleted and
//! rebuilt from the log.

use std::fs::{self, File};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::thread::sleep;
use std::time::Duration;

use super::index::{Batch, Index, Visit};
use super::rows::{ACTIVE_CHECKSUM, SLED_SNAPSHOT, damaged};
use crate::platform::{self, Lock};

/// The index is synced after this many bytes of batches, so that a crash costs a replay of the log
/// tail rather than a full rebuild.
const UNSYNCED_MAX: usize = 2 * 1024 * 1024;
/// sled's segment size in bytes. Kept small because sled pads its current segment on every open.
const SEGMENT_SIZE: usize = 512 * 1024;
/// Cache capacity, in on-disk bytes: the rows of about 100,000 short patterns. They take two to
/// four times as much in memory.
const CACHE_BYTES: u64 = 16 * 1024 * 1024;
/// Length of the CRC-32 of key and value that ends each row.
const CHECKSUM: usize = 4;
/// After sled is closed, its files stay locked for up to about 100 ms.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);
const LOCK_TRIES: u32 = 100;

/// The id of the first process that used sled. In a forked child, sled would wait forever for
/// threads that only exist in the parent.
static PROCESS: OnceLock<u32> = OnceLock::new();

pub struct SledIndex {
    directory: PathBuf,
    /// `None` if reopening sled has failed.
    db: RwLock<Option<sled::Db>>,
    /// Bytes of batches that a power cut could undo.
    unsynced: AtomicUsize,
}

impl SledIndex {
    /// Opens the index in this directory, replacing a damaged index with an empty one.
    pub fn open(directory: &Path) -> io::Result<Self> {
        if *PROCESS.get_or_init(process::id) != process::id() {
            return Err(io::Error::other(
                "this process was forked from one that has used a store",
            ));
        }

        let db = match open_with_retry(directory) {
            Ok(db) => db,
            // Another process has it open.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
            Err(_) => open_empty(directory)?,
        };

        let db = RwLock::new(Some(db));
        Ok(Self {
            directory: directory.into(),
            db,
            unsynced: AtomicUsize::new(0),
        })
    }

    /// Waits for sled to release its file lock after this process has closed the index, so that
    /// other processes can open it.
    pub fn wait_until_unlocked(directory: &Path) {
        let Ok(file) = File::open(directory.join("db")) else {
            return;
        };

        for _ in 0..LOCK_TRIES {
            if platform::try_lock(&file, Lock::Exclusive).unwrap_or(false) {
                break;
            }

            sleep(LOCK_RETRY_DELAY);
        }

        platform::unlock(&file);
    }

    /// Calls `run` with the database. Fails if reopening sled has failed.
    fn with_db<T>(&self, run: impl FnOnce(&sled::Db) -> io::Result<T>) -> io::Result<T> {
        let db = self.db.read().unwrap_or_else(PoisonError::into_inner);
        run(db
            .as_ref()
            .ok_or_else(|| io::Error::other("index: cannot reopen sled"))?)
    }
}

/// Opens sled, retrying while an earlier handle in this process still holds the lock.
fn open_with_retry(directory: &Path) -> io::Result<sled::Db> {
    for _ in 1..LOCK_TRIES {
        match open(directory) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(LOCK_RETRY_DELAY),
            result => return result,
        }
    }

    open(directory)
}

fn open_empty(directory: &Path) -> io::Result<sled::Db> {
    platform::remove_dir_all(directory)?;
    open_with_retry(directory)
}

fn open(directory: &Path) -> io::Result<sled::Db> {
    fs::create_dir_all(directory)?;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        // Remove temporary files left by a crash. A `.generating` file would keep sled from ever
        // opening again.
        let is_temporary = path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b".tmp"));
        if path
            .extension()
            .is_some_and(|extension| extension == "generating")
            || is_temporary
        {
            platform::remove_file(&path)?;
        }
    }

    let config = sled::Config::new()
        .path(directory)
        .segment_size(SEGMENT_SIZE)
        .cache_capacity(CACHE_BYTES);
    // Only flush in `sync`. More frequent flushes would stall log writes.
    let config = config.flush_every_ms(None);
    let old_snapshot = snapshot_hash(directory)?;
    let db = guard(|| config.open())?;
    bind_snapshot(&db, old_snapshot, snapshot_hash(directory)?)?;
    Ok(db)
}

/// Checks that the database was opened with its own snapshot file, and records the new one.
///
/// sled writes a snapshot of its page table each time it opens. Given the snapshot of a clone, it
/// silently serves outdated pages. The stored hash also differs after an earlier version of this
/// library has opened the database, because those versions do not update it. On any mismatch the
/// fingerprint is removed, so the index is rebuilt unless the log is damaged.
fn bind_snapshot(
    db: &sled::Db,
    old_snapshot: blake3::Hash,
    new_snapshot: blake3::Hash,
) -> io::Result<()> {
    let row = |snapshot: blake3::Hash| {
        let value = snapshot.as_bytes().as_slice();
        [value, &checksum(SLED_SNAPSHOT, value)].concat()
    };

    if guard(|| db.get(SLED_SNAPSHOT))?.is_none_or(|recorded| recorded != row(old_snapshot)) {
        guard(|| db.remove(ACTIVE_CHECKSUM))?;
    }

    guard(|| db.insert(SLED_SNAPSHOT, row(new_snapshot)))?;
    // Flush now. If the process were killed with this row unwritten, the next open would rebuild
    // the index.
    guard(|| db.flush())?;
    Ok(())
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

/// Recognizes the error codes of a lock conflict on Unix and on Windows.
fn is_lock_conflict(message: &str) -> bool {
    message.contains("could not acquire lock")
        && (message.contains("WouldBlock") || message.contains("code: 33,"))
}

/// Turns a panic or an error of sled into an I/O error.
fn guard<T>(run: impl FnOnce() -> sled::Result<T>) -> io::Result<T> {
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(result)) => Ok(result),
        // sled reports a locked database only in the text of its error.
        Ok(Err(sled::Error::Io(error))) if is_lock_conflict(&error.to_string()) => {
            Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                "another process has the store open",
            ))
        }

        // sled's files don't match each other, which a rebuild fixes.
        Ok(Err(sled::Error::Io(error))) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(damaged("a sled file is truncated"))
        }
        Ok(Err(error @ (sled::Error::Corruption { .. } | sled::Error::ReportableBug(_)))) => {
            Err(damaged(error))
        }

        // sled's own message is not meant for users.
        Ok(Err(sled::Error::Io(error))) => Err(io::Error::new(
            error.kind(),
            format!("index: {}", error.kind()),
        )),
        Ok(Err(error)) => Err(io::Error::other(format!("index: {error}"))),
        Err(_) => Err(damaged("sled panicked")),
    }
}

fn checksum(key: &[u8], value: &[u8]) -> [u8; CHECKSUM] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize().to_le_bytes()
}

/// Verifies the checksum of a row, and returns its value.
fn checked<'a>(key: &[u8], row: &'a [u8]) -> io::Result<&'a [u8]> {
    match row.split_last_chunk::<CHECKSUM>() {
        Some((value, sum)) if checksum(key, value) == *sum => Ok(value),
        _ => Err(damaged("a row is damaged")),
    }
}

impl Index for SledIndex {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let row = self.with_db(|db| guard(|| db.get(key)))?;
        row.map(|row| Ok(checked(key, &row)?.to_vec())).transpose()
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let mut rows = self.with_db(|db| Ok(db.range(from.max(prefix)..)))?;
        while let Some((key, row)) = guard(|| rows.next().transpose())?
            && key.starts_with(prefix)
            && visit(&key, checked(&key, &row)?)?
        {}
        Ok(())
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        // Write rows individually, because sled flushes each of its own batches immediately and
        // blocks readers until that is done.
        let change = |db: &sled::Db, (key, value): (&Arc<[u8]>, &Option<Arc<[u8]>>)| match value {
            Some(value) => {
                let row = [value, checksum(key, value).as_slice()].concat();
                guard(|| db.insert(key, row)).map(|_| key.len() + value.len())
            }
            None => guard(|| db.remove(key)).map(|_| key.len()),
        };

        let size = self.with_db(|db| {
            batch
                .iter()
                .map(|row| change(db, row))
                .sum::<Result<_, _>>()
        })?;

        let unsynced = self.unsynced.fetch_add(size, Ordering::Relaxed) + size;
        if unsynced > UNSYNCED_MAX {
            self.sync()
        } else {
            Ok(())
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.unsynced.store(0, Ordering::Relaxed);
        self.with_db(|db| guard(|| db.flush()))?;

        // On Linux, sled's flush does not wait for the disk, so sync its files here. Large rows are
        // stored as separate files in `blobs`.
        for directory in [&self.directory, &self.directory.join("blobs")] {
            for entry in fs::read_dir(directory)? {
                match platform::sync_path(&entry?.path()) {
                    // Other threads rename temporary files in this directory.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    result => result?,
                }
            }
        }

        platform::sync_directory(&self.directory)
    }

    fn clear(&self) -> io::Result<()> {
        let mut db = self.db.write().unwrap_or_else(PoisonError::into_inner);
        drop(db.take());
        *db = Some(open_empty(&self.directory)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_locked_index_is_not_mistaken_for_a_damaged_one() {
        let directory = tempfile::tempdir().unwrap();
        let _first = open(directory.path()).unwrap();
        let error = open(directory.path()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "{error}");
    }
}
