//! In-memory [`Storage`], used for dumps, migration of old stores and tests.
//!
//! Log positions count records rather than bytes. Patterns can also be read on demand from an
//! [`Archive`], so that a large dump does not have to fit in memory.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use crdts::{CmRDT, CvRDT};

use super::error::Result;
use super::state::Replica;
use super::storage::{
    EventHashes, IndexChange, Leaf, Loaded, Place, Position, Record, State, Storage, Stored,
};
use crate::model::{Actor, Content, Digest, Dot, Hash4, Key, ReplicaId, Versions};

/// A log and an index in memory.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    log: VecDeque<Arc<Record>>,
    pub(super) log_start: Position,
    /// The events whose records have been compacted away.
    #[cfg(feature = "internals")]
    pub(super) dropped: Versions,
    /// A peer that has these versions finds all later events in the log.
    complete_from: Versions,
    pub(super) index: Index,
    /// Backing file for the patterns of a dump, which keeps them out of memory.
    archive: Option<Arc<dyn Archive>>,
    /// The archive position and digest of each unchanged pattern. An archived pattern changes only
    /// when a fork renames its events.
    archived: BTreeMap<Key, (Position, Digest)>,
}

/// Random access to patterns in a file. Embeddings and texts are addressed separately.
pub trait Archive: Debug + Send + Sync {
    /// Reads the pattern at a position that was passed to [`Memory::of`]. The caller fills in
    /// [`Stored::digest`].
    fn pattern(&self, at: Position) -> io::Result<Stored>;
    /// Reads the embedding, text or metadata at `at`, which is the [`Place::record`] of one of an
    /// archived pattern's contents.
    fn content(&self, at: Position) -> io::Result<Content>;
}

/// The in-memory index, derived from the log.
#[derive(Clone, Debug, Default)]
pub struct Index {
    pub(super) patterns: BTreeMap<Key, Stored>,
    pub(super) hashes: BTreeMap<Dot, Hash4>,
    /// The remaining index state. Its `digests` field is unused.
    pub(super) rest: Loaded,
}

impl Index {
    /// Applies one batch.
    pub fn apply(&mut self, rows: Vec<IndexChange>) {
        let rest = &mut self.rest;
        for row in rows {
            match row {
                IndexChange::Pattern(key, stored) | IndexChange::SmallPattern(key, stored) => {
                    set(&mut self.patterns, key, stored);
                }
                IndexChange::Event(dot, hash, _) => {
                    self.hashes.insert(dot.clone(), hash);
                    rest.versions.apply(dot.into());
                }
                IndexChange::Hashes(EventHashes {
                    actor,
                    after,
                    hashes,
                }) => {
                    let dots = (after + 1..).map(|counter| Dot { actor, counter });
                    self.hashes.extend(dots.zip(hashes));
                }
                IndexChange::Versions(versions) => rest.versions.merge(versions),
                IndexChange::Lost(key, lost) => set(&mut rest.lost, key, lost),
                IndexChange::Merge(merge) => rest.merge = merge,
                IndexChange::Fetched(key, fetched) => set(&mut rest.fetched, key, Some(fetched)),
                IndexChange::ForgetFetched(keys) => {
                    for key in &keys {
                        rest.fetched.remove(key);
                    }
                }
                IndexChange::Fork(actor, _) => {
                    rest.forks.insert(actor);
                    rest.versions.dots.remove(&actor);
                }
                IndexChange::Foreign(actor, own) => {
                    rest.foreign.insert(actor, own);
                }
                IndexChange::Position(position) => rest.position = position,
            }
        }
    }
}

fn set<V>(map: &mut BTreeMap<Key, V>, key: Key, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl Memory {
    /// Creates a storage backed by an archive, for a replica that only serves pulls.
    pub fn of(archive: Arc<dyn Archive>, archived: BTreeMap<Key, (Position, Digest)>) -> Self {
        Self {
            archive: Some(archive),
            // Ascending inserts leave the nodes of a B-tree half empty, and `collect` fills them.
            archived: archived.into_iter().collect(),
            ..Self::default()
        }
    }

    fn record(&self, at: Position) -> io::Result<&Arc<Record>> {
        let at = at
            .checked_sub(self.log_start)
            .and_then(|at| usize::try_from(at).ok());
        at.and_then(|at| self.log.get(at)).ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                "the log has no record at this position",
            )
        })
    }
}

impl Storage for Memory {
    fn append(&mut self, record: &Arc<Record>) -> io::Result<Position> {
        if let Record::CatchUp(catch_up) = &**record {
            self.complete_from.merge(catch_up.versions.clone());
        }
        self.log.push_back(record.clone());
        Ok(self.log_end() - 1)
    }

    fn log_start(&self) -> Position {
        self.log_start
    }

    fn log_end(&self) -> Position {
        self.log_start + self.log.len() as u64
    }

    fn read(&self, at: Position) -> io::Result<(Arc<Record>, Position)> {
        Ok((self.record(at)?.clone(), at + 1))
    }

    fn first_missing(&self, versions: &Versions) -> Position {
        let is_missing = |record: &Arc<Record>| {
            matches!(&**record, Record::Event { event, .. }
                if event.dot.counter > versions.get(&event.dot.actor))
        };
        let first = self.log.iter().position(is_missing);
        first.map_or(self.log_end(), |first| self.log_start + first as u64)
    }

    fn is_complete_for(&self, has: &dyn Fn(&Actor, u64) -> bool) -> bool {
        self.complete_from
            .iter()
            .all(|dot| has(dot.actor, dot.counter))
    }

    fn hash(&self, dot: &Dot) -> io::Result<Hash4> {
        Ok(self.index.hashes.get(dot).copied().unwrap_or_default())
    }

    fn content(&self, place: Place) -> io::Result<Option<Content>> {
        // An archive-backed replica writes no embeddings or texts of its own.
        if let Some(archive) = &self.archive {
            return archive.content(place.record).map(Some);
        }
        if place.record < self.log_start {
            return Ok(None);
        }
        Ok(self
            .record(place.record)?
            .contents()
            .get(place.number as usize)
            .cloned())
    }

    #[cfg(feature = "internals")]
    fn truncate(&mut self, until: Position) -> io::Result<()> {
        while self.log_start < until.min(self.log_end()) {
            let record = self.log.pop_front();
            match record.as_deref() {
                Some(Record::Event { event, .. }) => {
                    self.dropped.apply(event.dot.clone().into());
                    self.complete_from.apply(event.dot.clone().into());
                }
                Some(Record::CatchUp(catch_up)) => {
                    self.dropped.merge(catch_up.versions.clone());
                }
                Some(Record::Fork(events)) => events.rename_in(&mut self.dropped),
                _ => {}
            }
            self.log_start += 1;
        }
        Ok(())
    }

    fn load(&self) -> io::Result<Loaded> {
        let digests = self
            .index
            .patterns
            .iter()
            .map(|(key, stored)| (*key, stored.leaf()));
        let archived = self
            .archived
            .iter()
            .map(|(key, (_, digest))| (*key, Leaf::without_size(*digest)));
        Ok(Loaded {
            digests: digests.chain(archived).collect(),
            ..self.index.rest.clone()
        })
    }

    fn pattern(&self, key: &Key) -> io::Result<Option<Stored>> {
        match self.archive.as_ref().zip(self.archived.get(key)) {
            Some((archive, &(at, digest))) => Ok(Some(Stored {
                digest,
                ..archive.pattern(at)?
            })),
            None => Ok(self.index.patterns.get(key).cloned()),
        }
    }

    fn apply(&mut self, rows: Vec<IndexChange>) -> io::Result<()> {
        for row in &rows {
            match row {
                IndexChange::Versions(versions) => self.complete_from.merge(versions.clone()),
                IndexChange::Pattern(key, _) | IndexChange::SmallPattern(key, _) => {
                    self.archived.remove(key);
                }
                _ => {}
            }
        }
        self.index.apply(rows);
        Ok(())
    }

    fn sync_index(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Replica<Memory> {
    /// A replica with these patterns, for example from a backup: see [`Replica::bulk_load`].
    pub fn from_states(
        space: &str,
        versions: Versions,
        states: Vec<State>,
        hashes: impl IntoIterator<Item = (Dot, Hash4)>,
    ) -> Result<Self> {
        // It never writes, so it needs neither an id nor random numbers.
        let mut replica = Self::open(space, ReplicaId(0), Memory::default(), Box::new(|| 0))?;
        replica.bulk_load(states)?;
        replica.finish_bulk_load(versions, hashes)?;
        Ok(replica)
    }
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Bulk-loads patterns into a new replica. Until [`Replica::finish_bulk_load`] is called, the
    /// replica must not be exposed to peers or reopened.
    pub fn bulk_load(&mut self, states: Vec<State>) -> Result<()> {
        for state in states {
            let key = self.key(&state.pattern);
            self.record(Record::Snapshot {
                key,
                state: Some(state),
                lost: None,
            })?;
        }
        Ok(())
    }

    /// Completes a bulk load. `versions` covers the events in the loaded patterns, and `hashes`
    /// lists the event hashes that are known.
    pub fn finish_bulk_load(
        &mut self,
        versions: Versions,
        hashes: impl IntoIterator<Item = (Dot, Hash4)>,
    ) -> Result<()> {
        let hashes = EventHashes::lists(hashes)
            .into_iter()
            .map(IndexChange::Hashes);
        self.change_index(
            hashes
                .chain([IndexChange::Versions(versions.clone())])
                .collect(),
        )?;
        self.versions = versions;
        Ok(())
    }
}
