//! A simulated disk with small log files, a capacity, and power cuts.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use consilience::storage::{Files, TemporaryFiles};
use consilience::writer::Writer;
use consilience_sim::CrashingIndex;

use crate::support;

/// The size of a log file. The slack and the steps of compaction are multiples of it.
pub const FILE: u64 = 16 * 1024;

#[derive(Clone, Default)]
pub struct SmallDisk {
    files: TemporaryFiles,
    index: CrashingIndex,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub struct State {
    pub capacity: Option<u64>,
    /// The largest size that the log has had.
    pub peak: u64,
    pub written: u64,
    /// After this many more changes of the log, the disk is copied to `image`.
    pub changes_until_image: Option<usize>,
    pub image: Option<SmallDisk>,
    /// After this many more writes, one fails.
    pub writes_until_error: Option<usize>,
}

impl SmallDisk {
    pub fn open(&self) -> Writer {
        support::writer(self.clone(), self.index.clone())
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub fn size(&self) -> u64 {
        // A file may be deleted while the others are listed.
        let _state = self.state();
        self.used()
    }

    pub fn start(&self) -> u64 {
        *self.list().unwrap().keys().next().unwrap()
    }

    /// Copies the disk. Only the writer thread may call this while the store is open.
    pub fn copy(&self) -> Self {
        Self {
            files: self.files.copy(),
            index: self.index.copy(),
            state: Arc::default(),
        }
    }

    /// Loses all but the first `kept` unsynced changes of the index.
    pub fn after_power_cut(mut self, kept: usize) -> Self {
        self.index = self.index.after_crash(kept);
        self
    }

    pub fn without_index(mut self) -> Self {
        self.index = CrashingIndex::default();
        self
    }

    fn used(&self) -> u64 {
        self.files.list().unwrap().values().sum()
    }

    fn on_change(&self, state: &mut State) {
        state.peak = state.peak.max(self.used());
        if count_down(&mut state.changes_until_image) {
            state.image = Some(self.copy());
        }
    }
}

/// Returns whether the counter has run out, and clears it if so.
fn count_down(counter: &mut Option<usize>) -> bool {
    let has_run_out = *counter == Some(0);
    *counter = counter.and_then(|count| count.checked_sub(1));
    has_run_out
}

impl Files for SmallDisk {
    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() as u64 > self.free()? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut state = self.state();
        if count_down(&mut state.writes_until_error) {
            return Err(io::Error::other("the disk has failed"));
        }

        self.files.write(at, bytes)?;
        state.written += bytes.len() as u64;
        self.on_change(&mut state);
        Ok(())
    }

    fn delete(&self, start: u64) -> io::Result<()> {
        let mut state = self.state();
        self.files.delete(start)?;
        self.on_change(&mut state);
        Ok(())
    }

    fn free(&self) -> io::Result<u64> {
        let capacity = self.state().capacity.unwrap_or(u64::MAX);
        Ok(capacity.saturating_sub(self.size()))
    }

    fn file_max(&self) -> u64 {
        FILE
    }

    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.files.read(at, buffer)
    }

    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        self.files.list()
    }

    fn create(&self, start: u64) -> io::Result<()> {
        self.files.create(start)
    }

    fn cut(&self, at: u64) -> io::Result<()> {
        self.files.cut(at)
    }
}
