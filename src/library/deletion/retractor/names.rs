//! The ids of the episodes that were deleted last.
//!
//! Sentinels have only salted digests, so finding a new deletion in a space takes a hash of every
//! episode there. If the ids behind all new digests are known, a reader looks those up instead.
//! They come from the caller of a deletion, and on a peer from the events that retract them.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Mutex;

use consilience_crdt::model::{Digest, EpisodeId};

use crate::tombstone::Erased;
use crate::writer::lock;

/// The names that are kept for later readers, in all spaces together. They take about 2 MB.
const NAMES_MAX: usize = 16_384;

/// The digests of all spaces share one map, because each sentinel has its own salt.
#[derive(Default)]
pub struct Names(Mutex<Known>);

#[derive(Default)]
struct Known {
    by_digest: HashMap<Digest, EpisodeId>,
    /// The keys of `by_digest`, oldest first.
    order: VecDeque<Digest>,
}

impl Names {
    /// Remembers those `candidates` that are deleted in `new`. Call [`Names::trim`] afterwards.
    pub fn learn(&self, new: &Erased, candidates: &BTreeSet<EpisodeId>) {
        let mut found = Vec::new();
        for name in candidates {
            let digests = new.digests_of_deleted(name.as_str());
            found.extend(digests.map(|digest| (digest, name)));
        }

        let mut known = lock(&self.0);
        for (digest, name) in found {
            if known.by_digest.insert(digest, name.clone()).is_none() {
                known.order.push_back(digest);
            }
        }
    }

    /// Returns the ids of the episodes that are deleted in `new`, or `None` if even one is unknown.
    pub fn of(&self, new: &Erased) -> Option<BTreeSet<EpisodeId>> {
        let known = lock(&self.0);
        let name = |digest| known.by_digest.get(digest).cloned();
        new.deleted_digests().map(name).collect()
    }

    /// Forgets the oldest names beyond [`NAMES_MAX`].
    pub fn trim(&self) {
        let Known { by_digest, order } = &mut *lock(&self.0);
        for digest in order.drain(..order.len().saturating_sub(NAMES_MAX)) {
            by_digest.remove(&digest);
        }
        by_digest.shrink_to(2 * NAMES_MAX);
        order.shrink_to(2 * NAMES_MAX);
    }
}
