//! [`Unmatched`]: the episodes that users have taken from patterns with a destroyed embedding.
//!
//! The tombstone of such a pattern cannot tell which reports have its meaning, so an engine could
//! bring the episodes back under another id. They are therefore treated like erased episodes, for
//! as long as the removal or retraction lasts. Readers only hide them, because the pattern that
//! cites them may be about another topic.

use std::collections::BTreeSet;

use super::content::cite;
use super::index::TombstoneIndex;
use super::marker::{Marker, id_digest, salted, to_episodes};
use super::record::Tombstone;
use super::survivors::SIZE_MAX_FOR_CITATIONS;
use super::updates::{citations, markers};
use crate::model::{Change, Digest, EpisodeId, Pattern, PatternId};

/// The episodes that engines may not add to any pattern, because the meaning of the pattern that
/// has lost them is unknown.
#[derive(Default, PartialEq)]
pub(super) struct Unmatched {
    episodes: BTreeSet<Digest>,
    /// The other patterns that already cited them: see [`Marker::Citation`].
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
    fn unmatched_in_force(&self) -> BTreeSet<Digest> {
        let mut taken = &self.retracted & &self.unmatched;
        if self.is_active() && !self.unmatched.is_empty() {
            let removed = self.removed.iter().map(id_digest);
            taken.extend(removed.filter(|episode| self.unmatched.contains(episode)));
        }
        taken
    }
}

impl TombstoneIndex {
    /// Returns the update that deletes the markers of undone changes to the pattern `id`, which the
    /// next change would otherwise put back in force.
    pub fn clear_unmatched(&self, id: &PatternId) -> Option<Change> {
        let record = &self.all()[self.position(id)?].record;
        let undone = &record.unmatched - &record.unmatched_in_force();
        if undone.is_empty() {
            return None;
        }
        let markers = to_episodes(undone.into_iter().map(Marker::Unmatched));
        Some(Change::Retract(id.clone(), markers.collect()))
    }

    /// Returns the updates for taking `episodes` from the pattern `id`, which has lost its
    /// embedding. `citing` holds the other patterns that cite any of them.
    ///
    /// The updates take effect with the removal or retraction. There are none if they do not fit.
    pub fn record_unmatched(
        &self,
        id: &PatternId,
        episodes: &BTreeSet<EpisodeId>,
        citing: &[Pattern],
    ) -> Vec<Change> {
        let recorded: Vec<_> = citing
            .iter()
            .flat_map(|other| {
                // The user cannot have chosen to keep an episode that is hidden.
                let shared = other.episodes.intersection(episodes);
                let visible = shared.filter(|episode| !self.erased().is_readded(other, episode));
                citations(&other.id, visible)
            })
            .chain(markers(Marker::Unmatched, episodes))
            .take(SIZE_MAX_FOR_CITATIONS)
            .collect();
        let size = self.position(id).map_or(0, |index| self.all()[index].size);
        if size + recorded.len() < SIZE_MAX_FOR_CITATIONS {
            cite(id, recorded)
        } else {
            Vec::new()
        }
    }
}
