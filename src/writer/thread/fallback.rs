//! Moves an in-memory index back to disk.
//!
//! If the index cannot be written, for example on a full disk, the writer thread rebuilds it in
//! memory. Once there is enough free space, the thread copies its rows to a new index on disk, and
//! switches to that one. Readers use the in-memory index until then.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::WriterThread;
use super::index_source::IndexSource;
use crate::storage::{BufferedIndex, Index, SledIndex, copy_rows};

/// How often the free space is checked, and the delay after the first failed attempt.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay doubles with each failed attempt, up to this.
const DELAY_MAX: Duration = Duration::from_secs(600);
/// An attempt needs this multiple of the size of the rows, because sled writes each page several
/// times as it fills.
const SPACE_FACTOR: u64 = 4;
/// An attempt also needs this many bytes, so that the next few writes do not fill the disk again.
const SPACE_BASE: u64 = 4 * 1024 * 1024;

/// When to try to move the index back to disk.
pub struct Fallback {
    next_check: Instant,
    /// The delay after the next failed attempt.
    delay: Duration,
    /// The free bytes that an attempt needs, as of the last time that the rows were measured.
    space_needed: u64,
}

impl Fallback {
    pub fn new() -> Self {
        Self {
            next_check: Instant::now() + CHECK_INTERVAL,
            delay: CHECK_INTERVAL,
            space_needed: SPACE_BASE,
        }
    }
}

impl WriterThread {
    /// Time until [`WriterThread::leave_fallback`] has work to do.
    pub fn fallback_time_left(&self, fallback: &Fallback) -> Duration {
        match self.unused_index_directory() {
            Some(_) => fallback
                .next_check
                .saturating_duration_since(Instant::now()),
            None => Duration::MAX,
        }
    }

    /// Moves an in-memory index to disk if a check is due and there is enough space. Call it after
    /// a commit.
    pub fn leave_fallback(&mut self, fallback: &mut Fallback) {
        let directory = self.unused_index_directory();
        let Some(directory) = directory.filter(|_| fallback.next_check <= Instant::now()) else {
            return;
        };

        fallback.next_check = Instant::now() + CHECK_INTERVAL;
        if self.is_in_maintenance() {
            return;
        }
        match self.copy_index(directory, fallback) {
            Ok(None) => {}
            Ok(Some(index)) => {
                self.use_index(Arc::new(BufferedIndex::new(index)));
                *fallback = Fallback::new();
                tracing::info!("the index is on disk again");
            }
            Err(error) => {
                tracing::debug!(%error, "cannot write the index; keeping it in memory");
                fallback.next_check = Instant::now() + fallback.delay;
                fallback.delay = DELAY_MAX.min(2 * fallback.delay);
            }
        }
    }

    /// The directory that the index belongs in, if a complete index is in memory instead.
    fn unused_index_directory(&self) -> Option<&Path> {
        match &self.index_source {
            IndexSource::Directory {
                path,
                is_read_only: false,
                ..
            } if self.index.is_in_memory() && self.failure.is_none() => Some(path),
            _ => None,
        }
    }

    /// Copies the index to `directory`. Returns `None` if there is too little free space.
    fn copy_index(
        &self,
        directory: &Path,
        fallback: &mut Fallback,
    ) -> io::Result<Option<SledIndex>> {
        let free = self.files.free()?;
        // Measuring reads all rows, so first compare with the last result.
        if free >= fallback.space_needed {
            fallback.space_needed = SPACE_BASE + SPACE_FACTOR * size_of_rows(&*self.index)?;
        }
        if free < fallback.space_needed {
            return Ok(None);
        }

        let index = SledIndex::open(directory)?;
        index.clear()?;
        if let Err(error) = copy_rows(&*self.index, &index).and_then(|()| index.sync()) {
            // Leave the space to the log.
            drop(index.clear());
            return Err(error);
        }
        Ok(Some(index))
    }
}

/// The total size of all keys and values, in bytes.
fn size_of_rows(index: &dyn Index) -> io::Result<u64> {
    let mut size = 0;
    index.scan(&[], &[], &mut |key, value| {
        size += (key.len() + value.len()) as u64;
        Ok(true)
    })?;
    Ok(size)
}
