//! What a removal or retraction records about similar patterns, in a space whose reports are
//! matched by meaning: the survivors, and the rounds that it starts in other tombstones.

use std::sync::Arc;

use super::coverage::Related;
use super::index::TombstoneIndex;
use super::marker::Marker;
use super::threshold::Threshold;
use super::updates::{markers, start_round};
use crate::model::{Change, Pattern};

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

    /// Returns the updates that record the survivors of `change`, a removal or a retraction.
    ///
    /// `similar` holds all similar patterns that remain, and `related` the patterns of each
    /// tombstone that covers one of them. `nonce` is a random number.
    pub fn record_survivors(
        &self,
        change: &Change,
        mut similar: Vec<Arc<Pattern>>,
        related: &Related,
        nonce: u64,
    ) -> Vec<Change> {
        // The user cannot have chosen to keep a pattern that is hidden.
        let suspects = self.suspects(related);
        similar.retain(|pattern| {
            let suspect = suspects.get(&pattern.id);
            suspect.is_none_or(|suspect| !suspect.verdict.hides())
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
        updates.push(Change::Cite(id.clone(), markers(kind, ids)));
        updates
    }
}
