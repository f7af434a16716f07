//! Defers the index rows of large patterns, which would cost too much to rewrite for every event.
//!
//! A commit passes deltas for such a pattern. They are kept in memory with the pattern's last row,
//! and merged into it when the row is read or written back, like the operands of a merge operator
//! in an LSM tree. Reads through this layer therefore see every commit.
//!
//! While a pattern is deferred, so are the rows that a commit writes after patterns: the events and
//! the position. The index below then looks as if one long commit were in progress. **Its position
//! never passes an unwritten row**, and a crash only lengthens the replay of the log.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::{Arc, Mutex, Weak};

use itertools::Itertools;

use super::rows::{self, Kind, POSITION, damaged, decode_pattern, encode_pattern};
use super::{Batch, Index, Visit, can_coalesce, scan_with_changes};
use crate::model::codec::read;
use crate::replica::{Delta, Position};
use crate::storage::sharing::lock;

/// All rows are written back once a crash would replay this many bytes of the log.
const REPLAY_BYTES_MAX: Position = 8 * 1024 * 1024;
/// All rows are also written back at this number, because a replay does not advance the position.
const HELD_ROWS_MAX: usize = 8192;

/// Encoded [`Delta`]s in log order, by the key of their row.
pub type Deltas = BTreeMap<Arc<[u8]>, Vec<Arc<[u8]>>>;

/// An index that accepts deltas for pattern rows. Any thread may read, but only one may write.
pub struct DeferredIndex(Mutex<State>);

struct State {
    below: Arc<Below>,
    former: Weak<Below>,
    patterns: BTreeMap<Arc<[u8]>, DeferredRow>,
    /// The rows that must not be written before `patterns`.
    held: Batch,
    /// The first position that was held back.
    held_since: Option<Position>,
}

/// The index below. Each read in progress holds a reference.
struct Below(Arc<dyn Index>);

#[derive(Clone)]
struct DeferredRow {
    base: Arc<[u8]>,
    deltas: Vec<Arc<[u8]>>,
    delta_bytes: usize,
}

/// Applies encoded deltas to a pattern row.
pub fn merge_deltas(row: &[u8], deltas: &[Arc<[u8]>]) -> io::Result<Vec<u8>> {
    let stored = decode_pattern(row)?;
    let deltas = deltas.iter().map(|delta| read::<Delta>(delta));
    let merged = deltas.process_results(|deltas| stored.with_deltas(deltas));
    let merged = merged.map_err(damaged)?.ok_or_else(missing_row)?;
    Ok(encode_pattern(&merged))
}

fn missing_row() -> io::Error {
    damaged("the row of a changed pattern is missing")
}

impl DeferredIndex {
    pub fn new(below: Arc<dyn Index>) -> Self {
        Self(Mutex::new(State {
            below: Arc::new(Below(below)),
            former: Weak::new(),
            patterns: BTreeMap::new(),
            held: Batch::new(),
            held_since: None,
        }))
    }

    /// Switches to an index that has the same rows as the one below.
    pub fn replace_below(&self, below: Arc<dyn Index>) {
        let mut state = lock(&self.0);
        state.former = Arc::downgrade(&state.below);
        state.below = Arc::new(Below(below));
    }

    /// Whether a read that began before the last [`DeferredIndex::replace_below`] is in progress.
    pub fn uses_former(&self) -> bool {
        lock(&self.0).former.strong_count() > 0
    }

    fn below(&self) -> Arc<Below> {
        lock(&self.0).below.clone()
    }

    /// Applies `batch`, and then `deltas`.
    pub fn commit(&self, mut batch: Batch, deltas: Deltas) -> io::Result<()> {
        if deltas.is_empty() && lock(&self.0).patterns.is_empty() {
            return self.below().0.apply(&batch);
        }

        // Such a batch may depend on the order of commits, so nothing is deferred across it.
        let is_barrier = !can_coalesce(&batch);
        if is_barrier {
            self.write_back()?;
        }

        for (key, deltas) in deltas {
            if let Some(row) = batch.get_mut(&key) {
                let base = row.as_ref().ok_or_else(missing_row)?;
                *row = Some(merge_deltas(base, &deltas)?.into());
            } else {
                self.defer(&key, deltas)?;
            }
        }

        let held = batch.split_off([Kind::Events as u8].as_slice());
        let position = held.get(POSITION).and_then(Option::as_deref);
        let position = rows::position(position.map(<[u8]>::to_vec))?;
        self.below().0.apply(&batch)?;

        let mut state = lock(&self.0);
        for key in batch.keys() {
            state.patterns.remove(key);
        }
        state.held.extend(held);
        state.held_since = state.held_since.or(position);
        let is_far_behind = position > state.held_since.map(|since| since + REPLAY_BYTES_MAX);
        let is_due = is_far_behind || state.held.len() > HELD_ROWS_MAX || state.patterns.is_empty();
        drop(state);

        if is_due || is_barrier {
            self.write_back()?;
        }
        Ok(())
    }

    fn defer(&self, key: &Arc<[u8]>, deltas: Vec<Arc<[u8]>>) -> io::Result<()> {
        if !lock(&self.0).patterns.contains_key(key) {
            let row = DeferredRow {
                base: self.below().0.get(key)?.ok_or_else(missing_row)?.into(),
                deltas: Vec::new(),
                delta_bytes: 0,
            };
            lock(&self.0).patterns.insert(key.clone(), row);
        }

        let mut state = lock(&self.0);
        let row = state.patterns.get_mut(key).ok_or_else(missing_row)?;
        row.delta_bytes += deltas.iter().map(|delta| delta.len()).sum::<usize>();
        row.deltas.extend(deltas);
        // This keeps memory and reads linear in the pattern, at a constant cost per delta.
        let is_long = row.delta_bytes > row.base.len();
        drop(state);

        if is_long {
            self.merged(key)?;
        }
        Ok(())
    }

    /// The current row of a deferred pattern, or `None` if the pattern is not deferred. Merges its
    /// deltas without holding the lock, so that a reader does not delay the writer.
    fn merged(&self, key: &[u8]) -> io::Result<Option<Arc<[u8]>>> {
        let Some(seen) = lock(&self.0).patterns.get(key).cloned() else {
            return Ok(None);
        };
        if seen.deltas.is_empty() {
            return Ok(Some(seen.base));
        }

        let merged: Arc<[u8]> = merge_deltas(&seen.base, &seen.deltas)?.into();
        if let Some(row) = lock(&self.0).patterns.get_mut(key)
            && Arc::ptr_eq(&row.base, &seen.base)
        {
            row.base = merged.clone();
            row.deltas.drain(..seen.deltas.len());
            row.delta_bytes -= seen.delta_bytes;
        }
        Ok(Some(merged))
    }

    /// Writes all deferred rows to the index below, without making them durable.
    pub fn write_back(&self) -> io::Result<()> {
        let state = lock(&self.0);
        let mut batch = state.held.clone();
        let keys: Vec<_> = state.patterns.keys().cloned().collect();
        drop(state);

        for key in keys {
            let row = self.merged(&key)?.ok_or_else(missing_row)?;
            batch.insert(key, Some(row));
        }
        if !batch.is_empty() {
            self.below().0.apply(&batch)?;
        }
        self.forget();
        Ok(())
    }

    fn forget(&self) {
        let mut state = lock(&self.0);
        state.patterns.clear();
        state.held.clear();
        state.held_since = None;
    }
}

impl Index for DeferredIndex {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        // Rows move from here to the index below, so reading them in this order misses none.
        if let Some(row) = self.merged(key)? {
            return Ok(Some(row.to_vec()));
        }
        let state = lock(&self.0);
        if let Some(row) = state.held.get(key) {
            return Ok(row.as_deref().map(<[u8]>::to_vec));
        }

        let below = state.below.clone();
        drop(state);
        below.0.get(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let bounds = (Bound::Included(from.max(prefix)), Bound::Unbounded);
        let state = lock(&self.0);
        let patterns = state.patterns.range::<[u8], _>(bounds).map(|(key, _)| key);
        let held = state.held.range::<[u8], _>(bounds).map(|(key, _)| key);
        let keys = patterns
            .chain(held)
            .take_while(|key| key.starts_with(prefix));
        let keys: Vec<_> = keys.cloned().collect();
        drop(state);

        let below = self.below();
        let changes = keys.into_iter().map(|key| {
            let row = self.get(&key);
            row.map(|row| (key, row.map(Into::into)))
        });
        changes.process_results(|changes| {
            scan_with_changes(|visit| below.0.scan(prefix, from, visit), changes, visit).map(drop)
        })?
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        self.commit(batch.clone(), Deltas::new())
    }

    fn sync(&self) -> io::Result<()> {
        self.write_back()?;
        self.below().0.sync()
    }

    fn check(&self) -> io::Result<()> {
        self.below().0.check()
    }

    fn clear(&self) -> io::Result<()> {
        self.below().0.clear()?;
        self.forget();
        Ok(())
    }

    fn is_fast_path(&self) -> bool {
        self.below().0.is_fast_path()
    }
}
