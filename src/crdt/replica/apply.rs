//! Applies remote events, and defines the effect of each log record on the index.
//!
//! Delivery is causal: an event is applied only if it directly follows the previous event of its
//! actor and every event it removes has been applied. Other events are dropped rather than
//! buffered, and a later pull delivers them again. Live writes and crash recovery share
//! `apply_record`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use crdts::CmRDT;

use super::error::Result;
use super::rules::Rule;
use super::state::{Batch, Replica};
use super::storage::{
    InPlace, IndexChange, Place, Places, Position, Record, State, Storage, Stored, check_content,
    places,
};
use crate::model::codec::{Malformed, Sequence, content_digest, event_hash, unique_dot};
use crate::model::{
    Actor, Content, Digest, Dot, Entries, Event, Hash4, Key, Part, Parts, PatternId, Versions,
};

/// The result of offering a remote event to a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Applied {
    /// The event was causally ready and has been applied.
    New,
    /// The event is a duplicate.
    Known,
    /// Earlier events are missing, or a merge is in progress. A later pull from the sender delivers
    /// the event.
    Early,
    /// The event references an embedding or text that this replica does not have.
    NeedsContent(Digest),
    /// Two processes have used this actor. A pull from the sender delivers the event.
    Fork(Actor),
}

/// A remote event that is consistent in itself, with its hash. Verification needs no replica, so
/// any thread can do it.
#[derive(Debug)]
pub struct Verified {
    pub(super) event: Event,
    pub(super) hash: Hash4,
}

impl Verified {
    /// Fails if the event has no sequence number, or contents that do not match their digests.
    pub fn new(event: Event) -> Result<Self> {
        if event.dot.counter == 0 {
            return Err(Malformed::new::<Event>("sequence number is 0").into());
        }
        let differs = |content| {
            claimed_digest(&event, content) != Some(content_digest(&event.pattern, content))
        };
        if event.contents.len() > event.writes.contents().count()
            || event.contents.iter().any(differs)
        {
            let message = "embedding or text does not match its digest";
            return Err(Malformed::new::<Event>(message).into());
        }

        let hash = event_hash(&event);
        Ok(Self { event, hash })
    }

    /// Decodes and verifies concatenated events, one at a time.
    pub fn sequence(events: &[u8]) -> impl Iterator<Item = Result<Self>> {
        Sequence::new(events).map(|event| Self::new(event?))
    }
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Applies a remote event if it is causally ready. Fails if the event is malformed or the
    /// storage fails.
    pub fn apply(&mut self, event: &Event) -> Result<Applied> {
        self.apply_verified(Verified::new(event.clone())?)
    }

    /// Like [`Replica::apply`], without hashing or copying the event.
    pub(super) fn apply_verified(&mut self, verified: Verified) -> Result<Applied> {
        let Verified { event, hash } = verified;
        if has_unique_dot(&event) && !self.has_applied(&event.dot) {
            // This replica may have the event under its original dot. A catch-up delivers it once
            // the fork is known.
            return Ok(Applied::Early);
        }
        let Some(event) = self.renamed(event, hash) else {
            return Ok(Applied::Early);
        };

        let applied = self.check(&event, hash)?;
        if applied != Applied::Known {
            // Only this process uses its actor. An unknown event from that actor means that the
            // process was resumed from a snapshot of its memory.
            self.retire_actor(event.dot.actor);
        }

        match applied {
            Applied::New => {
                self.mark_if_foreign(&event.dot, &event.writes)?;
                self.record(Record::Event { event, hash })?;
            }
            Applied::Fork(actor) => self.record_fork(actor)?,
            Applied::Known | Applied::Early | Applied::NeedsContent(_) => {}
        }
        Ok(applied)
    }

    /// Dry run of [`Replica::apply`] for a verified event returned by [`Replica::renamed`].
    pub(super) fn check(&self, event: &Event, hash: Hash4) -> Result<Applied> {
        let Event {
            dot,
            pattern,
            writes,
            contents,
            ..
        } = event;
        if self.has_applied(dot) {
            let hash_differs = self.storage.hash(dot)?.differs(hash);
            return Ok(if hash_differs {
                Applied::Fork(dot.actor)
            } else {
                Applied::Known
            });
        }
        if self.merge.is_some() && Rule::Pause.holds() {
            return Ok(Applied::Early);
        }

        let newest = self.newest(dot.actor);
        if dot.counter != newest.counter + 1 {
            if Rule::InOrder.holds() {
                return Ok(Applied::Early);
            }
        } else if self.storage.hash(&newest)?.differs(event.previous) {
            return Ok(Applied::Fork(dot.actor));
        }

        if Rule::Causal.holds() && event.removes.keys().any(|dot| !self.has_applied(dot)) {
            return Ok(Applied::Early);
        }
        for (dot, removed) in &event.removes {
            if self.storage.hash(dot)?.differs(removed.hash) {
                return Ok(Applied::Fork(dot.actor));
            }
        }

        let is_contained = |digest| {
            contents
                .iter()
                .any(|content| claimed_digest(event, content) == Some(digest))
        };
        let mut needed = writes
            .contents()
            .filter(|digest| !is_contained(*digest))
            .peekable();
        if needed.peek().is_none() {
            return Ok(Applied::New);
        }
        let stored_places = self.places(&self.key(pattern))?;
        let missing = needed.find(|digest| !stored_places.contains_key(digest));
        Ok(missing.map_or(Applied::New, Applied::NeedsContent))
    }

    /// Translates the dots of forked actors in an event to their unique dots. The event's hash
    /// stays the same. Returns `None` if the previous event of a forked actor is missing.
    pub(super) fn renamed(&self, event: Event, hash: Hash4) -> Option<Event> {
        let is_forked = |dot: &Dot| self.forks.contains(&dot.actor);
        if !is_forked(&event.dot) && !event.removes.keys().any(is_forked) {
            return Some(event);
        }
        if !Rule::TranslateDots.holds() {
            return None;
        }

        let predecessor = Dot {
            counter: event.dot.counter.saturating_sub(1),
            ..event.dot
        };
        let has_predecessor =
            predecessor.counter == 0 || self.has_applied(&unique_dot(&predecessor, event.previous));
        if is_forked(&event.dot) && !has_predecessor {
            return None;
        }

        let name = |dot: &Dot, hash| {
            if is_forked(dot) {
                unique_dot(dot, hash)
            } else {
                dot.clone()
            }
        };
        let removes = event.removes.iter();
        let removes = removes
            .map(|(dot, removed)| (name(dot, removed.hash), removed.clone()))
            .collect();
        Some(Event {
            dot: name(&event.dot, hash),
            removes,
            ..event
        })
    }

    /// Whether the version vector includes `dot`.
    pub fn has_applied(&self, dot: &Dot) -> bool {
        self.versions.get(&dot.actor) >= dot.counter
    }

    /// Retires the local actor if it, or its engine actor, is `actor`. The next write picks a new
    /// one.
    pub(super) fn retire_actor(&mut self, actor: Actor) {
        self.actor = self
            .actor
            .filter(|own| *own != actor && own.engine_actor() != actor);
    }

    /// Applies a log record to the index. `at` is the range that the record occupies in the log.
    pub(super) fn apply_record(&mut self, record: &Record, at: Range<Position>) -> Result<()> {
        let mut rows = Vec::new();
        match record {
            Record::Event { event, hash } => rows = self.apply_event(event, *hash, at.start)?,
            Record::Fetched(state) => rows.push(self.add_fetched(state, at.start)?),
            Record::Contents(pattern, new) => {
                let key = self.key(pattern);
                if let Some(fetched) = self.fetched.get_mut(&key) {
                    let mut contents: Places = fetched.contents.iter().copied().collect();
                    contents.extend(places(pattern, new, at.start));
                    fetched.contents = contents.into_iter().collect();
                    rows.push(IndexChange::Fetched(key, fetched.clone()));
                }
            }
            Record::Hashes(_) | Record::Restored(_) | Record::Unrelated => {}
            Record::CatchUp(catch_up) => rows = self.start_merge(catch_up, at.start)?,
            Record::Snapshot { key, state, lost } => {
                let stored = state.as_ref().and_then(|state| {
                    let contents = places(&state.pattern, &state.contents, at.start);
                    Stored::new(&state.pattern, state.entries.clone(), contents)
                });
                self.set_pattern(*key, stored, &mut rows);
                self.set_lost(*key, lost.clone(), &mut rows);
            }
            Record::OldHashes(old) => {
                for hashes in old {
                    if hashes.hashes.is_empty() {
                        self.set_foreign(hashes.actor, hashes.after, &mut rows);
                    }
                    rows.push(IndexChange::Hashes(hashes.clone()));
                }
            }
            Record::Fork(events) => rows = self.rename_events(events, at.start)?,
        }

        rows.push(IndexChange::Position(at.end));
        self.change_index(rows)?;
        match record {
            // A corruption repair takes the union of both states, which would undo a concurrent
            // removal, so it must complete before the next write.
            Record::CatchUp(catch_up) if catch_up.keeps_both => self.merge_all(),
            _ => Ok(()),
        }
    }

    fn apply_event(&mut self, event: &Event, hash: Hash4, position: Position) -> Result<Batch> {
        let key = self.key(&event.pattern);
        let mut rows = Vec::new();
        self.update_pattern(key, event, position, &mut rows)?;
        self.versions.apply(event.dot.clone().into());
        if let Some(lost) = self.lost.get(&key) {
            let mut versions = Versions::clone(&lost.versions);
            versions.apply(event.dot.clone().into());
            debug_assert!(
                matches!(rows.last(), Some(IndexChange::Pattern(..))),
                "a lost pattern is replaced as a whole"
            );
            let lost = match rows.last() {
                _ if !lost.lacks_only_contents() => {
                    Some(self.lost_with_random_digest(Some(event.pattern.clone()), versions))
                }
                Some(IndexChange::Pattern(_, Some(new))) => self.unreadable_contents(new)?,
                _ => None,
            };
            self.set_lost(key, lost, &mut rows);
        }

        rows.push(IndexChange::Event(event.dot.clone(), hash, position));
        if has_unique_dot(event) {
            // Renamed events are never served to peers from the log.
            rows.push(IndexChange::Versions(
                crdts::Dot::from(event.dot.clone()).into(),
            ));
        }
        Ok(rows)
    }

    /// Applies the event at `position` to the entries of its pattern.
    fn update_pattern(
        &mut self,
        key: Key,
        event: &Event,
        position: Position,
        rows: &mut Batch,
    ) -> Result<()> {
        // Reuse the digests in the description instead of hashing the contents again.
        let new_contents = (0..).zip(&event.contents).filter_map(|(number, content)| {
            let digest = claimed_digest(event, content)?;
            Some((digest, Place::new(position, number, content)))
        });
        let mut new_contents: Places = new_contents.collect();

        let in_place = if self.lost.contains_key(&key) {
            // The loss record depends on the whole result.
            InPlace::NeedsWholePattern
        } else if self.has(&key) {
            self.storage.apply_in_place(&key, event, &new_contents)?
        } else {
            InPlace::Small(None)
        };
        // An event that cites episodes only moves those that it removes.
        let may_retract = event.writes.is_empty();
        let mut with_event = |replica: &mut Self, old: Option<Stored>| {
            let old = old.map(|old| (old.entries, old.contents));
            let (mut entries, mut contents) = old.unwrap_or_default();
            let cited = may_retract.then(|| entries.engine_citations());
            entries.apply(event);
            replica.note_retractions(&event.pattern, cited.unwrap_or_default(), &entries);
            contents.append(&mut new_contents);
            Stored::new(&event.pattern, entries, contents)
        };

        match in_place {
            InPlace::Applied(leaf) => {
                self.digests.set(key, Some(leaf));
                for (dot, removed) in event.removes.iter().filter(|_| may_retract) {
                    if dot.actor.is_engine()
                        && matches!(&removed.parts, Parts::Some { episodes, .. } if !episodes.is_empty())
                    {
                        self.storage.note_retraction(&event.pattern, dot.actor);
                    }
                }
            }
            InPlace::NeedsWholePattern => {
                let old = self.stored(&key)?;
                let new = with_event(self, old);
                self.set_pattern(key, new, rows);
            }
            InPlace::Small(old) => {
                let new = with_event(self, old);
                self.digests.set(key, new.as_ref().map(Stored::leaf));
                rows.push(IndexChange::SmallPattern(key, new));
            }
        }
        Ok(())
    }

    /// Tells the storage which of the [citations](Entries::engine_citations) of a pattern have
    /// shrunk, unless that has ended its whole series.
    pub(super) fn note_retractions(
        &mut self,
        pattern: &PatternId,
        before: Vec<(Dot, usize)>,
        after: &Entries,
    ) {
        if after.is_empty() && Part::of_continuation(pattern).is_none() {
            return;
        }
        for (dot, count) in before {
            if after.get(&dot).map_or(0, |entry| entry.episodes.len()) < count {
                self.storage.note_retraction(pattern, dot.actor);
            }
        }
    }

    /// The patterns that the records from `position` on refer to.
    pub fn keys_referenced_since(&self, position: Position) -> Result<BTreeSet<Key>> {
        self.keys_between(position, self.storage.log_end(), Record::referenced_keys)
    }

    /// The keys that `keys_of` extracts from the records in `position..until`.
    pub(super) fn keys_between(
        &self,
        position: Position,
        until: Position,
        keys_of: fn(&Record, &str) -> Vec<Key>,
    ) -> Result<BTreeSet<Key>> {
        let mut keys = BTreeSet::new();
        for record in self.records(position, until) {
            match record? {
                Some(record) => keys.extend(keys_of(&record, &self.space)),
                // A damaged record may refer to any pattern.
                None => keys.extend(self.keys()),
            }
        }
        Ok(keys)
    }

    /// The state of a pattern that an unfinished catch-up has fetched, if it can be read.
    pub(super) fn fetched_state(&self, key: &Key) -> Result<Option<State>> {
        self.fetched
            .get(key)
            .map_or(Ok(None), |fetched| self.state_at(fetched.position))
    }

    /// The fetched state at a log position, if it is readable.
    pub(super) fn state_at(&self, position: Position) -> Result<Option<State>> {
        match self.read_record(position)?.0.map(Arc::unwrap_or_clone) {
            Some(Record::Fetched(state)) => Ok(Some(state)),
            _ => Ok(None),
        }
    }

    /// The full state of a pattern with its embeddings and texts, or `None` if it does not exist.
    pub fn state(&self, key: &Key) -> Result<Option<State>> {
        let stored = self.stored(key)?;
        stored.map(|stored| self.read_contents(stored)).transpose()
    }

    /// Completes a stored pattern with those of its embeddings and texts that are in the log.
    pub(super) fn read_contents(&self, stored: Stored) -> Result<State> {
        let contents = self.contents(&stored.pattern, &stored.contents)?;
        Ok(State {
            pattern: stored.pattern,
            entries: stored.entries,
            contents: contents.into_values().collect(),
        })
    }

    /// The log locations of a pattern's embeddings and texts.
    pub(super) fn places(&self, key: &Key) -> Result<Places> {
        Ok(self
            .stored_excerpt(key, &BTreeSet::new())?
            .map_or_default(|stored| stored.contents))
    }

    /// Reads the embeddings and texts that are still in the log.
    pub(super) fn contents(
        &self,
        pattern: &PatternId,
        places: &Places,
    ) -> Result<BTreeMap<Digest, Content>> {
        let mut contents = BTreeMap::new();
        for (digest, place) in places {
            if let Some(content) = self.storage.content(*place)? {
                contents.insert(*digest, check_content(pattern, digest, content)?);
            }
        }
        Ok(contents)
    }
}

/// The digest that the description in `event` gives for one of the event's contents.
fn claimed_digest(event: &Event, content: &Content) -> Option<Digest> {
    event.writes.description.as_ref()?.digest_of(content)
}

/// Whether the event was given a unique dot after a fork. Such an event has counter 1 and yet a
/// predecessor hash, which the first event of an ordinary actor never has.
fn has_unique_dot(event: &Event) -> bool {
    event.dot.counter == 1 && event.previous != Hash4::UNKNOWN
}
