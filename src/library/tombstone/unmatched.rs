//! [`Unmatched`]: the episodes that users have taken from patterns with a destroyed embedding.
//!
//! The tombstone of such a pattern cannot tell which reports have its meaning, so an engine could
//! bring the episodes back under another id. They are therefore treated like erased episodes, for
//! as long as the removal or retraction lasts. Readers only hide them, because the pattern that
//! cites them may be about another topic.

use std::collections::BTreeSet;

use consilience_crdt::model::{Digest, PatternId};

use super::marker::{id_digest, salted};
use super::record::Tombstone;

/// The episodes that engines may not add to any pattern, because the meaning of the pattern that
/// has lost them is unknown.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Unmatched {
    episodes: BTreeSet<Digest>,
    /// The other patterns that already cited them: see `Marker::Citation`.
    citations: BTreeSet<Digest>,
}

impl Unmatched {
    pub fn new<'a>(tombstones: impl Iterator<Item = &'a Tombstone>) -> Self {
        let mut unmatched = Self::default();
        for tombstone in tombstones.filter(|tombstone| !tombstone.unmatched.is_empty()) {
            unmatched.episodes.extend(tombstone.unmatched_in_force());
            unmatched.citations.extend(&tombstone.citations);
        }
        unmatched
    }

    pub fn is_empty(&self) -> bool {
        self.episodes.is_empty()
    }

    pub fn contains(&self, episode: &impl AsRef<str>) -> bool {
        !self.is_empty() && self.episodes.contains(&id_digest(episode))
    }

    /// Whether `episode` is unmatched, and `pattern` did not cite it before.
    pub fn is_new_in(&self, pattern: &PatternId, episode: &impl AsRef<str>) -> bool {
        self.contains(episode) && !self.citations.contains(&salted(pattern, episode))
    }
}

impl Tombstone {
    /// The digests of the unmatched episodes whose removal or retraction has not been undone.
    pub(super) fn unmatched_in_force(&self) -> BTreeSet<Digest> {
        let mut taken = &self.retracted & &self.unmatched;
        if self.is_active() && !self.unmatched.is_empty() {
            let removed = self.removed.iter().map(id_digest);
            taken.extend(removed.filter(|episode| self.unmatched.contains(episode)));
        }
        taken
    }
}
