//! The index implementation on sled 0.34.
//!
//! sled loses data on power loss, skips some damage, and panics on some. All that is tolerable
//! here: rows and new segments (`segments.rs`) have checksums, and a database that panics or fails
//! to open is deleted and rebuilt from the log. If the panic aborts the program, that happens at
//! its next start.
//!
//! sled's file keeps the bytes of removed rows, hardly ever shrinks, and cannot be moved while it
//! is open. So the index has **generations**, each a database in a numbered directory. A
//! **renewal** fills the next generation while the current one stays in use (`successor.rs`), marks
//! it as complete, and deletes the old one. A process opens the newest complete generation, so a
//! crash at any step leaves a valid index.
//!
//! While the disk cannot hold a generation, the rows are in memory. A renewal brings them back.

mod database;
pub(in crate::storage) mod generation;
mod parts;
mod segments;
pub(in crate::storage) mod successor;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::thread::sleep;
use std::time::Duration;
use std::{io, mem, process};

use self::generation::Generation;
use self::successor::Successor;
use super::checkpoint::Checkpoint;
use super::directory::{self, generation_of, generation_path, is_cache, is_temporary};
use super::{Batch, Index, MemoryIndex, Visit};
use crate::concurrency::lock;
use crate::platform;
use crate::storage::upgrade;

/// How often a renewal checks whether the old generation is still being read.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The id of the first process that used sled. In a forked child, sled would wait forever for
/// threads that only exist in the parent.
static PROCESS: OnceLock<u32> = OnceLock::new();

/// The index in the index directory of a store.
pub struct SledIndex {
    directory: PathBuf,
    /// Only replaced while `writes` is locked.
    current: RwLock<Arc<Current>>,
    writes: Mutex<Writes>,
    /// Held while waiting for `writes`, so that a renewal and a writer take turns.
    next_turn: Mutex<()>,
    /// Held throughout a renewal.
    renewing: Mutex<()>,
}

/// Where the rows are. Each read in progress holds a reference.
enum Current {
    Disk(Box<Generation>),
    Memory(MemoryIndex),
}

struct Writes {
    /// The generation that a renewal is filling, or the reason why there is none.
    successor: io::Result<Successor>,
    /// The highest generation that this process has used. A number is never reused, because sled
    /// writes to its directory until the last reader is gone.
    last_number: u64,
    /// See [`SledIndex::keep_caches`].
    keeps_caches: bool,
}

impl Current {
    fn index(&self) -> &dyn Index {
        match self {
            Self::Disk(generation) => &**generation,
            Self::Memory(rows) => rows,
        }
    }
}

impl Writes {
    /// Ends the renewal in progress, and returns the generation that it was filling.
    fn take_successor(&mut self) -> io::Result<Successor> {
        mem::replace(&mut self.successor, Err(no_successor()))
    }
}

fn no_successor() -> io::Error {
    io::Error::other("index: it has failed while being copied")
}

fn check_not_forked() -> io::Result<()> {
    if *PROCESS.get_or_init(process::id) == process::id() {
        return Ok(());
    }
    Err(io::Error::other(
        "this process was forked from one that has used a store",
    ))
}

impl SledIndex {
    /// Opens the index in this directory, replacing a damaged index with an empty one.
    pub fn open(directory: &Path) -> io::Result<Self> {
        check_not_forked()?;
        let index = Self::in_memory(directory);
        if let Some(rows) = upgrade::sled_files::run(directory)? {
            index.replace_current(Current::Memory(rows));
            return Ok(index);
        }

        let newest = Generation::newest(directory)?;
        let mut writes = index.lock_writes();
        writes.last_number = newest.unwrap_or(0);

        match newest.map(|number| Generation::open(directory, number)) {
            Some(Ok(generation)) => {
                index.replace_current(Current::Disk(generation.into()));
                index.delete_other_generations(&writes)?;
                directory::delete(directory, is_temporary)?;
            }
            // Another process has it open.
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
            Some(Err(_)) | None => index.start_over(&mut writes)?,
        }
        drop(writes);
        Ok(index)
    }

    /// Creates an empty index that leaves `directory` alone until it is renewed or purged.
    pub fn in_memory(directory: &Path) -> Self {
        Self {
            directory: directory.into(),
            current: RwLock::new(Arc::new(Current::Memory(MemoryIndex::default()))),
            writes: Mutex::new(Writes {
                successor: Err(no_successor()),
                last_number: 0,
                keeps_caches: false,
            }),
            next_turn: Mutex::default(),
            renewing: Mutex::default(),
        }
    }

    /// Waits for sled to release its file lock after this process has closed the index, so that
    /// other processes can open it.
    pub fn wait_until_unlocked(directory: &Path) {
        if let Ok(Some(number)) = Generation::newest(directory) {
            generation::wait_until_unlocked(&generation_path(directory, number));
        }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The bytes that the current generation takes on disk.
    pub fn size(&self) -> io::Result<u64> {
        match &*self.current() {
            Current::Disk(generation) => generation.size(),
            Current::Memory(_) => Ok(0),
        }
    }

    /// Makes later rebuilds keep the caches of applications. Call it once the directory is known to
    /// belong to the log: until then, a rebuild can mean that the log was replaced.
    pub fn keep_caches(&self) {
        self.lock_writes().keeps_caches = true;
    }

    /// Discards all rows, and keeps further ones in memory until the next renewal.
    pub fn fall_back_to_memory(&self) {
        let mut writes = self.lock_writes();
        drop(writes.take_successor());
        self.replace_current(Current::Memory(MemoryIndex::default()));
    }

    /// Copies the rows to a new generation, and deletes the old one and the checkpoint. Takes time
    /// in proportion to the rows, while reads and writes continue. An error loses no row.
    pub fn renew(&self) -> io::Result<()> {
        check_not_forked()?;
        let _renewing = lock(&self.renewing);
        let old = match self.begin_renewal().and_then(|()| self.copy_and_switch()) {
            Ok(old) => old,
            Err(error) => {
                let mut writes = self.lock_writes();
                drop(writes.take_successor());
                self.delete_other_generations(&writes)?;
                return Err(error);
            }
        };

        while Arc::strong_count(&old) > 1 {
            sleep(READER_POLL_INTERVAL);
        }
        if let Some(Current::Disk(generation)) = Arc::into_inner(old) {
            // Deleting a large file is slow, so writes go on meanwhile.
            let number = Some(generation.number);
            drop(generation);
            // Until now, both generations had a full cache.
            platform::release_free_memory();
            directory::delete(&self.directory, |entry| generation_of(entry) == number)?;
        }
        Checkpoint::delete(&self.directory)
    }

    /// Makes the renewal in progress fail after its current step.
    pub fn abandon_renewal(&self) {
        drop(self.lock_writes().take_successor());
    }

    /// Leaves no bytes of removed rows in the directory: renews the index unless it is in memory,
    /// and deletes all other entries except for `kept`.
    pub fn purge(&self, kept: &BTreeSet<PathBuf>) -> io::Result<()> {
        // A renewal in progress may have copied the removed rows.
        drop(lock(&self.renewing));
        if !self.is_in_memory() {
            self.renew()?;
        }
        self.delete_unused(kept)
    }

    /// Durably deletes all entries of the directory except for the current generation and `kept`.
    pub fn delete_unused(&self, kept: &BTreeSet<PathBuf>) -> io::Result<()> {
        let _renewing = lock(&self.renewing);
        self.delete_other_generations(&self.lock_writes())?;
        directory::delete(&self.directory, |entry| {
            generation_of(entry).is_none() && !kept.contains(entry)
        })?;
        match platform::sync_directory(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn begin_renewal(&self) -> io::Result<()> {
        let mut writes = self.lock_writes();
        let generation = if self.is_in_memory() {
            // As after any rebuild, the other files may have been derived from a different log.
            self.create_alone(&mut writes)?
        } else {
            self.create(&mut writes)?
        };
        writes.successor = Ok(Successor::new(generation));
        Ok(())
    }

    /// Fills the successor, makes it current, and returns its predecessor.
    fn copy_and_switch(&self) -> io::Result<Arc<Current>> {
        loop {
            if let Some(old) = self.step_renewal()? {
                return Ok(old);
            }
        }
    }

    fn step_renewal(&self) -> io::Result<Option<Arc<Current>>> {
        let mut writes = self.lock_writes();
        let mut successor = writes.take_successor()?;
        if successor.copy_next(self.current().index())? {
            writes.successor = Ok(successor);
            return Ok(None);
        }

        let generation = successor.finish()?;
        Ok(Some(self.replace_current(Current::Disk(generation.into()))))
    }

    /// Replaces the index and the files that depend on it with an empty generation. After an error,
    /// the index is empty and in memory.
    fn start_over(&self, writes: &mut Writes) -> io::Result<()> {
        self.replace_current(Current::Memory(MemoryIndex::default()));
        let generation = self.create_alone(writes)?;
        generation.mark_complete()?;
        self.replace_current(Current::Disk(generation.into()));
        Ok(())
    }

    /// Deletes the files that depend on the index, and creates the next generation.
    fn create_alone(&self, writes: &mut Writes) -> io::Result<Generation> {
        let newest = Generation::newest(&self.directory)?.unwrap_or(0);
        writes.last_number = writes.last_number.max(newest);
        directory::delete(&self.directory, |entry| {
            !(writes.keeps_caches && is_cache(entry))
        })?;
        self.create(writes)
    }

    fn create(&self, writes: &mut Writes) -> io::Result<Generation> {
        self.delete_other_generations(writes)?;
        writes.last_number += 1;
        Generation::open(&self.directory, writes.last_number)
    }

    fn delete_other_generations(&self, writes: &Writes) -> io::Result<()> {
        debug_assert!(writes.successor.is_err());
        let current = match &*self.current() {
            Current::Disk(generation) => Some(generation.number),
            Current::Memory(_) => None,
        };
        directory::delete(&self.directory, |entry| {
            generation_of(entry).is_some_and(|number| Some(number) != current)
        })
    }

    fn current(&self) -> Arc<Current> {
        self.current
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn replace_current(&self, new: Current) -> Arc<Current> {
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        mem::replace(&mut current, Arc::new(new))
    }

    fn lock_writes(&self) -> MutexGuard<'_, Writes> {
        let _next_turn = lock(&self.next_turn);
        lock(&self.writes)
    }
}

impl Index for SledIndex {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.current().index().get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        self.current().index().scan(prefix, from, visit)
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        let mut writes = self.lock_writes();
        if let Err(error) = self.current().index().apply(batch) {
            drop(writes.take_successor());
            return Err(error);
        }

        // A failure of the successor only fails its renewal.
        if let Ok(successor) = &mut writes.successor
            && let Err(error) = successor.mirror(batch)
        {
            writes.successor = Err(error);
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.current().index().sync()
    }

    fn check(&self) -> io::Result<()> {
        self.current().index().check()
    }

    fn clear(&self) -> io::Result<()> {
        let mut writes = self.lock_writes();
        drop(writes.take_successor());
        if self.is_in_memory() {
            return self.current().index().clear();
        }
        self.start_over(&mut writes)
    }

    fn is_in_memory(&self) -> bool {
        matches!(*self.current(), Current::Memory(_))
    }
}
