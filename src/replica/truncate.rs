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

/// A full rewrite starts a new log file after this many bytes.
const REWRITE_STEP: Position = 8 * 1024 * 1024;
/// The number of event hashes per record in a full rewrite.
const HASHES_PER_RECORD: usize = 8192;

impl<S: Storage + ?Sized> Replica<S> {
    /// Compacts the log by dropping the records before `until`. First appends a snapshot of every
    /// pattern that they refer to, unless it already has a current one.
    ///
    /// Keeps the states fetched by an unfinished catch-up, and does nothing during a merge.
    pub fn truncate(&mut self, until: Position) -> Result<()> {
        let fetched = self.fetched.values().map(|fetched| fetched.position);
        let until = fetched
            .chain([until])
            .fold(self.storage.log_end(), Position::min);
        let start = self.storage.log_start();
        if self.merge.is_some() || until <= start {
            return Ok(());
        }

        for key in self.keys_between(start, until, Record::referenced_keys)? {
            if Rule::Snapshot.holds() && !self.has_current_snapshot(&key, until) {
                let position = self.write_snapshot(key)?;
                self.snapshots.insert(key, position);
            }
            if let Some(state) = self.fetched_state(&key)?
                && let Some(fetched) = self.fetched.get(&key)
            {
                let places = fetched.contents.iter().copied().collect();
                let contents = self.contents(&state.pattern, &places)?;
                let contents = contents.into_values().collect();
                self.record(Record::Contents(state.pattern, contents))?;
            }
        }

        self.snapshots.retain(|_, snapshot| *snapshot >= until);
        self.keep_hashes(start, until)?;
        self.drop_records(until)
    }

    /// Appends all readable state to the log and drops every older record. This repairs a damaged
    /// log: data that existed only in damaged records is lost until a peer restores it.
    ///
    /// Time and disk space are linear in the total size of all patterns.
    pub fn rewrite_log(&mut self) -> Result<()> {
        self.merge_all()?;
        // A catch-up that is in progress has to start again.
        self.drop_fetched()?;
        self.storage.start_file()?;
        let start = self.storage.log_end();
        let mut file = start;
        for key in self.keys() {
            if self.storage.log_end() - file > REWRITE_STEP {
                self.storage.start_file()?;
                file = self.storage.log_end();
            }
            self.write_snapshot(key)?;
        }

        for row in self.rows_since(None)? {
            for after in (0..row.events).step_by(HASHES_PER_RECORD) {
                let last = row.events.min(after + HASHES_PER_RECORD as u64);
                let hashes = self.hashes(row.actor, after, last)?;
                self.record(Record::OldHashes(vec![hashes]))?;
            }
        }
        self.drop_records(start)
    }

    /// Appends a snapshot of a pattern and returns its position. If any part is unreadable, such as
    /// the embedding, the whole pattern is marked as lost. Its digest stays in the Merkle tree so
    /// that a peer can restore it.
    fn write_snapshot(&mut self, key: Key) -> Result<Position> {
        // An error here means that the index is damaged. The log is intact, so nothing is marked as
        // lost.
        let is_stored = self.stored(&key)?.is_some();
        let is_complete = |state: &State| state.contents.len() == state.entries.contents().len();
        let state = unless_damaged(self.state(&key))?
            .flatten()
            .filter(is_complete);
        if state.is_none() && (is_stored || !self.lost.contains_key(&key)) {
            self.lose(key)?;
        }
        let lost = self.lost.get(&key).cloned();
        self.record(Record::Snapshot { key, state, lost })
    }

    /// Rewrites the fork and foreign markers, and drops the records before `until`. The caller must
    /// already have rewritten the snapshots and hashes.
    fn drop_records(&mut self, until: Position) -> Result<()> {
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

        self.storage.sync_index()?;
        Ok(self.storage.truncate(until)?)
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
        self.record(Record::OldHashes(EventHashes::lists(event_hashes)))
            .map(drop)
    }
}
