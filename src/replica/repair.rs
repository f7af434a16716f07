//! Tracks patterns that were lost to corruption, and restores them.
//!
//! A lost pattern is not a removed pattern. It keeps its digest in the Merkle tree, so any peer's
//! state with the same digest restores it. If it changes while lost, it gets a random digest, and
//! only a peer that has all of its events can restore it.
//!
//! Damage is detected when a record is read. While the index is intact, only a repair or a
//! compaction marks patterns as lost, and a pull asks for a pattern only once it is marked.

use std::sync::Arc;

use crdts::CvRDT;

use super::error::Result;
use super::rules::Rule;
use super::state::{Batch, DAMAGED_LOG, Replica};
use super::storage::{IndexChange, Lost, Record, State, Storage};
use crate::model::codec::entries_digest;
use crate::model::{Digest, Key, PatternId, Versions};

impl<S: Storage + ?Sized> Replica<S> {
    /// Marks a pattern as lost: its stored entries cannot be read.
    pub fn lose(&mut self, key: Key) -> Result<()> {
        self.merge_all()?;
        let Some(digest) = self.digest(&key)? else {
            return Ok(());
        };
        // After damage, this process switches to a new actor.
        self.actor = None;
        let pattern = self
            .stored(&key)
            .ok()
            .flatten()
            .map(|stored| stored.pattern);
        let lost = Lost {
            pattern,
            versions: Arc::new(self.versions.clone()),
            digest,
        };
        let mut rows = vec![IndexChange::Pattern(key, None)];
        self.set_lost(key, Some(lost), &mut rows);
        self.change_index(rows)?;
        Ok(self.storage.sync_index()?)
    }

    /// Sets the `DAMAGED_LOG` marker, so that data missing locally is not mistaken for a removal.
    /// `versions` has the events whose effects may be missing.
    pub(super) fn mark_log_damaged(&mut self, mut versions: Versions, rows: &mut Batch) {
        if let Some(earlier) = self.lost.get(&DAMAGED_LOG) {
            versions.merge(Versions::clone(&earlier.versions));
        }
        let lost = self.lost_with_random_digest(None, versions);
        self.set_lost(DAMAGED_LOG, Some(lost), rows);
    }

    /// Marks a pattern as lost, or as restored.
    pub(super) fn set_lost(&mut self, key: Key, lost: Option<Lost>, rows: &mut Batch) {
        match &lost {
            Some(lost) => {
                self.digests.set_lost(key, lost.digest);
                self.lost.insert(key, lost.clone());
            }
            None if self.lost.remove(&key).is_none() => return,
            None => {}
        }
        rows.push(IndexChange::Lost(key, lost));
    }

    /// Builds the marker for a pattern that changed while lost. No real state matches its random
    /// digest.
    pub(super) fn lost_with_random_digest(
        &mut self,
        id: Option<PatternId>,
        versions: Versions,
    ) -> Lost {
        let mut digest = Digest::default();
        digest.0[..8].copy_from_slice(&(self.random)().to_le_bytes());
        digest.0[8..].copy_from_slice(&(self.random)().to_le_bytes());
        Lost {
            pattern: id,
            versions: Arc::new(versions),
            digest,
        }
    }

    /// Gives up on recovery: lost entries count as removed from now on. Entries written since the
    /// loss are kept.
    pub fn accept_loss(&mut self) -> Result<()> {
        self.merge_all()?;
        for (key, lost) in self.lost.clone() {
            let state = self.state(&key)?;
            self.record(Record::Snapshot {
                key,
                state,
                lost: None,
            })?;
            if let Some(pattern) = lost.pattern {
                self.record(Record::Restored(pattern))?;
            }
        }
        Ok(())
    }

    /// Restores a lost pattern from a state with the same digest. Returns whether the digest
    /// matched.
    pub fn restore_lost(&mut self, state: State) -> Result<bool> {
        self.merge_all()?;
        let key = self.key(&state.pattern);
        let digest = entries_digest(&state.entries);
        let digest_matches = self
            .lost
            .get(&key)
            .is_some_and(|lost| lost.digest == digest);
        if digest_matches && Rule::Digest.holds() {
            let restored = Record::Restored(state.pattern.clone());
            self.record(Record::Snapshot {
                key,
                state: Some(state),
                lost: None,
            })?;
            self.record(restored)?;
        }
        Ok(digest_matches)
    }
}
