//! Remembers to which pattern each embedding of the last report was assigned.
//!
//! An engine repeats nearly all of its last report, and most of the cost of an observation lies in
//! validating and matching its embedding. A match holds until its pattern is hidden or gets another
//! meaning, or until the threshold or the removals change.

use std::collections::{BTreeMap, HashMap};

use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::model::{Digest, PatternId};
use twox_hash::XxHash3_128;

use crate::store::Observation;
use crate::tombstone::TombstoneIndex;

#[derive(Default)]
pub struct Matches {
    targets: HashMap<Digest, PatternId>,
    /// The digest of the meaning of each target.
    meanings: BTreeMap<PatternId, Digest>,
    /// The digest of the threshold and the active tombstones.
    removals: Digest,
}

impl Matches {
    /// Identifies the embedding of an observation, if it has one.
    pub fn key(observation: &Observation) -> Option<Digest> {
        let embedding = digest_of(observation.embedding.as_ref()?);
        Some(digest(&encode(&(
            &observation.pattern,
            observation.is_int8,
            embedding,
        ))))
    }

    /// Returns the matches that still hold, and starts over. `meaning` reads a visible pattern.
    pub fn take_valid<'a>(
        &mut self,
        tombstones: &TombstoneIndex,
        meaning: impl Fn(&PatternId) -> Option<&'a [f32]>,
    ) -> HashMap<Digest, PatternId> {
        let active = tombstones
            .all()
            .iter()
            .filter(|entry| entry.record.is_active());
        let active: Vec<_> = active
            .map(|entry| (&entry.pattern.id, entry.record.removed_at))
            .collect();
        let removals = digest(&encode(&(tombstones.threshold().cosine(), active)));
        if std::mem::replace(&mut self.removals, removals) != removals {
            self.meanings.clear();
        }

        self.meanings
            .retain(|id, known| meaning(id).map(digest_of) == Some(*known));
        let mut targets = std::mem::take(&mut self.targets);
        targets.retain(|_, id| self.meanings.contains_key(id));
        targets
    }

    /// Records a match to which no tombstone applies.
    pub fn insert(&mut self, key: Digest, target: &PatternId, meaning: &[f32]) {
        self.meanings
            .entry(target.clone())
            .or_insert_with(|| digest_of(meaning));
        self.targets.insert(key, target.clone());
    }
}

/// The result never leaves this process, so the hash need not be cryptographic.
pub fn digest_of(embedding: &[f32]) -> Digest {
    Digest(XxHash3_128::oneshot(bytemuck::cast_slice(embedding)).to_le_bytes())
}
