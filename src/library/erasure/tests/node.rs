//! A store in memory, with a clock that the test sets.

use std::collections::BTreeMap;

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{Change, Dot, Key, PatternId, ReplicaId, SpaceName};
use consilience_crdt::replica::{AnyReplica, Error, Memory, Replica, Result};

use crate::erasure::request::{DAY_SECS, Erasure, ErasureIo};
use crate::erasure::review::{Cleanup, Review};
use crate::erasure::stored::{add, cite};

/// The first second of a day.
pub const START: u64 = 1_000 * DAY_SECS;

pub fn name(space: &str) -> SpaceName {
    SpaceName::new(space).unwrap()
}

pub fn id(pattern: &str) -> PatternId {
    PatternId::new(pattern).unwrap()
}

pub struct Node {
    pub now: u64,
    pub reads: usize,
    number: u64,
    replicas: BTreeMap<SpaceName, Replica<Memory>>,
}

impl Node {
    pub fn new(number: u64) -> Self {
        Self {
            now: START,
            reads: 0,
            number,
            replicas: BTreeMap::new(),
        }
    }

    pub fn replica(&mut self, space: &str) -> &mut Replica<Memory> {
        let mut random = fastrand::Rng::with_seed(self.number);
        self.replicas.entry(name(space)).or_insert_with(|| {
            let random = Box::new(move || random.u64(..));
            Replica::open(space, ReplicaId(self.number), Memory::default(), random).unwrap()
        })
    }

    pub fn pull(&mut self, space: &str, peer: &mut Self) {
        self.replica(space).pull_from(peer.replica(space)).unwrap();
        self.replica(space).merge_all().unwrap();
    }

    pub fn change(&mut self, space: &str, change: &Change) -> Dot {
        self.replica(space).write(change, 0).unwrap().remove(0).dot
    }

    pub fn cite(&mut self, space: &str, pattern: &str, episode: &str) -> Dot {
        self.change(space, &cite(&id(pattern), [episode.into()]).unwrap())
    }

    pub fn remove(&mut self, space: &str, pattern: &str) -> Dot {
        self.change(space, &Change::Remove(id(pattern)))
    }

    /// Stores a request for a pattern, which is due once the node has applied `event`.
    pub fn request(&mut self, space: &str, pattern: &str, event: Dot) -> Erasure {
        self.request_keys(space, vec![key(space, &id(pattern))], event)
    }

    pub fn request_keys(&mut self, space: &str, keys: Vec<Key>, event: Dot) -> Erasure {
        let mut request = Erasure::numbered(self.now, self.now, keys).unwrap();
        request.events = vec![(Erasure::space_digest(&name(space)), event)];
        add(self, std::slice::from_ref(&request)).unwrap();
        request
    }

    pub fn review(&mut self) -> Review {
        Review::of_stored(self).unwrap()
    }

    /// Carries out the requests that are due, and returns what they have asked for.
    pub fn clean_up(&mut self) -> Option<Cleanup> {
        let mut requested = None;
        let record = |_: &mut Self, cleanup| {
            requested = Some(cleanup);
            Ok(())
        };
        self.review().carry_out(self, record).unwrap();
        requested
    }
}

impl ErasureIo for Node {
    type Error = Error;

    const NOTICES_MAX: usize = 1;

    fn now(&self) -> u64 {
        self.now
    }

    fn spaces(&self) -> Vec<SpaceName> {
        self.replicas.keys().cloned().collect()
    }

    fn read<T: Send + 'static>(
        &mut self,
        space: &SpaceName,
        read: impl Fn(&AnyReplica) -> Result<T> + Send + 'static,
    ) -> Result<Option<T>> {
        self.reads += 1;
        self.replicas
            .get(space)
            .map(|replica| read(replica))
            .transpose()
    }

    fn write(&mut self, space: &SpaceName, changes: Vec<Change>) -> Result<()> {
        for change in &changes {
            self.replica(space.as_str()).write(change, 0)?;
        }
        Ok(())
    }

    fn dropped_replicas(&mut self) -> Result<Vec<(SpaceName, u32)>> {
        Ok(Vec::new())
    }

    fn find_in_dropped_spaces(&mut self, _: &[Erasure]) -> Result<Vec<Key>> {
        Ok(Vec::new())
    }
}
