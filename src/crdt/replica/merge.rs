//! Merges the result of a catch-up into the replica, incrementally and crash-safely.
//!
//! Patterns are merged in key order, and each index batch stores the merge cursor along with its
//! results. Everything needed is already in the local log, so a merge resumes after a crash without
//! a peer. The peer's version vector is adopted only in the last step, and remote events are not
//! applied until then.

use std::sync::Arc;

use crdts::CvRDT;

use super::error::Result;
use super::state::{Batch, DAMAGED_LOG, Replica, includes};
use super::storage::{
    CatchUp, Fetched, IndexChange, Lost, Merge, Position, Record, State, Storage, Stored, Theirs,
    places,
};
use crate::model::codec::entries_digest_and_length;
use crate::model::{Actor, Dot, Entries, Key, Versions};

/// Patterns that [`Replica::merge_all`] merges in one batch.
const MERGE_BATCH: usize = 64;
/// Maximum number of fetched states inspected after a pull to decide whether they are still needed.
const FETCHED_CHECK_MAX: usize = 64;

impl<S: Storage + ?Sized> Replica<S> {
    /// Whether a merge is in progress. Remote events are not applied until it completes.
    pub fn is_merging(&self) -> bool {
        self.merge.is_some()
    }

    /// The log position of the `CatchUp` record being merged.
    pub fn merge_start(&self) -> Option<Position> {
        self.merge.map(|merge| merge.record)
    }

    /// Registers the fetched state at this log position.
    pub(super) fn add_fetched(&mut self, state: &State, position: Position) -> Result<IndexChange> {
        let key = self.key(&state.pattern);
        // A fetched state may omit the embeddings and texts that this replica already has.
        let mut contents = self.places(&key)?;
        if let Some(previous) = self.fetched.remove(&key) {
            contents.extend(previous.contents);
        }
        contents.extend(places(&state.pattern, &state.contents, position));

        let referenced = state.entries.contents();
        contents.retain(|digest, _| referenced.contains(digest));
        let (digest, length) = entries_digest_and_length(&state.entries);
        let fetched = Fetched {
            length: length + state.pattern.as_str().len(),
            position,
            digest,
            contents: contents.into_iter().collect(),
        };
        self.fetched.insert(key, fetched.clone());
        Ok(IndexChange::Fetched(key, fetched))
    }

    /// Starts merging the `CatchUp` record at this log position.
    pub(super) fn start_merge(&mut self, catch_up: &CatchUp, position: Position) -> Result<Batch> {
        self.merge_all()?;
        self.retire_actor_if_behind(&catch_up.versions);

        debug_assert!(
            !self.is_merging() && self.merge_record.is_none(),
            "one merge at a time"
        );
        self.merge = Some(Merge {
            record: position,
            next: Key::default(),
        });
        let mut rows = vec![IndexChange::Merge(self.merge)];

        // Hashes dropped by compaction have been rewritten later in the log.
        let start = self.storage.log_start();
        for position in catch_up.hashes.iter().filter(|at| **at >= start) {
            if let Some(Record::Hashes(lists)) = self.read_record(*position)?.0.as_deref() {
                rows.extend(lists.iter().cloned().map(IndexChange::Hashes));
            }
        }
        Ok(rows)
    }

    /// Retires the local actor if a peer has events of it that this process has forgotten. A write
    /// would otherwise reuse their dots.
    pub(super) fn retire_actor_if_behind(&mut self, theirs: &Versions) {
        let is_known = |own: &Actor| theirs.get(own) <= self.versions.get(own);
        self.actor = self
            .actor
            .filter(|own| is_known(own) && is_known(&own.engine_actor()));
    }

    /// Runs the merge in progress, if any, to completion.
    pub fn merge_all(&mut self) -> Result<()> {
        while self.merge_next(MERGE_BATCH)? {}
        Ok(())
    }

    /// Merges up to `count` more patterns, and returns whether work may remain. No peer is needed,
    /// so a merge can always complete, even after a crash.
    pub fn merge_next(&mut self, count: usize) -> Result<bool> {
        let Some(Merge {
            record: position,
            next,
        }) = self.merge
        else {
            return Ok(false);
        };
        let record = match self.merge_record.take() {
            None => self.read_record(position)?.0,
            record => record,
        };
        let Some(Record::CatchUp(catch_up)) = record.as_deref() else {
            // The record is damaged. A peer has to send the remaining states again.
            self.merge = None;
            let mut rows = vec![IndexChange::Merge(None)];
            if self.has_damaged_log() {
                // The doubt was narrowed on the assumption that this merge completes.
                self.mark_log_damaged(Versions::new(), &mut rows);
            }
            self.change_index(rows)?;
            self.drop_fetched()?;
            return Ok(false);
        };

        let mut rows = Vec::new();
        let mut patterns = catch_up.patterns.range(next..).map(|(key, _)| *key);
        let merged: Vec<Key> = patterns.by_ref().take(count).collect();
        for key in &merged {
            self.merge_pattern(*key, catch_up, &mut rows)?;
        }
        // Merged patterns take the place of their fetched states, in memory and in the index.
        let fetched = merged
            .into_iter()
            .filter(|key| self.fetched.remove(key).is_some());
        rows.push(IndexChange::ForgetFetched(fetched.collect()));

        self.merge = patterns.next().map(|next| Merge {
            record: position,
            next,
        });
        if self.merge.is_none() {
            self.adopt_versions(catch_up, &mut rows);
        }

        rows.push(IndexChange::Merge(self.merge));
        self.change_index(rows)?;
        self.merge_record = record.filter(|_| self.merge.is_some());
        Ok(self.merge.is_some())
    }

    /// Completes a merge by joining the peer's version vector into the local one.
    fn adopt_versions(&mut self, catch_up: &CatchUp, rows: &mut Batch) {
        debug_assert!(!self.is_merging(), "versions are adopted in the last step");
        let versions = Arc::new(self.versions_after_merge(catch_up));
        for (key, lost) in self.lost.clone() {
            // The peer has the same digest, so none of its events changes the lost entries.
            if !catch_up.patterns.contains_key(&key)
                && key != DAMAGED_LOG
                && !lost.lacks_only_contents()
            {
                self.set_lost(
                    key,
                    Some(Lost {
                        versions: versions.clone(),
                        ..lost
                    }),
                    rows,
                );
            }
        }
        rows.push(IndexChange::Versions(catch_up.versions.clone()));
        self.versions = Arc::unwrap_or_clone(versions);
        rows.push(self.take_fetched());
    }

    /// After a pull, drops the states fetched by an abandoned catch-up if events have since
    /// delivered the same data.
    pub(super) fn forget_fetched(&mut self) -> Result<()> {
        if self.is_merging() || self.is_catching_up() {
            return Ok(());
        }
        let is_new = |dot: &Dot| !self.has_applied(dot) && !self.forks.contains(&dot.actor);
        for key in self.fetched.keys().take(FETCHED_CHECK_MAX) {
            let state = self.fetched_state(key)?;
            if state.is_some_and(|state| state.entries.iter().any(|(dot, _)| is_new(dot))) {
                return Ok(());
            }
        }
        self.drop_fetched()
    }

    /// Whether a catch-up is fetching states.
    pub fn is_catching_up(&self) -> bool {
        self.catch_up.strong_count() > 0
    }

    /// Whether catch-up has been abandoned: none is running, and no state was fetched at or after
    /// `position`.
    pub fn is_catch_up_abandoned(&self, position: Position) -> bool {
        let mut fetched = self.fetched.values();
        !self.is_catching_up() && fetched.all(|fetched| fetched.position < position)
    }

    /// Whether neither a merge nor an unfinished catch-up needs the records before `until`.
    pub fn can_truncate(&self, until: Position) -> bool {
        self.merge.is_none()
            && self
                .fetched
                .values()
                .all(|fetched| fetched.position >= until)
    }

    /// Discards all states fetched by an unfinished catch-up.
    pub fn drop_fetched(&mut self) -> Result<()> {
        if self.fetched.is_empty() {
            return Ok(());
        }
        let change = self.take_fetched();
        self.change_index(vec![change])
    }

    /// Discards one fetched state. A catch-up that is running has to fetch it again.
    pub(super) fn drop_fetched_state(&mut self, key: Key) -> Result<()> {
        self.fetched.remove(&key);
        self.change_index(vec![IndexChange::ForgetFetched(vec![key])])
    }

    /// Clears the fetched states in memory, and returns the matching index change.
    pub(super) fn take_fetched(&mut self) -> IndexChange {
        IndexChange::ForgetFetched(std::mem::take(&mut self.fetched).into_keys().collect())
    }

    /// Completes a corruption repair (a merge with `keeps_both` set) that a crash interrupted. Must
    /// run before anything else is written.
    pub(super) fn finish_interrupted_repair(&mut self) -> Result<()> {
        let Some(Merge { record, .. }) = self.merge else {
            return Ok(());
        };
        match self.read_record(record)?.0.as_deref() {
            Some(Record::CatchUp(catch_up)) if catch_up.keeps_both => self.merge_all(),
            _ => Ok(()),
        }
    }

    fn merge_pattern(&mut self, key: Key, catch_up: &CatchUp, rows: &mut Batch) -> Result<()> {
        let state = match catch_up.patterns[&key] {
            // Both logs are damaged, so this peer cannot clear the damage flag.
            Theirs::Nothing if key == DAMAGED_LOG && catch_up.has_lost_records => return Ok(()),
            Theirs::Nothing => None,
            Theirs::Lost => return self.merge_lost(key, catch_up, rows),
            // The state was compacted away, so a replay cannot tell which entries the merge has
            // kept. If the pattern still exists or is lost, a later snapshot in the log says so.
            Theirs::Fetched(position) if position < self.storage.log_start() => {
                self.set_pattern(key, None, rows);
                self.set_lost(key, None, rows);
                return Ok(());
            }
            Theirs::Fetched(position) => {
                let Some(state) = self.state_at(position)? else {
                    self.mark_log_damaged(self.versions_after_merge(catch_up), rows);
                    return Ok(());
                };
                Some(state)
            }
        };

        // Apart from the damage flag, only a replay meets a loss that lists events.
        let stays_lost = match self.lost.get(&key) {
            Some(lost) => !includes(&catch_up.versions, &lost.versions),
            None => false,
        };
        // No peer can get the missing events from a quarantined replica, which takes what it can.
        if stays_lost && !self.has_damaged_log() {
            return self.merge_lost(key, catch_up, rows);
        }

        let own = self.stored(&key)?;
        let pattern = own.as_ref().map(|own| &own.pattern);
        let pattern = pattern
            .or(state.as_ref().map(|state| &state.pattern))
            .cloned();
        let (mut entries, mut contents) = own.map_or_default(|own| (own.entries, own.contents));
        if let Some(fetched) = self.fetched.get(&key) {
            contents.extend(fetched.contents.iter().copied());
        }

        let theirs = state.map_or_default(|state| state.entries);
        let cited = entries.engine_citations();
        self.merge_entries(key, &mut entries, &theirs, catch_up);
        if let Some(pattern) = &pattern {
            self.note_retractions(pattern, cited, &entries);
        }
        let stored = pattern.and_then(|pattern| Stored::new(&pattern, entries, contents));
        let lost = match &stored {
            Some(stored) if self.lost.contains_key(&key) => self.unreadable_contents(stored)?,
            stored => stored.as_ref().and_then(Stored::missing_contents),
        };
        self.set_pattern(key, stored, rows);
        if stays_lost {
            return self.merge_lost(key, catch_up, rows);
        }
        self.set_lost(key, lost, rows);
        Ok(())
    }

    fn versions_after_merge(&self, catch_up: &CatchUp) -> Versions {
        let mut versions = self.versions.clone();
        versions.merge(catch_up.versions.clone());
        versions
    }

    fn merge_entries(&self, key: Key, entries: &mut Entries, theirs: &Entries, catch_up: &CatchUp) {
        let lost = [key, DAMAGED_LOG].map(|key| self.lost.get(&key));
        let lost: Vec<&Lost> = lost.into_iter().flatten().collect();
        if catch_up.keeps_both && lost.is_empty() {
            return entries.union(theirs);
        }

        // Lost entries were never removed here, so this replica must not claim to have seen them.
        // The catch-up has already dropped the entries that are beyond doubt.
        let was_lost = |dot: &Dot| lost.iter().any(|lost| lost.spans(dot));
        entries.merge(
            theirs,
            |dot| self.has_applied(dot) && !was_lost(dot),
            |dot| !catch_up.has_lost_records && catch_up.versions.get(&dot.actor) >= dot.counter,
        );
    }

    /// Handles a peer's damage flag, or replays a stored merge of a pattern that the peer had lost.
    /// If the peer has events that this replica is missing, the loss covers those.
    fn merge_lost(&mut self, key: Key, catch_up: &CatchUp, rows: &mut Batch) -> Result<()> {
        let is_new = !includes(&self.versions, &catch_up.versions);
        if !is_new && !self.has_lost_entries(&key) {
            return Ok(());
        }

        let versions = self.versions_after_merge(catch_up);
        if key == DAMAGED_LOG {
            self.widen_doubt(versions, rows);
        } else {
            let known = self.lost.get(&key).and_then(|lost| lost.pattern.clone());
            let stored = self.stored(&key)?.map(|stored| stored.pattern);
            let lost = self.lost_with_random_digest(known.or(stored), versions);
            self.set_lost(key, Some(lost), rows);
        }
        Ok(())
    }
}
