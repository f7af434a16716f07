//! A replica's state in memory: how it is opened and read, and how a record enters the log. The
//! other files of this directory add the operations on it.

mod excerpt;
mod replay;

use std::cell::{Cell, Ref};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::{Arc, Weak};

use itertools::Itertools;

use super::digests::Digests;
use super::erased::Erased;
use super::error::{Error, Result, unless_damaged};
use super::pull::message::VersionRow;
use super::storage::{
    EventHashes, Excerpt, Fetched, IndexChange, Lost, Merge, Position, Record, Storage, Stored,
};
use crate::model::codec::key;
use crate::model::merkle::{Prefix, Tree};
use crate::model::{
    Actor, Author, Digest, Dot, Entries, EpisodeId, Event, Hash4, Key, Pattern, PatternId,
    ReplicaId, Versions,
};

/// The most bytes of the log that are scanned to find the changed rows of the version vector, plus
/// an allowance for each row. After a bulk write, sending all rows is cheaper than a scan.
const SCAN_BYTES_BASE: u64 = 1 << 20;
const SCAN_BYTES_PER_ROW: u64 = 4096;

/// The source of randomness for actor ids and placeholder digests.
pub type Random = Box<dyn FnMut() -> u64 + Send>;

/// Index changes that are applied together.
pub(super) type Batch = Vec<IndexChange>;

/// The damage flag, which is a reserved key in the set of lost patterns. Its presence means that
/// any pattern may be incomplete, usually because the index was built from a damaged log. It is
/// the highest key, so a merge clears it only after all real patterns.
pub const DAMAGED_LOG: Key = Digest([0xff; 16]);

/// This node's replica of one space.
pub struct Replica<S: ?Sized> {
    pub(super) space: String,
    pub(super) author: Author,
    pub(super) random: Random,
    /// The actor for local writes, chosen at the first write. Engines write under a second actor
    /// that is derived from it.
    pub(super) actor: Option<Actor>,
    pub(super) versions: Versions,
    /// The result of [`Replica::vector_digest`], until the replica changes.
    pub(super) vector_digest: Cell<Option<u64>>,
    /// Empty if `is_fast_path`.
    pub(super) digests: Digests,
    /// See [`Loaded::is_fast_path`](super::Loaded::is_fast_path).
    pub(super) is_fast_path: bool,
    pub(super) lost: BTreeMap<Key, Lost>,
    /// See [`Replica::set_erased`].
    pub(super) erased: Option<Vec<Erased>>,
    pub(super) merge: Option<Merge>,
    /// Cached `CatchUp` record of the merge in progress, which can be large.
    pub(super) merge_record: Option<Arc<Record>>,
    /// States that an unfinished catch-up has fetched.
    pub(super) fetched: BTreeMap<Key, Fetched>,
    /// The cut of the last rewrite of the log: see `rewrite.rs`.
    pub(super) cut: Position,
    pub(super) forks: BTreeSet<Actor>,
    /// For each actor with foreign events, the counter of its last event that is not foreign. See
    /// `clones.rs`.
    pub(super) foreign: BTreeMap<Actor, u64>,
    /// The replica id of the clone that this replica is separating from.
    pub(super) clone_id: Option<ReplicaId>,
    /// The number of foreign events when hidden opinions were last rewritten.
    pub(super) outranked_foreign: u64,
    /// Set after a storage error, when the fields above may be ahead of the storage.
    pub(super) has_failed: bool,
    /// Weak reference to a token held by the running catch-up. Only one may run at a time, because
    /// a second could overwrite the states fetched by the first.
    pub(super) catch_up: Weak<()>,
    pub(super) storage: S,
}

impl<S: ?Sized> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica")
            .field("space", &self.space)
            .finish_non_exhaustive()
    }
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
        let mut digests = Digests::default();
        for (key, leaf) in loaded.digests {
            digests.set(key, Some(leaf));
        }
        for (key, lost) in &loaded.lost {
            digests.set_lost(*key, lost.digest);
        }

        let mut replica = Self {
            space: space.into(),
            author: author.into(),
            random,
            storage,
            actor: None,
            versions: loaded.versions,
            vector_digest: Cell::new(None),
            digests,
            is_fast_path: loaded.is_fast_path,
            lost: loaded.lost,
            erased: None,
            merge: loaded.merge,
            merge_record: None,
            fetched: loaded.fetched,
            cut: 0,
            forks: loaded.forks,
            foreign: loaded.foreign,
            clone_id: None,
            outranked_foreign: 0,
            has_failed: false,
            catch_up: Weak::new(),
        };

        replica.replay(loaded.position)?;
        replica.finish_interrupted_repair()?;
        Ok(replica)
    }
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Reads a pattern, or returns `None` if it does not exist. Fails if the pattern is lost or
    /// cannot be read from the storage.
    pub fn get(&self, pattern: &PatternId) -> Result<Option<Pattern>> {
        let key = self.key(pattern);
        if self.lost.contains_key(&key) {
            return Err(Error::Lost(pattern.clone()));
        }
        let stored = self.stored(&key)?;
        stored.map(|stored| self.resolve(stored.into())).transpose()
    }

    /// Like [`Replica::get`], but returns a pattern without its unreadable contents.
    pub fn get_remainder(&self, pattern: &PatternId) -> Result<Option<Pattern>> {
        let Some(mut stored) = self.stored(&self.key(pattern))? else {
            return Ok(None);
        };
        let mut contents = self.readable_contents(pattern, &stored.contents)?;
        stored
            .entries
            .drop_missing_contents(|digest| contents.contains_key(digest));
        Pattern::read(stored.pattern, stored.entries, |digest| {
            Ok(contents.remove(digest))
        })
        .map(Some)
    }

    /// Resolves entries and their embeddings and texts into the value that applications see.
    pub(super) fn resolve(&self, excerpt: Excerpt) -> Result<Pattern> {
        let mut contents = self.contents(&excerpt.pattern, &excerpt.contents)?;
        Pattern::read(excerpt.pattern, excerpt.entries, |digest| {
            Ok(contents.remove(digest))
        })
    }

    /// Reads a whole pattern from the index. Skips the read if the Merkle tree shows that the
    /// pattern does not exist.
    pub fn stored(&self, key: &Key) -> io::Result<Option<Stored>> {
        if !self.has(key) {
            return Ok(None);
        }
        self.storage.pattern(key)
    }

    /// Like [`Replica::stored`], for [`Storage::excerpt`].
    pub(super) fn stored_excerpt(
        &self,
        key: &Key,
        sought: &BTreeSet<EpisodeId>,
    ) -> io::Result<Option<Excerpt>> {
        if !self.has(key) {
            return Ok(None);
        }
        self.storage.excerpt(key, sought)
    }

    /// The CRDT state of a pattern, which is empty if the pattern does not exist.
    pub fn entries(&self, pattern: &PatternId) -> Result<Entries> {
        self.entries_at(&self.key(pattern))
    }

    /// Like [`Replica::entries`], for a plan that concerns only the `named` episodes. If those are
    /// a small part of a large pattern, reads no others, and lets the plan edit blocks in place.
    pub fn entries_with(
        &self,
        pattern: &PatternId,
        named: &BTreeSet<EpisodeId>,
    ) -> Result<Entries> {
        let Some(mut excerpt) = self.stored_excerpt(&self.key(pattern), named)? else {
            return Ok(Entries::default());
        };
        if let Some(omitted) = excerpt.omitted {
            omitted.stand_in(&mut excerpt.entries, named);
        }
        Ok(excerpt.entries)
    }

    /// Returns the [founders](Entries::founders) of a pattern. Reads all episodes of a large one
    /// only if those that were `known` to be founders no longer suffice.
    pub fn founders(
        &self,
        pattern: &PatternId,
        known: &BTreeSet<EpisodeId>,
    ) -> Result<Option<BTreeSet<EpisodeId>>> {
        let Some(excerpt) = self.stored_excerpt(&self.key(pattern), known)? else {
            return Ok(Some(BTreeSet::new()));
        };
        match excerpt.entries.founders() {
            None if excerpt.omitted.is_some() => Ok(self.entries(pattern)?.founders()),
            founders => Ok(founders),
        }
    }

    pub(super) fn entries_at(&self, key: &Key) -> Result<Entries> {
        let stored = self.stored(key)?;
        Ok(stored.map_or_default(|stored| stored.entries))
    }

    /// The Merkle tree. Reads and hashes the patterns whose digests are stale.
    pub(super) fn tree(&self) -> io::Result<Ref<'_, Tree>> {
        self.digests.tree(&self.storage)
    }

    /// The root of the Merkle tree. Replicas with equal roots have equal patterns. Reads each large
    /// pattern that has changed since it was last hashed.
    pub fn root(&self) -> Result<Digest> {
        Ok(self.tree()?.root())
    }

    /// Like [`Replica::root`], but returns `None` instead of reading any pattern.
    pub fn known_root(&self) -> Option<Digest> {
        self.digests.known_root()
    }

    /// The digest of one pattern, which is computed if it is stale.
    pub fn digest(&self, key: &Key) -> Result<Option<Digest>> {
        Ok(self.digests.get(key, &self.storage)?)
    }

    /// The patterns that [`Replica::root`] would have to read.
    pub fn stale_keys(&self) -> Vec<Key> {
        self.digests.stale_keys()
    }

    /// Whether pulls leave out the root, because a large pattern has changed.
    pub fn is_root_suspended(&self) -> bool {
        self.digests.is_root_suspended()
    }

    /// Makes pulls carry the root until a large pattern changes again, and in any case until each
    /// connection has had a few chances to compare it.
    pub fn resume_root(&mut self) {
        self.digests.resume_root();
    }

    /// The number of patterns, including lost ones.
    pub fn len(&self) -> usize {
        self.digests.len()
    }

    /// Whether the replica has no patterns.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The version vector of all applied events.
    pub fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Patterns that could not be read in full, and that no peer has restored yet.
    pub fn lost(&self) -> &BTreeMap<Key, Lost> {
        &self.lost
    }

    /// Forked actors: those used by two processes, for example after one was resumed from a memory
    /// snapshot. Their events have been given unique dots, so none is lost.
    pub fn forks(&self) -> &BTreeSet<Actor> {
        &self.forks
    }

    /// The digest of every pattern by Merkle tree key, including lost patterns.
    pub fn digests(&self) -> io::Result<BTreeMap<Key, Digest>> {
        Ok(self.tree()?.below(&Prefix::default()).into_iter().collect())
    }

    /// The Merkle tree key of every pattern, including lost patterns.
    pub fn keys(&self) -> impl Iterator<Item = Key> + use<S> {
        self.digests.keys()
    }

    /// Whether the storage failed during a change. If so, the replica must be reopened.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether a pattern with this key may exist. Always true on the fast open path, which has no
    /// Merkle tree.
    pub fn has(&self, key: &Key) -> bool {
        self.is_fast_path || self.digests.contains(key)
    }

    /// The log and the index of this replica. The index may lag behind the replica if
    /// [`Replica::has_failed`] is true.
    pub fn storage(&self) -> &S {
        &self.storage
    }

    /// The key of a pattern in the index and the Merkle tree.
    pub fn key(&self, pattern: &PatternId) -> Key {
        key(&self.space, pattern)
    }

    /// Binds a connection to this replica on first use, and fails if it is bound to a dropped one.
    /// Continuing a catch-up with the new replica would adopt versions without their patterns.
    pub(super) fn check_generation(&self, bound: &mut Option<u32>) -> Result<()> {
        let generation = self.storage.generation();
        if *bound.get_or_insert(generation) == generation {
            Ok(())
        } else {
            Err(Error::Replaced)
        }
    }

    /// The newest applied event of an actor. Its counter is 0 if there is none.
    pub(super) fn newest(&self, actor: Actor) -> Dot {
        Dot {
            actor,
            counter: self.versions.get(&actor),
        }
    }

    /// The version vector row whose newest event is `last`.
    pub(super) fn row(&self, last: &Dot) -> Result<VersionRow> {
        Ok(VersionRow {
            actor: last.actor,
            events: last.counter,
            hash: self.storage.hash(last)?,
        })
    }

    /// The rows of the version vector, sorted by actor. A forked actor has a row with zero events.
    pub(super) fn rows(&self) -> Result<Vec<VersionRow>> {
        self.rows_of(self.versions.dots.keys().merge(&self.forks).dedup())
    }

    /// The rows that have changed since a log position. Returns `None` if any row may have changed,
    /// or if the position has been compacted away or is too far back.
    pub(super) fn rows_changed_since(&self, position: Position) -> Result<Option<Vec<VersionRow>>> {
        let rows = (self.versions.dots.len() + self.forks.len()) as u64;
        let scan_max = SCAN_BYTES_BASE + SCAN_BYTES_PER_ROW * rows;
        let earliest = self.storage.log_end().saturating_sub(scan_max);
        if position < earliest.max(self.storage.log_start()) {
            return Ok(None);
        }

        let actors = self.actors_since(position)?;
        actors.map(|actors| self.rows_of(actors.iter())).transpose()
    }

    fn rows_of<'a>(&self, actors: impl Iterator<Item = &'a Actor>) -> Result<Vec<VersionRow>> {
        actors.map(|actor| self.row(&self.newest(*actor))).collect()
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
    pub(super) fn read_record(&self, at: Position) -> Result<(Option<Arc<Record>>, Position)> {
        match unless_damaged(self.storage.read(at))? {
            Some((record, next)) => Ok((Some(record), next)),
            None => Ok((None, self.storage.after_damage(at)?)),
        }
    }

    /// Iterates over the records in `position..until`, yielding `None` for a damaged record.
    pub(super) fn records(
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
    pub(super) fn hashes(&self, actor: Actor, after: u64, last: u64) -> Result<EventHashes> {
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
    pub(super) fn record(&mut self, record: Record) -> Result<Position> {
        self.record_shared(&Arc::new(record))
    }

    /// Like [`Replica::record`], but gives the event back without copying it.
    pub(super) fn record_event(&mut self, event: Event, hash: Hash4) -> Result<Event> {
        let record = Arc::new(Record::Event { event, hash });
        self.record_shared(&record)?;
        match Arc::unwrap_or_clone(record) {
            Record::Event { event, .. } => Ok(event),
            _ => unreachable!("the record was created from an event"),
        }
    }

    fn record_shared(&mut self, record: &Arc<Record>) -> Result<Position> {
        if self.has_failed {
            let message = "an earlier change failed; reopen the replica";
            return Err(io::Error::other(message).into());
        }

        let result = self.storage.append(record).map_err(Error::from);
        let result = result.and_then(|position| {
            let next = self.storage.log_end();
            self.apply_record(record, position..next).map(|()| position)
        });
        self.has_failed |= result.is_err();
        result
    }

    /// Applies a batch to the index. The in-memory state has already changed, so an error marks the
    /// replica as failed.
    pub(super) fn change_index(&mut self, rows: Batch) -> Result<()> {
        self.vector_digest.set(None);
        let result = self.storage.apply(rows);
        self.has_failed |= result.is_err();
        Ok(result?)
    }

    /// Updates a pattern's digest in the Merkle tree and adds its index change to `rows`.
    pub(super) fn set_pattern(&mut self, key: Key, stored: Option<Stored>, rows: &mut Batch) {
        self.digests.set(key, stored.as_ref().map(Stored::leaf));
        rows.push(IndexChange::Pattern(key, stored));
    }
}

/// Whether `superset` contains every event in `subset`.
pub(super) fn includes(superset: &Versions, subset: &Versions) -> bool {
    subset
        .iter()
        .all(|dot| superset.get(dot.actor) >= dot.counter)
}
