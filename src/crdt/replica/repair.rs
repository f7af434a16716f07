//! Tracks patterns that were lost to corruption, and restores them.
//!
//! A lost pattern is not a removed pattern. While the index is intact, it **lacks only contents:**
//! texts, embeddings or metadata. Its loss record lists no events, and the entries change and
//! replicate as usual. A peer that merges them lacks the same contents, but no entry. Any peer or
//! write that has those contents restores the pattern.
//!
//! A log from before format 5 can mark a pattern that **lacks entries.** A state with the same
//! digest restores it without a quarantine, so the mark is kept for as long as possible. The damage
//! flag replaces it before the next catch-up, because the replica's version vector covers missing
//! entries too. Merges handle the mark only in a replay.
//!
//! Damage is detected when a record is read, and a pull asks for a pattern only once it is marked
//! as lost. [`Replica::check_contents`] marks it in the index alone, so the mark ends if the record
//! can be read again. A compaction or a merge also drops the unreadable contents.
//!
//! If the log is damaged and the index is gone, any pattern may be incomplete:
//! `repair/damaged_log.rs` describes that case.

pub(super) mod damaged_log;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::error::{Result, unless_damaged};
use super::rules::Rule;
use super::state::{Batch, Replica};
use super::storage::{
    IndexChange, Lost, Places, Record, State, Storage, Stored, check_all_contents,
};
use crate::model::codec::{content_digest, entries_digest};
use crate::model::{Content, Digest, Entries, Key, PatternId, Versions};

/// A hash of each loss record of a replica. A source that has answered for all of them has also
/// answered for what remains after a partial repair.
pub type LossId = Arc<[u64]>;

/// Maximum number of lost patterns that one request asks for.
pub(super) const RESTORE_MAX: usize = 1024;

impl<S: Storage + ?Sized> Replica<S> {
    /// Discards the entries of a pattern and marks it as lacking them.
    #[cfg(feature = "internals")]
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
            intact: None,
        };
        let mut rows = vec![IndexChange::Pattern(key, None)];
        self.set_lost(key, Some(lost), &mut rows);
        self.change_index(rows)?;
        Ok(self.storage.sync_index()?)
    }

    /// Discards the texts, embeddings and metadata of a pattern, as a compaction does if their
    /// records are damaged.
    #[cfg(feature = "internals")]
    pub fn lose_contents(&mut self, key: Key) -> Result<()> {
        self.merge_all()?;
        let Some(mut stored) = self.stored(&key)? else {
            return Ok(());
        };
        stored.contents.clear();
        let lost = stored.missing_contents();
        let state = with_contents(stored.pattern, stored.entries, &mut BTreeMap::new());
        self.record(Record::Snapshot {
            key,
            state: Some(state),
            lost,
        })
        .map(drop)
    }

    /// Identifies what this replica has lost, so that its store can record which peers it has asked
    /// since. Returns `None` if nothing is lost.
    pub fn loss_id(&self) -> Option<LossId> {
        // Both are hashes already.
        let start = |digest: &Digest| {
            digest
                .0
                .first_chunk()
                .copied()
                .map_or(0, u64::from_le_bytes)
        };
        let part = |(key, lost): (&Key, &Lost)| start(key) ^ start(&lost.digest);
        (!self.lost.is_empty()).then(|| self.lost.iter().map(part).collect())
    }

    /// Reads the contents of a pattern, and marks it as lost if any is damaged or missing. Ends the
    /// mark if all can be read. Returns whether the mark has changed. Writes nothing to the log.
    pub fn check_contents(&mut self, key: Key) -> Result<bool> {
        self.merge_all()?;
        let Some(stored) = self.stored(&key)?.filter(|_| !self.has_lost_entries(&key)) else {
            return Ok(false);
        };
        let lost = self.unreadable_contents(&stored)?;
        if lost.is_some() == self.lost.contains_key(&key) {
            return Ok(false);
        }

        let mut rows = Vec::new();
        self.digests.set(key, Some(stored.leaf()));
        self.set_lost(key, lost, &mut rows);
        self.change_index(rows)?;
        Ok(true)
    }

    /// Like [`Stored::missing_contents`], but also reads the contents.
    pub(super) fn unreadable_contents(&self, stored: &Stored) -> Result<Option<Lost>> {
        let readable = self.readable_contents(&stored.pattern, &stored.contents)?;
        for (digest, place) in &stored.contents {
            if !readable.contains_key(digest) {
                // This tells the storage that its log is damaged.
                unless_damaged(self.storage.after_damage(place.record))?;
            }
        }
        Ok(stored.loss_with(readable.len()))
    }

    /// Whether a pattern is lost, and some of its entries may be missing.
    pub(super) fn has_lost_entries(&self, key: &Key) -> bool {
        matches!(self.lost.get(key), Some(lost) if !lost.lacks_only_contents())
    }

    /// Reads those embeddings and texts that are neither damaged nor missing.
    pub(super) fn readable_contents(
        &self,
        pattern: &PatternId,
        places: &Places,
    ) -> Result<BTreeMap<Digest, Content>> {
        if let Some(all) = unless_damaged(self.contents(pattern, places))? {
            return Ok(all);
        }
        let mut readable = BTreeMap::new();
        for (digest, place) in places {
            let one = self.contents(pattern, &[(*digest, *place)].into());
            readable.extend(unless_damaged(one)?.unwrap_or_default());
        }
        Ok(readable)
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

    /// Builds the loss record for a pattern that changed while lost. No real state matches its
    /// random digest.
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
            intact: None,
        }
    }

    /// Lists the lost patterns that [`Replica::accept_loss`] would deprive of an embedding.
    pub fn with_lost_embedding(&mut self) -> Result<Vec<PatternId>> {
        self.merge_all()?;
        let mut patterns = Vec::new();
        for key in self.lost.keys() {
            let Some(stored) = self.stored(key)? else {
                continue;
            };
            let readable = self.readable_contents(&stored.pattern, &stored.contents)?;
            let entries = stored.entries.iter();
            let mut embeddings =
                entries.filter_map(|(_, entry)| entry.description.as_ref()?.embedding);
            if embeddings.any(|digest| !readable.contains_key(&digest)) {
                patterns.push(stored.pattern.clone());
            }
        }
        Ok(patterns)
    }

    /// Gives up on recovery: lost entries and contents count as removed from now on. Everything
    /// that can still be read is kept, because it may have replaced the writes of healthy replicas.
    pub fn accept_loss(&mut self) -> Result<()> {
        self.merge_all()?;
        for (key, lost) in self.lost.clone() {
            let mut state = None;
            if let Some(stored) = self.stored(&key)? {
                let mut contents = self.readable_contents(&stored.pattern, &stored.contents)?;
                let mut entries = stored.entries;
                entries.drop_missing_contents(|digest| contents.contains_key(digest));
                state = Some(with_contents(stored.pattern, entries, &mut contents));
            }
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

    /// Restores a lost pattern from a state with the same digest, or with the contents that the
    /// pattern lacks. Returns whether that was possible.
    pub fn restore_lost(&mut self, state: State) -> Result<bool> {
        self.merge_all()?;
        let State {
            pattern,
            mut entries,
            contents,
        } = state;
        let key = self.key(&pattern);
        let Some(lost_digest) = self.lost.get(&key).map(|lost| lost.digest) else {
            return Ok(false);
        };

        let with_digest = |content| (content_digest(&pattern, &content), content);
        let mut contents: BTreeMap<_, _> = contents.into_iter().map(with_digest).collect();
        let mut own_count = usize::MAX;
        if let Some(own) = self.stored(&key)?.filter(|own| own.digest == lost_digest) {
            let readable = self.readable_contents(&pattern, &own.contents)?;
            own_count = readable.len();
            contents.extend(readable);
            entries = own.entries;
        }
        let state = with_contents(pattern.clone(), entries, &mut contents);

        let is_restored =
            entries_digest(&state.entries) == lost_digest && state.check_all_contents().is_ok();
        if is_restored && Rule::Digest.holds() {
            self.record(Record::Snapshot {
                key,
                state: Some(state),
                lost: None,
            })?;
            self.record(Record::Restored(pattern))?;
        } else if state.contents.len() > own_count {
            // Accepting the loss would take these contents from the peer.
            self.record(Record::Snapshot {
                key,
                state: Some(state),
                lost: self.lost.get(&key).cloned(),
            })?;
        }
        Ok(is_restored)
    }
}

/// Builds a state with those of `contents` that `entries` refer to.
fn with_contents(
    pattern: PatternId,
    entries: Entries,
    contents: &mut BTreeMap<Digest, Content>,
) -> State {
    let referenced = entries.contents().into_iter();
    State {
        pattern,
        entries,
        contents: referenced
            .filter_map(|digest| contents.remove(&digest))
            .collect(),
    }
}

impl Lost {
    pub(super) fn lacks_only_contents(&self) -> bool {
        self.pattern.is_some() && self.versions.is_empty()
    }
}

impl Stored {
    /// Returns the loss record for a pattern that has all its entries, if it lacks contents.
    pub(super) fn missing_contents(&self) -> Option<Lost> {
        self.loss_with(self.contents.len())
    }

    /// Returns the loss record, unless the pattern refers to no more than `count` contents.
    fn loss_with(&self, count: usize) -> Option<Lost> {
        let found = check_all_contents(&self.pattern, &self.entries, count);
        found.is_err().then(|| Lost {
            pattern: Some(self.pattern.clone()),
            versions: Arc::default(),
            digest: self.digest,
            intact: None,
        })
    }
}
