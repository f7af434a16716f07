//! The replication state machine for one space on one node: local writes, remote events, pulls and
//! catch-up. `docs/design.md` describes the protocol.
//!
//! Each pattern is a CRDT. A replica applies the events of each actor in order, so a single version
//! vector summarizes everything it has applied. A Merkle tree over the pattern digests supports
//! anti-entropy when a peer's log no longer has the events that are needed.
//!
//! Local and remote events both go through `record`, which appends to the log and then updates the
//! index. Changes become durable when the storage commits them. After a storage error the in-memory
//! state may be ahead of the storage, so the replica refuses further records until it is reopened.
//!
//! This module performs no I/O: time, randomness and storage are passed in. Tests can disable one
//! [`Rule`] at a time; everywhere else, `Rule::holds` is true.

mod apply;
mod clones;
pub mod erasure;
mod events;
#[cfg(feature = "exchange")]
pub mod exchange;
mod forks;
mod memory;
mod merge;
mod pull;
mod repair;
mod rules;
#[cfg(feature = "internals")]
mod sim;
mod storage;
mod truncate;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};

use crate::model::codec::{self, Malformed, content_digest, event_hash, key};
use crate::model::merkle::{Prefix, Tree};
use crate::model::{
    Actor, Author, Change, Content, Digest, Dot, EPISODES_MAX, Entries, Event, Invalid, Key, Parts,
    Pattern, PatternId, Planned, Removed, ReplicaId, Versions,
};

pub use apply::Applied;
pub use events::BatchOutcome;
#[cfg(feature = "internals")]
pub use memory::Index;
pub use memory::{Archive, Memory};
pub use pull::client::Client;
#[cfg(feature = "internals")]
pub use pull::message::{Listing, Piece};
pub use pull::message::{Next, Outcome, Request, Response, VersionRow};
pub use pull::server::{Server, pull_with};
pub use rules::Rule;
#[cfg(feature = "internals")]
pub use rules::without;
#[cfg(feature = "internals")]
pub use storage::CatchUp;
pub use storage::{
    EventHashes, Fetched, IndexChange, Loaded, Lost, Merge, Place, Places, Position, Record, State,
    Storage, Stored, Theirs, check_content,
};

/// Target maximum size of an event in bytes; larger changes are split into several events. Leaves
/// room for an embedding or text.
const EVENT_SIZE: usize = codec::EVENT_MAX - 128 * 1024;
/// An event with no removals and fewer episodes than this is far below `EVENT_SIZE`, so its size is
/// not computed.
const UNMEASURED_EPISODES: usize = 1_000;
/// A process switches to a new actor after this many events. This bounds the cost of a fork, which
/// adds a version vector row of about 16 bytes per event of the actor.
const EVENTS_PER_ACTOR: u64 = 16_384;

/// A process reuses its predecessor's actor only while the actor has fewer events than this. After
/// a disk rollback two processes reuse the same actor, and each of its events then needs its own
/// version vector row.
const ACTOR_REUSE_EVENTS_MAX: u64 = 1024;

/// The most bytes of the log that are scanned to find the changed rows of the version vector, plus
/// an allowance for each row. After a bulk write, sending all rows is cheaper than a scan.
const SCAN_BYTES_BASE: u64 = 1 << 20;
const SCAN_BYTES_PER_ROW: u64 = 4096;

/// The source of randomness for actor ids and placeholder digests.
pub type Random = Box<dyn FnMut() -> u64 + Send>;

/// An error from a replica operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The storage failed, and the change may or may not have been stored. The replica must be
    /// reopened before the next change.
    #[error("storage: {0}")]
    Storage(#[from] io::Error),
    /// The stored entries of a pattern cannot be read. A peer may restore them.
    #[error(
        "pattern \"{0}\" is damaged: sync with a peer that has it, load a backup, or accept the loss"
    )]
    Lost(PatternId),
    /// A change contains a value that is not allowed.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// An event or message is too long, or is not in a form that this version writes.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// A peer violated the sync protocol.
    #[error("the peer sent {0}")]
    Unexpected(&'static str),
    /// A [`Client`] or [`Server`] was used with a replica that has since been dropped.
    #[error("the space was dropped and added again during the sync: try again")]
    Replaced,
}

type Result<T, E = Error> = std::result::Result<T, E>;
/// Index changes that are applied together.
type Batch = Vec<IndexChange>;

/// Sentinel key in the set of lost patterns. Its presence means that log records were unreadable
/// when the index was built, so any pattern may be incomplete. It is the highest key, so a merge
/// clears it only after all real patterns.
const DAMAGED_LOG: Key = Digest([0xff; 16]);

/// This node's replica of one space.
pub struct Replica<S: ?Sized> {
    space: String,
    author: Author,
    random: Random,
    /// The actor for local writes, chosen at the first write. Engines write under a second actor
    /// that is derived from it.
    actor: Option<Actor>,
    versions: Versions,
    /// Empty if `is_fast_path`.
    tree: Tree,
    /// See [`Loaded::is_fast_path`].
    is_fast_path: bool,
    lost: BTreeMap<Key, Lost>,
    merge: Option<Merge>,
    /// Cached `CatchUp` record of the merge in progress, which can be large.
    merge_record: Option<Arc<Record>>,
    /// States that an unfinished catch-up has fetched.
    fetched: BTreeMap<Key, Fetched>,
    /// Log position of the latest snapshot of each pattern that has not changed since.
    snapshots: BTreeMap<Key, Position>,
    forks: BTreeSet<Actor>,
    /// For each actor with foreign events, the counter of its last event that is not foreign. See
    /// `clones.rs`.
    foreign: BTreeMap<Actor, u64>,
    /// The replica id of the clone that this replica is separating from.
    clone_id: Option<ReplicaId>,
    /// Set after a storage error, when the fields above may be ahead of the storage.
    has_failed: bool,
    /// Weak reference to a token held by the running catch-up. Only one may run at a time, because
    /// a second could overwrite the states fetched by the first.
    catch_up: Weak<()>,
    storage: S,
}

/// A replica with any kind of storage.
pub type AnyReplica<'a> = Replica<dyn Storage + 'a>;

impl<S: Storage> Replica<S> {
    /// Opens a replica and replays the log records that the index does not cover yet. An
    /// interrupted merge is resumed by [`Replica::merge_next`].
    pub fn open(
        space: &str,
        author: impl Into<Author>,
        storage: S,
        random: Random,
    ) -> Result<Self> {
        let loaded = storage.load()?;
        let mut tree = Tree::default();
        for (key, digest) in &loaded.digests {
            tree.set(*key, Some(*digest));
        }
        for (key, lost) in &loaded.lost {
            tree.set(*key, Some(lost.digest));
        }

        let mut replica = Self {
            space: space.into(),
            author: author.into(),
            random,
            storage,
            actor: None,
            versions: loaded.versions,
            tree,
            is_fast_path: loaded.is_fast_path,
            lost: loaded.lost,
            merge: loaded.merge,
            merge_record: None,
            fetched: loaded.fetched,
            snapshots: BTreeMap::new(),
            forks: loaded.forks,
            foreign: loaded.foreign,
            clone_id: None,
            has_failed: false,
            catch_up: Weak::new(),
        };

        replica.replay(loaded.position)?;
        replica.finish_interrupted_repair()?;
        Ok(replica)
    }
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Applies a local change and returns the events to send to other replicas. Returns no events
    /// if the change contains nothing new.
    ///
    /// `now` is in milliseconds since the Unix epoch. The cost is linear in the size of the
    /// pattern. Fails if the change is invalid, if the storage fails, or if the pattern is lost and
    /// the change is neither an observation nor a citation.
    pub fn write(&mut self, change: &Change, now: u64) -> Result<Vec<Event>> {
        self.write_as(change, now, false)
    }

    /// Like [`Replica::write`], but for automatic writes by an engine. See [`Author::is_engine`].
    pub fn report(&mut self, change: &Change, now: u64) -> Result<Vec<Event>> {
        self.write_as(change, now, true)
    }

    fn write_as(&mut self, change: &Change, now: u64, is_engine: bool) -> Result<Vec<Event>> {
        let pattern = change.pattern();
        let key = self.key(pattern);
        let is_lost = self.lost.contains_key(&key);
        if is_lost && !matches!(change, Change::Observe(_) | Change::Cite(..)) {
            return Err(Error::Lost(pattern.clone()));
        }

        let entries = self.entries_at(&key)?;
        let author = if Rule::Hide.holds() {
            self.author
        } else {
            self.author.id.into()
        };
        let author = Author {
            is_engine,
            ..author
        };

        let planned = change.plan(&entries, author, |dot| self.is_foreign(dot), now)?;
        match planned {
            Some(planned) => self.write_plan(pattern, planned, is_engine),
            None => Ok(Vec::new()),
        }
    }

    /// Restores the parts of a backed-up pattern that this replica is missing. They are written as
    /// new events, because a CRDT merge would honor their removal. Opinions keep their authors and
    /// timestamps.
    pub fn bring_back(&mut self, state: &State) -> Result<Vec<Event>> {
        let entries = self.entries(&state.pattern)?;
        let count = entries.episodes().union(&state.entries.episodes()).count();
        if count > EPISODES_MAX {
            return Err(Invalid::Episodes(count).into());
        }
        let mut events = Vec::new();
        for writes in entries.entries_to_restore(&state.entries) {
            let referenced: Vec<Digest> = writes.contents().collect();
            let is_referenced =
                |content: &&Content| referenced.contains(&content_digest(&state.pattern, content));
            let contents = state
                .contents
                .iter()
                .filter(is_referenced)
                .cloned()
                .collect();
            let planned = Planned {
                writes,
                contents,
                ..Planned::default()
            };
            events.extend(self.write_plan(&state.pattern, planned, false)?);
        }
        Ok(events)
    }

    /// Turns a planned change into one or more events and records them. The first event carries all
    /// additions and later ones only removals, so no new data is lost if a crash prevents the rest.
    fn write_plan(&mut self, id: &PatternId, plan: Planned, is_engine: bool) -> Result<Vec<Event>> {
        self.actor = self
            .actor
            .filter(|actor| self.max_event_count(*actor) < EVENTS_PER_ACTOR);
        let actor = *self
            .actor
            .get_or_insert_with(|| Actor::new((self.random)()));
        let actor = if is_engine {
            actor.engine_actor()
        } else {
            actor
        };
        let mut newest = self.newest(actor);
        let mut previous = self.storage.hash(&newest)?;

        let Planned {
            mut writes,
            removes: mut pending_removes,
            mut contents,
        } = plan;
        let mut events = Vec::new();
        while events.is_empty() || !pending_removes.is_empty() {
            let is_short =
                pending_removes.is_empty() && writes.episodes.len() < UNMEASURED_EPISODES;
            let mut size = if is_short {
                0
            } else {
                codec::size(&writes, writes.episodes.len())
            };

            let mut removes = BTreeMap::new();
            while let Some(next) = pending_removes.first_entry() {
                let episodes = if let Parts::Some { episodes, .. } = next.get() {
                    episodes.len()
                } else {
                    0
                };
                size += codec::size(next.get(), episodes);
                let must_include = removes.is_empty() && !events.is_empty();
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
        for (event, hash) in &events {
            self.record(Record::Event {
                event: event.clone(),
                hash: *hash,
            })?;
        }
        Ok(events.into_iter().map(|(event, _)| event).collect())
    }

    /// Reads a pattern, or returns `None` if it does not exist. Fails if the pattern is lost or
    /// cannot be read from the storage.
    pub fn get(&self, pattern: &PatternId) -> Result<Option<Pattern>> {
        if self.lost.contains_key(&self.key(pattern)) {
            return Err(Error::Lost(pattern.clone()));
        }
        let Some(stored) = self.stored(&self.key(pattern))? else {
            return Ok(None);
        };

        let mut contents = self.contents(&stored.pattern, &stored.contents)?;
        Pattern::read(stored.pattern, stored.entries, |digest| {
            Ok(contents.remove(digest))
        })
        .map(Some)
    }

    /// Reads a pattern from the index. Skips the read if the Merkle tree shows that the pattern
    /// does not exist.
    fn stored(&self, key: &Key) -> io::Result<Option<Stored>> {
        if self.has(key) {
            self.storage.pattern(key)
        } else {
            Ok(None)
        }
    }

    /// The CRDT state of a pattern, which is empty if the pattern does not exist.
    pub fn entries(&self, pattern: &PatternId) -> Result<Entries> {
        self.entries_at(&self.key(pattern))
    }

    fn entries_at(&self, key: &Key) -> Result<Entries> {
        let stored = self.stored(key)?;
        Ok(stored.map(|stored| stored.entries).unwrap_or_default())
    }

    /// The root of the Merkle tree. Replicas with equal roots have equal patterns.
    pub fn root(&self) -> Digest {
        self.tree.root()
    }

    /// The number of patterns, including lost ones.
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// The version vector of all applied events.
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Patterns whose entries could not be read, and that no peer has restored yet.
    pub fn lost(&self) -> &BTreeMap<Key, Lost> {
        &self.lost
    }

    /// Forked actors: those used by two processes, for example after one was resumed from a memory
    /// snapshot. Their events have been given unique dots, so none is lost.
    pub fn forks(&self) -> &BTreeSet<Actor> {
        &self.forks
    }

    /// The digest of every pattern by Merkle tree key, including lost patterns.
    pub fn digests(&self) -> BTreeMap<Key, Digest> {
        self.tree.below(&Prefix::default()).into_iter().collect()
    }

    /// The Merkle tree key of every pattern, including lost patterns.
    pub fn keys(&self) -> impl Iterator<Item = Key> + use<S> {
        self.digests().into_keys()
    }

    /// Whether the storage failed during a change. If so, the replica must be reopened.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether a pattern with this key may exist. Always true on the fast open path, which has no
    /// Merkle tree.
    pub fn has(&self, key: &Key) -> bool {
        self.is_fast_path || self.tree.get(key).is_some()
    }

    pub fn storage(&self) -> &S {
        &self.storage
    }

    /// The key of a pattern in the index and the Merkle tree.
    pub fn key(&self, pattern: &PatternId) -> Key {
        key(&self.space, pattern)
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

    /// Binds a connection to this replica on first use, and fails if it is bound to a dropped one.
    /// Continuing a catch-up with the new replica would adopt versions without their patterns.
    fn check_generation(&self, bound: &mut Option<u32>) -> Result<()> {
        let generation = self.storage.generation();
        if *bound.get_or_insert(generation) == generation {
            Ok(())
        } else {
            Err(Error::Replaced)
        }
    }

    /// The newest applied event of an actor. Its counter is 0 if there is none.
    fn newest(&self, actor: Actor) -> Dot {
        Dot {
            actor,
            counter: self.versions.get(&actor),
        }
    }

    /// The version vector row whose newest event is `last`.
    fn row(&self, last: &Dot) -> Result<VersionRow> {
        Ok(VersionRow {
            actor: last.actor,
            events: last.counter,
            hash: self.storage.hash(last)?,
        })
    }

    /// The version vector rows that changed since a log position. Returns all rows if `position` is
    /// `None`, has been compacted away, or is too far back. A forked actor is encoded as a row with
    /// zero events.
    fn rows_since(&self, position: Option<Position>) -> Result<Vec<VersionRow>> {
        let rows = (self.versions.dots.len() + self.forks.len()) as u64;
        let scan_max = SCAN_BYTES_BASE + SCAN_BYTES_PER_ROW * rows;
        let earliest = self.storage.log_end().saturating_sub(scan_max);
        let earliest = earliest.max(self.storage.log_start());
        let position = position.filter(|position| *position >= earliest);
        let changed = match position {
            Some(position) => self.actors_since(position)?,
            None => None,
        };
        let all_actors = || {
            self.versions
                .dots
                .keys()
                .chain(&self.forks)
                .copied()
                .collect()
        };

        changed
            .unwrap_or_else(all_actors)
            .into_iter()
            .map(|actor| self.row(&self.newest(actor)))
            .collect()
    }

    /// The actors whose rows changed since a log position, or `None` if any row may have changed.
    fn actors_since(&self, position: Position) -> Result<Option<BTreeSet<Actor>>> {
        let mut actors = BTreeSet::new();
        for record in self.records(position, self.storage.log_end()) {
            actors.insert(match record?.as_deref() {
                Some(Record::Event { event, .. }) => event.dot.actor,
                Some(Record::Fork(fork)) if fork.hashes.is_empty() => fork.actor,
                Some(Record::CatchUp(_) | Record::Fork(_)) | None => return Ok(None),
                _ => continue,
            });
        }
        Ok(Some(actors))
    }

    /// Returns the record at a position and the position of the next one. A damaged record is
    /// returned as `None`; data stored only in that record is lost.
    fn read_record(&self, at: Position) -> Result<(Option<Arc<Record>>, Position)> {
        match unless_damaged(self.storage.read(at))? {
            Some((record, next)) => Ok((Some(record), next)),
            None => Ok((None, self.storage.after_damage(at)?)),
        }
    }

    /// Iterates over the records in `position..until`, yielding `None` for a damaged record.
    fn records(
        &self,
        mut position: Position,
        until: Position,
    ) -> impl Iterator<Item = Result<Option<Arc<Record>>>> {
        std::iter::from_fn(move || {
            let record = (position < until).then(|| self.read_record(position))?;
            Some(record.map(|(record, next)| {
                position = next;
                record
            }))
        })
    }

    /// The hashes of an actor's events with counters in `after + 1..=last`.
    fn hashes(&self, actor: Actor, after: u64, last: u64) -> Result<EventHashes> {
        let dots = (after + 1..=last).map(|counter| Dot { actor, counter });
        let hashes = dots
            .map(|dot| self.storage.hash(&dot))
            .collect::<io::Result<_>>()?;
        Ok(EventHashes {
            actor,
            after,
            hashes,
        })
    }

    /// Appends a record to the log, applies it, and returns its position.
    fn record(&mut self, record: Record) -> Result<Position> {
        if self.has_failed {
            let message = "an earlier change failed; reopen the replica";
            return Err(io::Error::other(message).into());
        }

        let record = Arc::new(record);
        let result = self.storage.append(&record).map_err(Error::from);
        let result = result.and_then(|position| {
            let next = self.storage.log_end();
            self.apply_record(&record, position..next)
                .map(|()| position)
        });
        self.has_failed |= result.is_err();
        result
    }

    /// Applies a batch to the index. The in-memory state has already changed, so an error marks the
    /// replica as failed.
    fn change_index(&mut self, rows: Batch) -> Result<()> {
        let result = self.storage.apply(rows);
        self.has_failed |= result.is_err();
        Ok(result?)
    }

    /// Replays the log from `position` into the index, for crash recovery.
    fn replay(&mut self, position: Position) -> Result<()> {
        let mut position = position.max(self.storage.log_start());
        let mut is_damaged = false;
        let mut rows = Vec::new();

        while position < self.storage.log_end() {
            if Rule::MergeFirst.holds() {
                self.merge_all()?;
            }
            let (record, next) = self.read_record(position)?;
            if self.is_fast_path && record.as_deref().is_none_or(Record::needs_tree) {
                return Err(io::Error::other(
                    "replaying the log requires the Merkle tree, which the fast open path skips",
                )
                .into());
            }
            if let Some(record) = record {
                self.apply_record(&record, position..next)?;
            } else {
                is_damaged = true;
                self.mark_log_damaged(&mut rows);
            }
            position = next;
        }

        if is_damaged {
            self.merge_all()?;
            // Later events may have advanced the version vector past the lost ones, so mark the
            // loss again. This may report a loss that a later record had already resolved, which is
            // harmless because the marker deletes no data.
            self.mark_log_damaged(&mut rows);
        }
        self.change_index(rows)
    }

    /// Updates a pattern's digest in the Merkle tree and adds its index change to `rows`.
    fn set_pattern(&mut self, key: Key, stored: Option<Stored>, rows: &mut Batch) {
        self.snapshots.remove(&key);
        self.tree
            .set(key, stored.as_ref().map(|stored| stored.digest));
        rows.push(IndexChange::Pattern(key, stored));
    }
}

/// Converts a corruption error (`InvalidData`) to `Ok(None)`, and passes other errors through.
fn unless_damaged<T>(result: Result<T, impl Into<Error>>) -> Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(Error::Storage(error)) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        result => result.map(Some),
    }
}

/// Whether `superset` contains every event in `subset`.
fn includes(superset: &Versions, subset: &Versions) -> bool {
    subset
        .iter()
        .all(|dot| superset.get(dot.actor) >= dot.counter)
}
