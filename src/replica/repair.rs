//! Damaged and lost patterns.

use std::sync::Arc;

use super::{
    DAMAGED_LOG, IndexChange, Key, Lost, Position, Record, Replica, Result, Rule, State, Storage,
    unless_damaged,
};
use crate::model::codec::entries_digest;
use crate::model::{Digest, PatternId, Versions};

/// When the log is written again, a new file starts after this many bytes.
const REWRITE_STEP: Position = 8 * 1024 * 1024;
/// Hashes of events in one record, when the log is written again.
const HASHES: usize = 8192;

impl<S: Storage + ?Sized> Replica<S> {
    /// Marks a pattern as lost: its stored entries cannot be read.
    pub fn lose(&mut self, key: Key) -> Result<()> {
        self.merge_all()?;
        let Some(digest) = self.tree.get(&key) else {
            return Ok(());
        };
        // After damage, this process continues as a new actor.
        self.actor = None;
        let stored = self.stored(&key).ok().flatten();
        let pattern = stored.map(|stored| stored.pattern);
        let lost = Lost { pattern, versions: Arc::new(self.versions.clone()), digest };
        let mut rows = vec![IndexChange::Pattern(key, None)];
        self.set_lost(key, Some(lost), &mut rows);
        self.change_index(rows)?;
        Ok(self.storage.sync_index()?)
    }

    /// Writes everything that can be read to the end of the log, and drops all older records. For a
    /// log with damaged records: what only they contain is lost, until a peer restores it.
    ///
    /// Takes time and space in proportion to all patterns.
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
            self.save(key)?;
        }
        for row in self.rows_since(None)? {
            for after in (0..row.events).step_by(HASHES) {
                let last = row.events.min(after + HASHES as u64);
                let hashes = self.hashes(row.actor, after, last)?;
                self.record(Record::OldHashes(vec![hashes]))?;
            }
        }
        self.drop_records(start)
    }

    /// The state of a pattern for a snapshot. If a part of it cannot be read, for example the embedding, all of it is
    /// marked as lost. Its digest stays in the tree, so that a peer restores all of it.
    pub(super) fn state_or_loss(&mut self, key: &Key) -> Result<Option<State>> {
        // If this fails, the index is damaged. Then nothing is lost: the log has everything.
        let is_stored = self.stored(key)?.is_some();
        let is_complete = |state: &State| state.contents.len() == state.entries.contents().len();
        let state = unless_damaged(self.state(key))?.flatten().filter(is_complete);
        if state.is_none() && (is_stored || !self.lost.contains_key(key)) {
            self.lose(*key)?;
        }
        Ok(state)
    }

    /// Notes that records of the log are lost. What is missing here has not been removed.
    pub(super) fn lose_records(&mut self, rows: &mut Vec<IndexChange>) {
        let lost = self.lost_and_changed(None, self.versions.clone());
        self.set_lost(DAMAGED_LOG, Some(lost), rows);
    }

    /// Marks a pattern as lost, or as restored.
    pub(super) fn set_lost(&mut self, key: Key, lost: Option<Lost>, rows: &mut Vec<IndexChange>) {
        self.saved.remove(&key);
        match &lost {
            Some(lost) => {
                self.tree.set(key, Some(lost.digest));
                self.lost.insert(key, lost.clone());
            }
            None if self.lost.remove(&key).is_none() => return,
            None => {}
        }
        rows.push(IndexChange::Lost(key, lost));
    }

    /// Marks a lost pattern as changed. No real state matches the random digest.
    pub(super) fn lost_and_changed(
        &mut self,
        pattern: Option<PatternId>,
        versions: Versions,
    ) -> Lost {
        let mut digest = Digest::default();
        digest.0[..8].copy_from_slice(&(self.random)().to_le_bytes());
        digest.0[8..].copy_from_slice(&(self.random)().to_le_bytes());
        Lost { pattern, versions: Arc::new(versions), digest }
    }

    /// Gives up what is lost, and keeps what has been written since. What is lost then counts as
    /// removed.
    pub fn accept_loss(&mut self) -> Result<()> {
        self.merge_all()?;
        for (key, lost) in self.lost.clone() {
            let state = self.state(&key)?;
            self.record(Record::Snapshot { key, state, lost: None })?;
            if let Some(pattern) = lost.pattern {
                self.record(Record::Restored(pattern))?;
            }
        }
        Ok(())
    }

    /// Restores a lost pattern from a state with the same digest. Returns whether it fits.
    pub fn restore_lost(&mut self, state: State) -> Result<bool> {
        self.merge_all()?;
        let key = self.key(&state.pattern);
        let digest = entries_digest(&state.entries);
        let fits = self.lost.get(&key).is_some_and(|lost| lost.digest == digest);
        if fits && Rule::Digest.holds() {
            let restored = Record::Restored(state.pattern.clone());
            self.record(Record::Snapshot { key, state: Some(state), lost: None })?;
            self.record(restored)?;
        }
        Ok(fits)
    }
}
