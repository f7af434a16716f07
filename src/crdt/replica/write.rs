//! Local writes: choosing the actor, and turning a change into events.

pub(super) mod restore;

use std::collections::{BTreeMap, BTreeSet};

use super::error::{Error, Result, unless_damaged};
use super::rules::Rule;
use super::state::Replica;
use super::storage::{Excerpt, Storage};
use crate::model::codec::{self, content_digest, event_hash};
use crate::model::{
    Actor, Author, Change, ContentDigests, Digest, Dot, Event, Observation, Parts, PatternId,
    Planned, Removed,
};

/// Target maximum size of an event in bytes; larger changes are split into several events. Leaves
/// room for an embedding or text.
const EVENT_SIZE: usize = codec::EVENT_MAX - 128 * 1024;

/// An event with no removals and fewer episodes than this is far below `EVENT_SIZE`, so its size is
/// not computed.
const UNMEASURED_EPISODES: usize = 1_000;

/// The episodes in each event of an addition that is too large for one. The longest ids then take
/// half of an event.
const SPLIT_EPISODES: usize = 8192;

/// A process switches to a new actor after this many events. This bounds the cost of a fork, which
/// adds a version vector row of about 16 bytes per event of the actor.
const EVENTS_PER_ACTOR: u64 = 16_384;

/// A process reuses its predecessor's actor only while the actor has fewer events than this. After
/// a disk rollback two processes reuse the same actor, and each of its events then needs its own
/// version vector row.
const ACTOR_REUSE_EVENTS_MAX: u64 = 1024;

impl<S: Storage + ?Sized> Replica<S> {
    /// Applies a local change and returns the events to send to other replicas. Returns no events
    /// if the change contains nothing new.
    ///
    /// `now` is in milliseconds since the Unix epoch. Fails if the change is invalid, if the
    /// storage fails, or if the pattern has lost entries and the change is neither an observation
    /// nor a citation.
    pub fn write(&mut self, change: &Change, now: u64) -> Result<Vec<Event>> {
        self.write_hashed(change, change.digests(), now)
    }

    /// Like [`Replica::write`], for a caller that already has the result of [`Change::digests`].
    pub fn write_hashed(
        &mut self,
        change: &Change,
        digests: ContentDigests,
        now: u64,
    ) -> Result<Vec<Event>> {
        self.write_as(change, digests, now, false)
    }

    /// Like [`Replica::write`], but for automatic writes by an engine. See [`Author::is_engine`].
    pub fn report(&mut self, change: &Change, now: u64) -> Result<Vec<Event>> {
        self.write_as(change, change.digests(), now, true)
    }

    fn write_as(
        &mut self,
        change: &Change,
        digests: ContentDigests,
        now: u64,
        is_engine: bool,
    ) -> Result<Vec<Event>> {
        if self.has_damaged_log() {
            // The rest of a merge would take what this change removes for lost, and restore it.
            self.merge_all()?;
        }

        let pattern = change.pattern();
        let key = self.key(pattern);
        if self.has_lost_entries(&key)
            && !matches!(
                change,
                Change::Observe(_) | Change::CiteMissing(..) | Change::CiteAgain(..)
            )
        {
            return Err(Error::Lost(pattern.clone()));
        }

        let excerpt = match change.named_episodes() {
            Some(named) => self.stored_excerpt(&key, named)?,
            None => self.stored(&key)?.map(Excerpt::from),
        };
        if let Some(excerpt) = &excerpt
            && let Some(mut events) = self.resupply(excerpt, change)?
        {
            events.extend(self.write_as(change, digests, now, is_engine)?);
            return Ok(events);
        }
        let excerpt = excerpt.map(|excerpt| (excerpt.entries, excerpt.omitted));
        let (entries, omitted) = excerpt.unwrap_or_default();

        let author = if Rule::Hide.holds() {
            self.author
        } else {
            self.author.id.into()
        };
        let author = Author {
            is_engine,
            ..author
        };

        let is_foreign = |dot: &Dot| self.is_foreign(dot);
        let planned = match omitted {
            Some(omitted) => {
                change.plan_against_excerpt(digests, entries, omitted, author, is_foreign, now)?
            }
            None => change.plan(digests, &entries, author, is_foreign, now)?,
        };
        let Some(mut planned) = planned else {
            return Ok(Vec::new());
        };
        if self.is_merging() && Rule::AttachContents.holds() {
            self.attach_contents(pattern, &mut planned)?;
        }
        self.write_plan(pattern, planned, is_engine)
    }

    /// Stores a text, embedding or metadata of `change` that the pattern refers to, but that the
    /// log does not have. The change itself would leave it out as known. Returns `None` if there is
    /// none.
    fn resupply(&mut self, excerpt: &Excerpt, change: &Change) -> Result<Option<Vec<Event>>> {
        let Change::Observe(Observation {
            pattern,
            description: Some(new),
            ..
        }) = change
        else {
            return Ok(None);
        };
        let mut missing = excerpt.entries.contents();
        if self.lost.contains_key(&self.key(pattern)) {
            let readable = self.readable_contents(pattern, &excerpt.contents)?;
            missing.retain(|digest| !readable.contains_key(digest));
        } else {
            missing.retain(|digest| !excerpt.contents.contains_key(digest));
        }
        if missing.is_empty() {
            return Ok(None);
        }

        for (dot, entry) in self.entries(pattern)?.iter() {
            if let Some(mut planned) = Planned::resupply(pattern, (dot, entry), new, &missing) {
                self.attach_contents(pattern, &mut planned)?;
                return self
                    .write_plan(pattern, planned, dot.actor.is_engine())
                    .map(Some);
            }
        }
        Ok(None)
    }

    /// Adds the embeddings and texts that a write has left out because the pattern already has
    /// them. A replay completes a merge before it applies later events, and the merge may remove
    /// the entries that hold them.
    fn attach_contents(&self, pattern: &PatternId, planned: &mut Planned) -> Result<()> {
        let referenced: Vec<Digest> = planned.writes.contents().collect();
        if referenced.len() == planned.contents.len() {
            return Ok(());
        }

        let mut places = self.places(&self.key(pattern))?;
        places.retain(|digest, _| referenced.contains(digest));
        for attached in &planned.contents {
            places.remove(&content_digest(pattern, attached));
        }
        let stored = unless_damaged(self.contents(pattern, &places))?;
        planned
            .contents
            .extend(stored.unwrap_or_default().into_values());
        Ok(())
    }

    /// The actor of the next local write.
    pub fn next_actor(&mut self, is_engine: bool) -> Actor {
        self.actor = self
            .actor
            .filter(|actor| self.max_event_count(*actor) < EVENTS_PER_ACTOR);
        let actor = *self
            .actor
            .get_or_insert_with(|| Actor::new((self.random)()));
        if is_engine {
            actor.engine_actor()
        } else {
            actor
        }
    }

    /// Turns a planned change into one or more events and records them. No removal precedes an
    /// addition, so a peer that has only the first events loses no data.
    pub fn write_plan(
        &mut self,
        id: &PatternId,
        plan: Planned,
        is_engine: bool,
    ) -> Result<Vec<Event>> {
        let actor = self.next_actor(is_engine);
        let mut newest = self.newest(actor);
        let mut previous = self.storage.hash(&newest)?;

        let Planned {
            mut writes,
            removes: mut pending_removes,
            mut contents,
        } = plan;
        let mut pending_episodes = BTreeSet::new();
        if writes.episodes.len() > SPLIT_EPISODES
            && codec::size(&writes, writes.episodes.len()) > EVENT_SIZE
        {
            pending_episodes = std::mem::take(&mut writes.episodes);
        }
        let mut pending_episodes = pending_episodes.into_iter();

        let mut events = Vec::with_capacity(1);
        while events.is_empty() || pending_episodes.len() > 0 || !pending_removes.is_empty() {
            let episodes = pending_episodes.by_ref().take(SPLIT_EPISODES);
            writes.episodes.extend(episodes);
            let is_short =
                pending_removes.is_empty() && writes.episodes.len() < UNMEASURED_EPISODES;
            let mut size = if is_short {
                0
            } else {
                codec::size(&writes, writes.episodes.len())
            };

            let mut removes = BTreeMap::new();
            while pending_episodes.len() == 0
                && let Some(next) = pending_removes.first_entry()
            {
                let episodes = if let Parts::Some { episodes, .. } = next.get() {
                    episodes.len()
                } else {
                    0
                };
                size += codec::size(next.get(), episodes);
                let must_include = removes.is_empty() && !events.is_empty() && writes.is_empty();
                if size > EVENT_SIZE && !must_include {
                    break;
                }
                let (dot, parts) = next.remove_entry();
                let hash = self.storage.hash(&dot)?;
                removes.insert(dot, Removed { hash, parts });
            }

            newest.counter += 1;
            let event = Event {
                dot: newest.clone(),
                previous,
                pattern: id.clone(),
                writes: std::mem::take(&mut writes),
                removes,
                contents: std::mem::take(&mut contents),
            };
            if size > EVENT_SIZE {
                codec::check_event(&event)?;
            }
            previous = event_hash(&event);
            events.push((event, previous));
        }

        // Record only after all events are built, so that nothing is written if one is too long.
        let record = |(event, hash)| self.record_event(event, hash);
        events.into_iter().map(record).collect()
    }

    /// The dot of this process's last manual write, or `None` if the process has not written. The
    /// counter is 0 if only engines have written.
    pub fn last_written(&self) -> Option<Dot> {
        self.actor
            .filter(|actor| self.max_event_count(*actor) > 0)
            .map(|actor| self.newest(actor))
    }

    /// The larger of the event counts of `actor` and of its engine actor.
    fn max_event_count(&self, actor: Actor) -> u64 {
        self.versions
            .get(&actor)
            .max(self.versions.get(&actor.engine_actor()))
    }

    /// Reuses the actor of the previous process, whose last event was `last`, if that is still
    /// safe. Without reuse, every process that writes would permanently add a row to the version
    /// vectors of all replicas.
    pub fn reuse_actor(&mut self, last: &Dot) {
        let actor = last.actor;
        let is_exclusive = [actor, actor.engine_actor()]
            .iter()
            .all(|actor| !self.forks.contains(actor) && !self.foreign.contains_key(actor));
        let is_healthy = self.merge.is_none() && self.lost.is_empty();
        let is_short = self.max_event_count(actor) < ACTOR_REUSE_EVENTS_MAX;
        if is_exclusive && is_healthy && is_short && self.newest(actor) == *last {
            self.actor = Some(actor);
        }
    }
}
