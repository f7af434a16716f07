//! Reads the events that another replica is missing from the log, and applies batches of events
//! delivered by a custom transport or a shared folder.
//!
//! Such a receiver cannot request embeddings or texts from the sender. So the sender attaches those
//! that it still has, and the receiver searches its own log for the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::apply::Applied;
use super::error::{Result, unless_damaged};
use super::state::{DAMAGED_LOG, Replica, includes};
use super::storage::{Position, Storage};
use crate::model::codec::{
    EVENT_VERSIONS, FRAME_MAX, Malformed, Sequence, check_event, content_digest, encode,
};
use crate::model::{Actor, Content, Digest, Event, Versions};

/// The result of applying a batch of events.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum BatchOutcome {
    /// Every event has been applied.
    All,
    /// Some events depend on earlier events that the replica is missing.
    NeedsOthers,
    /// Some events reference an embedding or text that neither the batch nor the replica has.
    NeedsContent,
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Returns the next batch of encoded events, about 256 KiB, that are not included in
    /// `versions`. Returns `None` if the log can no longer supply all of them.
    pub fn events_since(&self, versions: &Versions) -> Result<Option<Vec<u8>>> {
        if !self.is_log_complete_for(versions) {
            return Ok(None);
        }
        let mut range = self.storage.first_missing(versions)..self.storage.log_end();
        let (events, is_damaged) = self.next_events(versions, &mut range)?;
        if is_damaged && events.is_empty() {
            return Ok(None);
        }
        self.with_contents(&events).map(Some)
    }

    /// Reads the log from position `from`, and returns a batch of encoded events that are not
    /// included in `versions`, with the position at which to continue.
    ///
    /// Unlike [`Replica::events_since`], this accepts a log without some of those events. It
    /// skips damaged records, so the batch is empty only at the end of the log.
    pub fn logged_events(
        &self,
        versions: &Versions,
        from: Position,
    ) -> Result<(Vec<u8>, Position)> {
        let mut range = self.storage.first_missing(versions).max(from)..self.storage.log_end();
        loop {
            let (events, is_damaged) = self.next_events(versions, &mut range)?;
            if !is_damaged || !events.is_empty() {
                return Ok((events, range.start));
            }
            range.start = self.storage.after_damage(range.start)?;
        }
    }

    /// Reads about one frame of events not included in `versions`, advancing the start of `range`.
    /// The flag is true if reading stopped at a damaged record.
    pub(super) fn next_events(
        &self,
        versions: &Versions,
        range: &mut Range<Position>,
    ) -> Result<(Vec<u8>, bool)> {
        let mut events = Vec::new();
        let visited = self.storage.visit_events(range, &mut |dot, bytes| {
            if versions.get(&dot.actor) >= dot.counter || self.forks.contains(&dot.actor) {
                return true;
            }
            let fits = events.is_empty() || events.len() + bytes.len() <= FRAME_MAX;
            if fits {
                events.extend_from_slice(bytes);
            }
            fits
        });

        let is_damaged = unless_damaged(visited)?.is_none();
        if is_damaged {
            self.storage.after_damage(range.start)?;
        }
        Ok((events, is_damaged))
    }

    /// Whether the log has every event that is not included in `versions`. Forked actors are
    /// ignored: the storage may still track their events under the original dots, but also tracks
    /// them under the unique ones.
    pub(super) fn is_log_complete_for(&self, versions: &Versions) -> bool {
        // Only events newer than the damage are certain to be in the log.
        if matches!(self.lost.get(&DAMAGED_LOG), Some(flag) if !includes(versions, &flag.versions))
        {
            return false;
        }
        let has = |actor: &Actor, event| versions.get(actor) >= event || self.forks.contains(actor);
        self.storage.is_complete_for(&has)
    }

    /// Attaches the embeddings and texts that the events reference, if this replica still has them.
    /// The receiver may have removed them and cannot request them.
    fn with_contents(&self, events: &[u8]) -> Result<Vec<u8>> {
        let mut complete = Vec::with_capacity(events.len());
        // Reading a pattern for each of its events would be quadratic.
        let mut stored = BTreeMap::new();
        for event in Sequence::<Event>::new(events) {
            let event = event?;
            let mut referenced: BTreeSet<Digest> = event.writes.contents().collect();
            for content in &event.contents {
                referenced.remove(&content_digest(&event.pattern, content));
            }

            let key = self.key(&event.pattern);
            if !referenced.is_empty() && !stored.contains_key(&key) {
                // Damaged contents are omitted.
                let contents = self.contents(&event.pattern, &self.places(&key)?);
                stored.insert(key, contents.unwrap_or_default());
            }

            let mut enriched = event.clone();
            let found = referenced
                .iter()
                .filter_map(|digest| stored[&key].get(digest));
            enriched.contents.extend(found.cloned());
            let fits = check_event(&enriched).is_ok();
            complete.extend(encode(if fits { &enriched } else { &event }));
        }
        Ok(complete)
    }

    /// Applies the causally ready events of a batch from [`Replica::events_since`]. Fails if the
    /// batch is malformed or uses an unknown event version.
    pub fn apply_all(&mut self, events: &[u8]) -> Result<BatchOutcome> {
        if events
            .first()
            .is_some_and(|version| !EVENT_VERSIONS.contains(version))
        {
            return Err(Malformed::EventVersion.into());
        }

        let mut logged = None;
        let mut outcome = BatchOutcome::All;
        for event in Sequence::<Event>::new(events) {
            let mut event = event?;
            let mut applied = self.apply(&event)?;
            while let Applied::Fork(_) = applied {
                // The fork is now known, so the retry translates the event's dots.
                applied = self.apply(&event)?;
            }
            if let Applied::NeedsContent(_) = applied {
                let logged = match &mut logged {
                    Some(logged) => logged,
                    none => none.insert(self.logged_contents(events)?),
                };
                event.add_contents(|digest| logged.get(digest));
                applied = self.apply(&event)?;
            }
            outcome = outcome.max(match applied {
                Applied::New | Applied::Known => BatchOutcome::All,
                Applied::NeedsContent(_) => BatchOutcome::NeedsContent,
                Applied::Early | Applied::Fork(_) => BatchOutcome::NeedsOthers,
            });
        }
        Ok(outcome)
    }

    /// Scans the whole log for the embeddings and texts that these events reference, including
    /// those of removed patterns.
    fn logged_contents(&self, events: &[u8]) -> Result<BTreeMap<Digest, Content>> {
        let mut patterns = BTreeMap::new();
        let mut referenced = BTreeSet::new();
        for event in Sequence::<Event>::new(events) {
            let Event {
                pattern, writes, ..
            } = event?;
            referenced.extend(writes.contents());
            patterns.insert(self.key(&pattern), pattern);
        }

        let mut contents_by_digest = BTreeMap::new();
        for record in self.records(self.storage.log_start(), self.storage.log_end()) {
            let Some(record) = record?.filter(|record| !record.contents().is_empty()) else {
                continue;
            };
            for pattern in record
                .referenced_keys(&self.space)
                .iter()
                .filter_map(|key| patterns.get(key))
            {
                for content in record.contents() {
                    let digest = content_digest(pattern, content);
                    if referenced.contains(&digest) {
                        contents_by_digest.insert(digest, content.clone());
                    }
                }
            }
        }
        Ok(contents_by_digest)
    }
}
