//! Reads how the replicas of a store stand to the erasure requests that concern them. `review.rs`
//! computes its stamps from that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{Digest, Key, SpaceName};
use consilience_crdt::replica::{self, ALL_PATTERNS, AnyReplica};
use serde::Serialize;

use super::request::{Erasure, ErasureIo};

/// The contribution of one replica to the stamp of a request.
#[derive(PartialEq, Serialize)]
pub struct Standing {
    generation: u32,
    forks: usize,
    /// The number of applied events that have, or had before a fork, a dot of the request.
    events: usize,
    is_damaged: bool,
    /// The damaged patterns, if the request is for all. Omitting an empty list keeps the stored
    /// stamps valid.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lost: Vec<Key>,
}

/// The standings of one replica, by the position of each request. `None` for a request of which the
/// replica is missing a removal.
pub type Standings = BTreeMap<usize, Option<Standing>>;

/// A list of requests, indexed by the spaces that they concern.
#[derive(Default)]
pub struct Requests {
    all: Vec<Erasure>,
    by_space: BTreeMap<Digest, BTreeSet<usize>>,
    /// The requests without events, which concern every space.
    without_events: BTreeSet<usize>,
}

impl Requests {
    pub fn new(all: Vec<Erasure>) -> Self {
        let mut requests = Self::default();
        for (position, erasure) in all.iter().enumerate() {
            if erasure.events.is_empty() {
                requests.without_events.insert(position);
            }
            for (space, _) in &erasure.events {
                let positions = requests.by_space.entry(*space).or_default();
                positions.insert(position);
            }
        }
        Self { all, ..requests }
    }

    /// The positions of the requests that concern the space with this digest.
    fn concerning(&self, space: Digest) -> impl Iterator<Item = usize> {
        let named = self.by_space.get(&space).into_iter().flatten();
        named.chain(&self.without_events).copied()
    }

    /// Whether `space` is replicated, and any request concerns it.
    pub fn concern(&self, space: &SpaceName) -> bool {
        let is_replicated = !space.is_local() || space.is_of_removed();
        is_replicated && !self.all.is_empty() && {
            let mut positions = self.concerning(Erasure::space_digest(space));
            positions.next().is_some()
        }
    }

    /// Reads the standings of those of `spaces` that the store has.
    pub fn read_standings<I: ErasureIo>(
        self: &Arc<Self>,
        io: &mut I,
        spaces: Vec<SpaceName>,
    ) -> Result<BTreeMap<SpaceName, Standings>, I::Error> {
        if spaces.is_empty() {
            return Ok(BTreeMap::new());
        }

        let requests = self.clone();
        let read = move |space: &SpaceName, replica: &AnyReplica| {
            let name = Erasure::space_digest(space);
            let mut standings = Standings::new();
            for position in requests.concerning(name) {
                standings.insert(position, standing(replica, name, &requests.all[position])?);
            }
            Ok((space.clone(), standings))
        };
        Ok(io.read_each(spaces, read)?.into_iter().collect())
    }
}

/// Returns `None` if `replica`, of the space with the digest `name`, is missing a removal.
fn standing(
    replica: &AnyReplica,
    name: Digest,
    erasure: &Erasure,
) -> replica::Result<Option<Standing>> {
    // Without events, only the absence of the patterns shows that they were removed.
    let has_patterns = || replica.is_merging() || erasure.keys.iter().any(|key| replica.has(key));
    if erasure.events.is_empty() && has_patterns() {
        return Ok(None);
    }

    let mut events = 0;
    for (_, dot) in erasure.events.iter().filter(|(space, _)| *space == name) {
        match replica.count_events_with(dot)? {
            0 => return Ok(None),
            count => events += count,
        }
    }

    let mut lost = Vec::new();
    if erasure.keys.contains(&ALL_PATTERNS) {
        lost.extend(replica.lost().keys());
    }
    Ok(Some(Standing {
        generation: replica.storage().generation(),
        forks: replica.forks().len(),
        events,
        is_damaged: erasure.keys.iter().any(|key| replica.may_have_lost(key)),
        lost,
    }))
}
