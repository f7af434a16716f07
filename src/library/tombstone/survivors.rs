//! What a removal or retraction records about similar patterns, in a space whose reports are
//! matched by meaning: the survivors, and the rounds that it starts in other tombstones.
//!
//! A survivor can be continued after the removal, and the continuation can reach another node
//! sooner than a tombstone update. The removal therefore records the series of each survivor, which
//! stands for the continuations that do not exist yet.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::{Change, EPISODES_MAX, EpisodeId, Part, Pattern, PatternId};

use super::content::cite;
use super::coverage::Related;
use super::index::TombstoneIndex;
use super::marker::{Marker, to_episodes};
use super::threshold::Threshold;
use super::updates::{citations, markers, start_round};

/// Citations are recorded only up to this size of a tombstone, which leaves its capacity to the
/// retractions themselves.
const SIZE_MAX_FOR_CITATIONS: usize = EPISODES_MAX / 4;

impl TombstoneIndex {
    /// Returns the active tombstones that cover a stored pattern.
    pub fn covering(&self, pattern: &Pattern) -> Vec<usize> {
        let is_covering = |index: &usize| {
            let tombstone = &self.all()[*index];
            tombstone.record.is_active() && tombstone.covers(pattern)
        };
        let related = self.related(pattern).into_iter();
        related.filter(is_covering).collect()
    }

    /// Returns the updates that start a new round in the other tombstones that cover `removed`.
    pub fn start_rounds(&self, removed: &Pattern) -> Vec<Change> {
        let mut updates = Vec::new();
        for index in self.covering(removed) {
            let tombstone = &self.all()[index];
            if tombstone.pattern.id != removed.id {
                let round = tombstone.record.round.saturating_add(1);
                updates.extend(start_round(&tombstone.pattern, round, &removed.id));
            }
        }
        updates
    }

    /// Returns the updates that record the survivors of `change`, a removal of `changed` or a
    /// retraction from it.
    ///
    /// `similar` holds all similar patterns that remain, and `related` the patterns of each
    /// tombstone that covers one of them. `nonce` is a random number.
    pub fn record_survivors(
        &self,
        change: &Change,
        changed: &Pattern,
        mut similar: Vec<Arc<Pattern>>,
        related: &Related,
        nonce: u64,
    ) -> Vec<Change> {
        // The user cannot have chosen to keep a pattern that is hidden.
        let covered_patterns = self.covered_patterns(related);
        similar.retain(|pattern| {
            let covered = covered_patterns.get(&pattern.id);
            covered.is_none_or(|covered| !covered.verdict.hides())
        });
        let kind = if let Change::Retract(_, episodes) = change {
            similar.retain(|pattern| !pattern.episodes.is_disjoint(episodes));
            Marker::CitingSurvivor
        } else {
            Marker::Survivor
        };

        // The survivors are only complete down to this threshold: see `Tombstone::threshold`.
        let id = change.pattern();
        let tombstone = self.position(id).map(|index| &self.all()[index]);
        let required = tombstone.map_or(self.threshold(), |tombstone| tombstone.threshold);
        let tombstone = tombstone.map(|tombstone| &*tombstone.pattern);
        let mut updates = Vec::new();
        if Threshold::read(tombstone) != required {
            updates = required.write(id, tombstone, nonce);
        }

        // The pattern's own id tells "no survivors" from "not recorded".
        let ids = similar.iter().map(|pattern| &pattern.id).chain([id]);
        let mut survivors = markers(kind, ids);
        if let Change::Retract(_, episodes) = change {
            let size = tombstone.map_or(0, |old| old.episodes.len());
            let retracted = &changed.episodes & episodes;
            let citing = similar.iter().map(Arc::as_ref).chain([changed]);
            let recorded: Vec<_> = citing
                .flat_map(|each| citations(&each.id, each.episodes.intersection(&retracted)))
                .take(SIZE_MAX_FOR_CITATIONS)
                .collect();
            if size + recorded.len() < SIZE_MAX_FOR_CITATIONS {
                survivors.extend(recorded);
            }
        } else {
            // A series has the digest of its first pattern, which may be gone.
            let series = similar.iter().map(|pattern| Part::of(&pattern.id).series);
            survivors.extend(to_episodes(series.map(Marker::Survivor)));
        }
        updates.push(Change::CiteMissing(id.clone(), survivors));
        updates
    }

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
                let is_readded = self.erased().readded_to(other);
                let visible = shared.filter(move |episode| !is_readded(episode.as_str()));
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
