//! An in-memory index that tracks unsynced writes, so that a crash can discard them.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use consilience::storage::{Batch, BlockLimits, Index, MemoryIndex, Update, Visit, is_of_episodes};
use consilience_crdt::replica::Rule;

/// So small that a pattern is large from its second entry on, and a block has about two episodes.
const BLOCK_LIMITS: BlockLimits = BlockLimits {
    pattern_min: 600,
    block_max: 3,
    sample: 3,
};

/// An in-memory index that can simulate a crash. Clones are handles to the same index.
#[derive(Clone, Default)]
pub struct CrashingIndex {
    current: MemoryIndex,
    journal: Arc<Mutex<Journal>>,
}

/// The synced rows, which survive any crash, and the batches applied since.
#[derive(Clone, Default)]
struct Journal {
    synced: Batch,
    batches: Vec<Batch>,
}

impl CrashingIndex {
    fn open(journal: Journal) -> Self {
        let current = MemoryIndex::default();
        for batch in std::iter::once(&journal.synced).chain(&journal.batches) {
            current.apply(batch).expect("in-memory storage cannot fail");
        }
        Self {
            current,
            journal: Arc::new(Mutex::new(journal)),
        }
    }

    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().expect("mutex is not poisoned")
    }

    /// Returns an independent index with the same rows.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self::open(self.journal().clone())
    }

    /// Returns the changes that a crash could undo, in the order in which they reach the disk.
    pub fn unsynced(&self) -> Vec<Update> {
        let batches = self.journal().batches.clone();
        batches.into_iter().flatten().collect()
    }

    /// Returns the index after a crash in which only the first `kept` unsynced changes reached the
    /// disk.
    #[must_use]
    pub fn after_crash(&self, kept: usize) -> Self {
        let Journal {
            mut synced,
            batches,
        } = self.journal().clone();
        synced.extend(batches.into_iter().flatten().take(kept));
        Self::open(Journal {
            synced,
            batches: Vec::new(),
        })
    }
}

impl Index for CrashingIndex {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.current.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        self.current.scan(prefix, from, visit)
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        let is_delayed = |key: &[u8]| is_of_episodes(key) && !Rule::BlocksFirst.holds();
        let (delayed, rows) = batch
            .clone()
            .into_iter()
            .partition(|(key, _)| is_delayed(key));
        self.journal().batches.extend([rows, delayed]);
        self.current.apply(batch)
    }

    fn sync(&self) -> io::Result<()> {
        let Journal { synced, batches } = &mut *self.journal();
        synced.extend(batches.drain(..).flatten());
        Ok(())
    }

    fn clear(&self) -> io::Result<()> {
        *self.journal() = Journal::default();
        self.current.clear()
    }

    fn block_limits(&self) -> BlockLimits {
        BLOCK_LIMITS
    }
}
