//! Fills the next generation of the index while the current one changes.
//!
//! Rows are copied in key order, a few at a time, and never during a write. The successor has the
//! same rows as the current generation before its cursor, and none from there on. A write keeps
//! that true by repeating its updates before the cursor, so no change has to wait in memory.

use std::io;
use std::ops::Bound;

use super::generation::Generation;
use crate::storage::index::rows::SLED_SNAPSHOT;
use crate::storage::index::{Batch, Index, batch_bytes};

/// A step copies at least this many bytes, which delays a write by a few milliseconds.
const STEP_BYTES: usize = 64 * 1024;
/// The bytes that a step also copies for each byte written since the last step. That bounds the
/// growth of the old generation, and keeps new rows from outrunning the cursor.
const PACE: usize = 4;

/// A generation that is being filled.
pub struct Successor {
    generation: Generation,
    /// The lowest key that has not been copied.
    cursor: Vec<u8>,
    /// The bytes of the writes since the last step.
    written: usize,
}

impl Successor {
    /// `generation` must be empty.
    pub fn new(generation: Generation) -> Self {
        Self {
            generation,
            cursor: Vec::new(),
            written: 0,
        }
    }

    /// Repeats a write to the current generation.
    pub fn mirror(&mut self, batch: &Batch) -> io::Result<()> {
        self.written += batch_bytes(batch);
        let copied = (Bound::Unbounded, Bound::Excluded(self.cursor.as_slice()));
        let updates = batch.range::<[u8], _>(copied);
        let updates = updates.map(|(key, value)| (key.clone(), value.clone()));
        self.generation.apply(&updates.collect())
    }

    /// Copies the next rows, and returns whether any remain.
    pub fn copy_next(&mut self, current: &dyn Index) -> io::Result<bool> {
        let mut budget = STEP_BYTES + PACE * std::mem::take(&mut self.written);
        let mut rows = Batch::new();
        let mut next = None;
        current.scan(&[], &self.cursor, &mut |key, value| {
            if budget == 0 {
                next = Some(key.to_vec());
                return Ok(false);
            }
            budget = budget.saturating_sub(key.len() + value.len());
            rows.insert(key.into(), Some(value.into()));
            Ok(true)
        })?;

        // Each database records its own snapshot.
        rows.remove(SLED_SNAPSHOT);
        // sled writes a page again when it splits, which takes less room without the values.
        let keys = rows.keys().map(|key| (key.clone(), Some([].into())));
        self.generation.apply(&keys.collect())?;
        self.generation.apply(&rows)?;

        let Some(next) = next else { return Ok(false) };
        self.cursor = next;
        Ok(true)
    }

    /// Durably marks the generation as complete. Call it after the last step, before any write.
    pub fn finish(self) -> io::Result<Generation> {
        self.generation.sync()?;
        self.generation.mark_complete()?;
        self.generation.sync()?;
        Ok(self.generation)
    }
}
