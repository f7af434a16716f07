//! Compacts the whole log of a replica in small steps, while the replica stays in use.
//!
//! A rewrite begins at a **cut**, the start of a new log file. It appends the same records as
//! `truncate.rs`, but takes them from the index, so it also works if the old files are damaged.
//!
//! Every pattern that existed at the cut gets a snapshot of its state at some later time. A replay
//! from the cut may compute a wrong state before that snapshot, which the snapshot then replaces.
//! All other patterns have only records after the cut. So the work is fixed at the cut, and later
//! writes cannot prolong it. A snapshot changes no pattern, so a rewrite can be abandoned at any
//! step.

use std::ops::Range;

use super::error::Result;
use super::state::{DAMAGED_LOG, Replica};
use super::storage::{Position, Record, Storage};
use crate::model::{Actor, Key};

/// The number of event hashes that one step copies, which take about as long as a few patterns.
const HASHES_PER_STEP: u64 = 64;

/// What remains to be copied. It stays valid if the replica is reopened after the last step has
/// been committed, but not if the index is rebuilt: a replay brings back discarded fetched states.
#[derive(Clone, Debug)]
pub struct Rewrite {
    /// In descending order, so that the index is updated in key order.
    keys: Vec<Key>,
    /// For each actor, the events with counters in `start + 1..=end`.
    hashes: Vec<(Actor, Range<u64>)>,
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Begins a rewrite at the current end of the log. No merge may be in progress, and a catch-up
    /// that is in progress has to start again.
    pub fn begin_rewrite(&mut self) -> Result<Rewrite> {
        debug_assert!(!self.is_merging());
        // Fetched states may hold data that is being erased.
        self.drop_fetched()?;
        self.set_cut(self.storage.log_end());
        // The marker changes how every pattern is merged, so a replay needs it from the cut on.
        if self.lost.contains_key(&DAMAGED_LOG) {
            self.write_snapshot(DAMAGED_LOG)?;
        }

        let mut keys: Vec<Key> = self.keys().collect();
        keys.reverse();
        // An empty list of hashes would mark its actor as foreign.
        let dots = self.versions.iter().filter(|dot| dot.counter > 0);
        let hashes = dots.map(|dot| (*dot.actor, 0..dot.counter));
        Ok(Rewrite {
            keys,
            hashes: hashes.collect(),
        })
    }

    /// Tells a reopened replica the cut of the last rewrite.
    pub fn set_cut(&mut self, cut: Position) {
        self.cut = cut;
    }

    /// The first log position that new records may refer to.
    pub(super) fn retained_from(&self) -> Position {
        self.storage.log_start().max(self.cut)
    }

    /// Copies one pattern or one list of hashes, and returns whether work remains. If none does,
    /// the replica no longer needs the records before the cut.
    ///
    /// Data that exists only in damaged records is lost until a peer restores it.
    pub fn rewrite_next(&mut self, rewrite: &mut Rewrite) -> Result<bool> {
        // A replay completes a merge before the next record, so a snapshot would undo it.
        if self.merge_next(1)? {
            return Ok(true);
        }

        if let Some(key) = rewrite.keys.pop() {
            self.write_snapshot(key)?;
            self.copy_fetched_contents(&key)?;
            return Ok(true);
        }

        if let Some((actor, events)) = rewrite.hashes.pop() {
            let last = events.end.min(events.start + HASHES_PER_STEP);
            let hashes = self.hashes(actor, events.start, last)?;
            self.record(Record::OldHashes(vec![hashes]))?;
            if last < events.end {
                rewrite.hashes.push((actor, last..events.end));
            }
            return Ok(true);
        }

        self.copy_markers()?;
        Ok(false)
    }
}
