//! Log compaction.
//!
//! Before old records are dropped, the data that exists only in them is appended again: pattern
//! snapshots, event hashes, and the markers for forks and foreign events. The log alone is
//! therefore always enough to rebuild the index.

use std::collections::BTreeMap;

use super::clones::foreign;
use super::error::{Result, unless_damaged};
use super::rules::Rule;
use super::state::Replica;
use super::storage::{EventHashes, Position, Record, State, Storage};
use crate::model::{Dot, Key};

impl<S: Storage + ?Sized> Replica<S> {
    /// Copies the live data out of the records before `until`, so that the storage can drop them.
    /// Appends a snapshot of every pattern that they refer to, unless it already has a current one.
    ///
    /// Requires [`Replica::can_truncate`].
    pub fn copy_live_data(&mut self, until: Position) -> Result<()> {
        debug_assert!(self.can_truncate(until));
        let start = self.storage.log_start();
        for key in self.keys_between(start, until, Record::referenced_keys)? {
            if Rule::Snapshot.holds() && !self.has_current_snapshot(&key, until) {
                let position = self.write_snapshot(key)?;
                self.snapshots.insert(key, position);
            }
            self.copy_fetched_contents(&key)?;
        }

        self.snapshots.retain(|_, snapshot| *snapshot >= until);
        self.keep_hashes(start, until)?;
        self.copy_markers()
    }

    /// Appends the embeddings and texts of a pattern's fetched state, if it has one. That state
    /// may share them with older records of the pattern.
    pub(super) fn copy_fetched_contents(&mut self, key: &Key) -> Result<()> {
        if let Some(state) = self.fetched_state(key)?
            && let Some(fetched) = self.fetched.get(key)
        {
            let places = fetched.contents.iter().copied().collect();
            let Some(contents) = unless_damaged(self.contents(&state.pattern, &places))? else {
                return self.drop_fetched();
            };
            self.record(Record::Contents(
                state.pattern,
                contents.into_values().collect(),
            ))?;
        }
        Ok(())
    }

    /// Appends a snapshot of a pattern and returns its position. If any part is unreadable, such as
    /// the embedding, the whole pattern is marked as lost. Its digest stays in the Merkle tree so
    /// that a peer can restore it.
    pub(super) fn write_snapshot(&mut self, key: Key) -> Result<Position> {
        // An error here means that the index is damaged. The log is intact, so nothing is marked as
        // lost.
        let stored = self.stored(&key)?;
        let is_stored = stored.is_some();
        let state = stored.map(|stored| self.read_contents(stored)).transpose();
        let is_complete = |state: &State| state.contents.len() == state.entries.contents().len();
        let state = unless_damaged(state)?.flatten().filter(is_complete);
        if state.is_none() && (is_stored || !self.lost.contains_key(&key)) {
            self.lose(key)?;
        }
        let lost = self.lost.get(&key).cloned();
        self.record(Record::Snapshot { key, state, lost })
    }

    /// Appends the markers for forks and foreign events again.
    pub(super) fn copy_markers(&mut self) -> Result<()> {
        for actor in self.forks.clone() {
            // The events have their new dots already.
            self.record(Record::Fork(EventHashes {
                actor,
                after: 0,
                hashes: Vec::new(),
            }))?;
        }
        for (actor, counter) in self.foreign.clone() {
            self.record(foreign(actor, counter))?;
        }
        Ok(())
    }

    /// Whether a pattern can be rebuilt from the log after `from` without a new snapshot.
    fn has_current_snapshot(&self, key: &Key, from: Position) -> bool {
        // If the pattern does not exist, its snapshot is empty and no later record refers to the
        // pattern, so the snapshot can be dropped without being rewritten.
        let is_missing = !self.has(key);
        self.snapshots
            .get(key)
            .is_some_and(|snapshot| *snapshot >= from || is_missing)
    }

    /// Appends the event hashes found in `position..until` again, so that they survive compaction.
    fn keep_hashes(&mut self, mut position: Position, until: Position) -> Result<()> {
        let mut event_hashes = BTreeMap::new();
        while position < until {
            let (record, next) = self.read_record(position)?;
            match record.as_deref() {
                Some(Record::Event { event, hash }) => {
                    event_hashes.insert(event.dot.clone(), *hash);
                }
                Some(Record::Hashes(lists) | Record::OldHashes(lists)) => {
                    let mut kept = Vec::new();
                    for list in lists {
                        // An abandoned catch-up may have fetched hashes of events that were never
                        // applied. Hashes are chained, so checking the last one is enough.
                        let last = Dot {
                            actor: list.actor,
                            counter: list.last(),
                        };
                        let is_applied = self.has_applied(&last)
                            && list.hashes.last() == Some(&self.storage.hash(&last)?);
                        if is_applied {
                            kept.push(list.clone());
                        }
                    }
                    if !kept.is_empty() {
                        self.record(Record::OldHashes(kept))?;
                    }
                }
                Some(Record::Fork(events)) => {
                    self.record(Record::OldHashes(events.with_unique_dots()))?;
                }
                _ => {}
            }
            position = next;
        }
        if !event_hashes.is_empty() {
            self.record(Record::OldHashes(EventHashes::lists(event_hashes)))?;
        }
        Ok(())
    }
}
