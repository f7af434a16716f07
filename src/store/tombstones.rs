//! An in-memory index of a space's tombstones, used to decide what to suppress.
//!
//! Tombstones can be looked up by pattern id, by episode and by embedding. Lookups return indices
//! into `TombstoneIndex::all`, which stay valid until the next refresh.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use super::belief_filter::BeliefFilter;
use super::by_meaning::embedding_of;
use super::threshold::threshold_in;
use super::{Cursor, ErrorKind, Result, Snapshot, Space};
use crate::model::{self, Digest, Embedding, EpisodeId, Label, NewDescription, Pattern, PatternId};
use crate::search::groups::Neighbor;
use crate::search::matrix::{cosine_to_dot, quantize, similarity};
use crate::writer::removed::{BY_MEANING, Tombstone, id_digest, real_label, space_of};
use crate::writer::threshold::Threshold;

/// An upper bound on the error that quantizing an embedding to bytes adds to a similarity.
const QUANTIZATION_ERROR: i32 = 1 << 20;

/// The tombstones of one space.
#[derive(Default)]
pub struct TombstoneIndex {
    /// The snapshot from which the index was built, or `None` if there is no tombstone space.
    snapshot: Option<Snapshot>,
    /// Ordered by id.
    all: Vec<TombstoneEntry>,
    by_episode: BTreeMap<EpisodeId, Vec<usize>>,
    by_retracted: BTreeMap<Digest, Vec<usize>>,
    /// Tombstone updates that have not been written yet, such as newly suppressed evidence.
    pub pending_updates: Vec<model::Change>,
    /// The cursors up to which the space and its tombstones have been reconciled, in that order.
    pub reconciled: [Option<Cursor>; 2],
    /// The unconfirmed patterns of other nodes that each tombstone covered when it was reconciled.
    pub unconfirmed: BTreeMap<PatternId, Vec<Arc<Pattern>>>,
}

/// The tombstone of one pattern.
pub struct TombstoneEntry {
    pub pattern: Arc<Pattern>,
    pub record: Tombstone,
    /// The number of episodes and markers, including those in pending updates.
    pub size: usize,
    /// The quantized embedding, or empty if there is none.
    embedding: Vec<i16>,
    /// See [`Tombstone::threshold`]. Never lower than the threshold of the space.
    threshold: Threshold,
}

impl Space {
    /// Returns a snapshot of this space's tombstones, or `None` if it has no tombstone space.
    pub(super) fn tombstone_snapshot(&self) -> Result<Option<Snapshot>> {
        // `Replication::tombstones` would leave the fast open path to compute the root.
        let tombstones = Space {
            name: space_of(&self.name),
            ..self.clone()
        };
        match tombstones.snapshot() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            snapshot => snapshot.map(Some),
        }
    }
}

impl TombstoneIndex {
    /// Reads the tombstones of `space`, of which there may be none.
    pub fn of(space: &Space) -> Result<Self> {
        let mut index = Self::default();
        index.rebuild(space.tombstone_snapshot()?);
        Ok(index)
    }

    /// Rebuilds the index if the tombstone space has changed.
    pub fn refresh(&mut self, tombstone_space: &Space) -> Result<()> {
        self.rebuild(Some(tombstone_space.snapshot()?));
        Ok(())
    }

    /// Rebuilds the index from a snapshot of the tombstone space. Returns `false` if the index was
    /// already built from that snapshot.
    pub fn rebuild(&mut self, snapshot: Option<Snapshot>) -> bool {
        if snapshot.as_ref().map(Arc::as_ptr) == self.snapshot.as_ref().map(Arc::as_ptr) {
            return false;
        }

        self.all.clear();
        self.by_episode.clear();
        self.by_retracted.clear();
        let threshold = threshold_in(snapshot.as_ref());
        let patterns = snapshot.iter().flat_map(|snapshot| snapshot.values());
        for (index, pattern) in patterns.enumerate() {
            let record = Tombstone::read(pattern);
            for episode in record.removed.iter().filter(|_| record.is_active()) {
                self.by_episode
                    .entry(episode.clone())
                    .or_default()
                    .push(index);
            }
            for episode in &record.retracted {
                self.by_retracted.entry(*episode).or_default().push(index);
            }
            let embedding = pattern
                .embedding
                .as_deref()
                .map(quantize)
                .unwrap_or_default();
            self.all.push(TombstoneEntry {
                pattern: pattern.clone(),
                threshold: record.threshold(pattern, threshold),
                record,
                size: pattern.episodes.len(),
                embedding,
            });
        }
        self.snapshot = snapshot;
        true
    }

    /// Returns all tombstones. The other methods return indices into this slice.
    pub fn all(&self) -> &[TombstoneEntry] {
        &self.all
    }

    /// Returns a tombstone, in order to apply a pending update to it.
    pub fn entry_mut(&mut self, index: usize) -> &mut TombstoneEntry {
        &mut self.all[index]
    }

    /// Returns `true` if any node has a feed that matches this space's patterns by meaning.
    pub fn is_by_meaning(&self) -> bool {
        self.snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.contains_key(BY_MEANING))
    }

    /// Returns the markers that record each time an application restored the pattern.
    pub fn restored(&self, id: &PatternId) -> BTreeSet<EpisodeId> {
        self.position(id)
            .map(|index| self.all[index].record.restored.clone())
            .unwrap_or_default()
    }

    /// Returns the index of a pattern's tombstone, whether active or not.
    pub fn position(&self, id: &PatternId) -> Option<usize> {
        self.all
            .binary_search_by(|tombstone| tombstone.pattern.id.cmp(id))
            .ok()
    }

    /// Returns the index of a pattern's tombstone if it is active.
    pub fn active_position(&self, id: &PatternId) -> Option<usize> {
        self.position(id)
            .filter(|index| self.all[*index].record.is_active())
    }

    /// Returns the tombstones that apply to an observation in a feed that matches by id: its own,
    /// followed by the active ones that cite one of its episodes and have the same meaning. A
    /// pattern that exists is only subject to its own.
    pub fn applicable_by_id(&self, new: &model::Observation, exists: bool) -> Vec<usize> {
        let own = self.active_position(&new.pattern);
        let sharing = new
            .episodes
            .iter()
            .filter_map(|episode| self.by_episode.get(episode));
        let mut sharing: BTreeSet<usize> = sharing.flatten().copied().collect();
        sharing.retain(|index| !exists && Some(*index) != own);
        if !sharing.is_empty() {
            let embedding = quantize(&embedding_of(new).unwrap_or_default());
            sharing.retain(|index| self.all[*index].similarity(&embedding).is_some());
        }
        own.into_iter().chain(sharing).collect()
    }

    /// Returns the similarity and index of each active tombstone with the same meaning.
    pub fn similar(&self, embedding: &[f32]) -> Vec<(i32, usize)> {
        let active = self
            .all
            .iter()
            .enumerate()
            .filter(|(_, tombstone)| tombstone.record.is_active());
        let mut active = active.peekable();
        let embedding = if active.peek().is_some() {
            quantize(embedding)
        } else {
            Vec::new()
        };
        active
            .filter_map(|(index, tombstone)| Some((tombstone.similarity(&embedding)?, index)))
            .collect()
    }

    /// Returns the tombstones, active or not, for which a stored pattern is a candidate.
    pub fn related(&self, pattern: &Pattern) -> BTreeSet<usize> {
        let own = self.position(&pattern.id);
        let mut related = BTreeSet::from_iter(own);
        if !self.is_by_meaning() {
            return related;
        }

        if let Some(embedding) = pattern.meaning().map(quantize) {
            let is_similar = |index: &usize| self.all[*index].similarity(&embedding).is_some();
            related.extend((0..self.all.len()).filter(is_similar));
            return related;
        }

        // A concurrent automatic write can keep a removed or undone pattern alive without its
        // embedding. Match it by the embedding in the tombstone that names it instead.
        let is_remainder = |index: &usize| self.all[*index].record.is_remainder(pattern);
        related.extend((0..self.all.len()).filter(is_remainder));
        for index in related.clone() {
            if let Some(embedding) = &self.all[index].pattern.embedding {
                related.extend(self.similar(embedding).into_iter().map(|(_, index)| index));
            }
        }
        related
    }

    /// Returns the tombstones that apply to an observation, most similar first.
    ///
    /// Similar tombstones apply only if the closest of them is closer to the observation than any
    /// existing pattern, or if the nearest pattern has an active tombstone itself. Otherwise, if
    /// the nearest pattern has returned after a removal, the tombstones that cover it apply.
    pub fn applicable(
        &self,
        id: &PatternId,
        embedding: &[f32],
        nearest: Option<&Neighbor>,
        filter: &BeliefFilter,
    ) -> Vec<usize> {
        let mut candidates = self.similar(embedding);
        candidates.sort_by(|a, b| b.cmp(a));
        let applies = match (nearest, candidates.first()) {
            (Some((_, nearest)), _) if self.active_position(nearest).is_some() => true,
            (Some((similarity, nearest)), Some((closest, index))) => {
                // If the nearest pattern survived the removal, the tombstone must be closer by more
                // than its quantization error.
                let is_survivor = self.all[*index]
                    .record
                    .survivors
                    .contains(&id_digest(nearest.as_str()));
                *closest > similarity + if is_survivor { QUANTIZATION_ERROR } else { 0 }
            }
            (Some(_), None) => false,
            (None, _) => true,
        };

        let target = nearest.map_or(id, |(_, id)| id);
        if !applies {
            let covering = filter.overridden_by(target).iter();
            return covering.filter_map(|id| self.active_position(id)).collect();
        }

        let own = self.active_position(target);
        let mut candidates: Vec<usize> = candidates.into_iter().map(|(_, index)| index).collect();
        candidates.extend(own.filter(|own| !candidates.contains(own)));
        candidates
    }

    /// Returns `true` if the episode was retracted from this pattern or one with the same meaning.
    pub fn is_retracted(
        &self,
        episode: &EpisodeId,
        id: &PatternId,
        embedding: Option<&[f32]>,
    ) -> bool {
        if self.by_retracted.is_empty() {
            return false;
        }
        let tombstones = self
            .by_retracted
            .get(&id_digest(episode.as_str()))
            .into_iter()
            .flatten();
        tombstones.map(|index| &self.all[*index]).any(|tombstone| {
            let is_similar = |embedding| tombstone.similarity(&quantize(embedding)).is_some();
            tombstone.pattern.id == *id || embedding.is_some_and(is_similar)
        })
    }
}

impl TombstoneEntry {
    /// Rebuilds a description from the tombstone, for a pattern that has lost its own.
    pub fn description(&self, id: &PatternId) -> Option<NewDescription> {
        let label =
            real_label(&self.pattern).filter(|_| !self.record.is_expired(SystemTime::now()));
        let label = label.map_or(id.as_str(), Label::as_str);
        let embedding = Embedding::int8(self.pattern.embedding.as_ref()?).ok()?;
        Some(NewDescription {
            label: Label::new(label).ok(),
            embedding: Some(embedding),
            ..NewDescription::default()
        })
    }

    /// Whether a neighbor of the tombstone's embedding is close enough to have the same meaning.
    pub fn is_similar_to(&self, (similarity, _): &Neighbor) -> bool {
        *similarity >= cosine_to_dot(self.threshold.cosine())
    }

    fn similarity(&self, embedding: &[i16]) -> Option<i32> {
        similarity(&self.embedding, embedding, self.threshold.cosine())
            .filter(|_| !embedding.is_empty())
    }
}
