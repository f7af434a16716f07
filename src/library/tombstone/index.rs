//! [`TombstoneIndex`]: the tombstones of a space in memory, and which of them apply to a pattern or
//! a report (rules 2 to 4 of the [parent module](super)).
//!
//! Lookups return indices into [`TombstoneIndex::all`], which stay valid until the next rebuild.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::sync::Arc;

use consilience_crdt::model::{
    self, Change, Digest, EpisodeId, Part, Pattern, PatternId, Snapshot,
};
use itertools::{EitherOrBoth, Itertools};

use super::content::real_embedding;
use super::deleted::ErasedHeader;
use super::erased::Erased;
use super::marker::{BY_MEANING, ERASED_PREFIX, Marker, id_digest};
use super::record::Tombstone;
use super::sentinel::{Sentinel, holds_digests};
use super::threshold::Threshold;
use super::unmatched::Unmatched;
use crate::similarity::{Neighbor, cosine_to_dot, quantize, similarity};

/// An upper bound on the error that quantizing an embedding to bytes adds to a similarity.
const QUANTIZATION_ERROR: i32 = 1 << 20;

/// The content of a tombstone space.
#[derive(Clone, Default)]
pub struct Tombstones {
    /// All patterns but those that [hold digests](holds_digests).
    pub patterns: Snapshot,
    /// The content of the patterns that hold digests, read no earlier than `patterns`.
    pub erased: Arc<Erased>,
}

impl Tombstones {
    /// Whether any episode of the space was deleted.
    pub fn has_deletions(&self) -> bool {
        let header = self.patterns.get(ERASED_PREFIX);
        ErasedHeader::read(header.map(Arc::as_ref)).has_deletions
    }

    /// Whether the pattern with this id has an active tombstone, which is decoded for that.
    pub fn is_removed(&self, id: &PatternId) -> bool {
        matches!(self.patterns.get(id), Some(pattern) if Tombstone::read(pattern).is_active())
    }
}

impl From<Snapshot> for Tombstones {
    /// Decodes a snapshot that still has its sentinels.
    fn from(mut patterns: Snapshot) -> Self {
        let mut sentinels = Vec::new();
        Arc::make_mut(&mut patterns).retain(|id, pattern| {
            if holds_digests(id) {
                sentinels.push((id.clone(), Some(Sentinel::read(pattern))));
            }
            !holds_digests(id)
        });
        Self {
            patterns,
            erased: Arc::new(Erased::default().updated(sentinels)),
        }
    }
}

/// The tombstones of one space.
#[derive(Default)]
pub struct TombstoneIndex {
    /// The snapshot from which the index was built, or `None` if there is no tombstone space.
    snapshot: Option<Snapshot>,
    /// Ordered by id.
    all: Vec<Entry>,
    by_episode: Postings<EpisodeId>,
    by_retracted: Postings<Digest>,
    /// The active tombstones that were removed forever.
    forever: Vec<usize>,
    /// The erased episodes as they were read, without the unmatched ones.
    sentinels: Arc<Erased>,
    erased: Arc<Erased>,
    /// Updates that are applied to the index, but have not been written yet.
    pub(super) pending_updates: Vec<Change>,
    /// The unconfirmed patterns of other nodes that each tombstone covered when it was reconciled.
    pub(super) unconfirmed: BTreeMap<PatternId, Vec<Arc<Pattern>>>,
}

/// The sorted ids of the tombstones that have each key.
type Postings<K> = BTreeMap<K, Vec<PatternId>>;

/// The tombstone of one pattern.
pub struct Entry {
    /// The tombstone as it is stored.
    pub pattern: Arc<Pattern>,
    /// The decoded episodes and markers.
    pub record: Tombstone,
    /// The place of the removed pattern in its series.
    pub part: Part,
    /// The number of episodes and markers, including those in pending updates.
    pub(super) size: usize,
    /// The episodes that were added to the evidence in `record` since it was read, in order.
    pub(super) added: Vec<EpisodeId>,
    /// The quantized embedding, or empty if there is none.
    embedding: Vec<i16>,
    /// See [`Tombstone::threshold`]. Never lower than the threshold of the space.
    pub(super) threshold: Threshold,
}

impl TombstoneIndex {
    /// Indexes a snapshot of the tombstone space, which may not exist.
    pub fn new(tombstones: Option<Tombstones>) -> Self {
        let mut index = Self::default();
        index.rebuild(tombstones);
        index
    }

    /// Rebuilds the index from a snapshot of the tombstone space, and returns the ids of the
    /// tombstones that have changed. Only those are decoded.
    pub fn rebuild(&mut self, tombstones: Option<Tombstones>) -> BTreeSet<PatternId> {
        let mut changed = BTreeSet::new();
        let (snapshot, sentinels) = tombstones.map(|all| (all.patterns, all.erased)).unzip();
        let has_new_sentinels = match &sentinels {
            Some(sentinels) => !Arc::ptr_eq(sentinels, &self.sentinels),
            None => !self.sentinels.is_empty(),
        };
        let is_same = snapshot.as_ref().map(Arc::as_ptr) == self.snapshot.as_ref().map(Arc::as_ptr);
        if is_same && !has_new_sentinels {
            return changed;
        }

        let threshold = Threshold::of_space(snapshot.as_ref());
        let is_same_threshold = threshold == self.threshold();
        let patterns = snapshot.iter().flat_map(|snapshot| snapshot.values());
        let patterns = patterns.filter(|pattern| !has_no_removal(pattern));
        let capacity = snapshot.as_ref().map_or(0, |snapshot| snapshot.len());
        let entries = std::mem::replace(&mut self.all, Vec::with_capacity(capacity)).into_iter();
        for pair in entries.merge_join_by(patterns, |old, new| old.pattern.id.cmp(&new.id)) {
            let (old, new) = match pair {
                EitherOrBoth::Both(old, new) if is_same_threshold && old.is_read_from(new) => {
                    self.all.push(old);
                    continue;
                }
                pair => pair.left_and_right(),
            };
            if let Some(old) = old {
                changed.insert(old.pattern.id.clone());
                remove_postings(&mut self.by_episode, &old.record.removed, &old.pattern.id);
                remove_postings(
                    &mut self.by_retracted,
                    &old.record.retracted,
                    &old.pattern.id,
                );
            }
            if let Some(new) = new {
                changed.insert(new.id.clone());
                self.push(new, threshold);
            }
        }

        let is_forever = |record: &Tombstone| record.is_forever && record.is_active();
        self.forever = self
            .all
            .iter()
            .positions(|entry| is_forever(&entry.record))
            .collect();
        let unmatched = Unmatched::new(self.all.iter().map(|entry| &entry.record));
        if has_new_sentinels {
            self.sentinels = sentinels.unwrap_or_default();
            // The header stands for them.
            changed.extend(PatternId::new(ERASED_PREFIX));
        }
        if has_new_sentinels || unmatched != self.erased.unmatched {
            let mut erased = Erased::clone(&self.sentinels);
            erased.unmatched = unmatched;
            self.erased = Arc::new(erased);
        }
        self.snapshot = snapshot;
        changed
    }

    /// Decodes a tombstone whose id follows all others. `threshold` is that of the space.
    fn push(&mut self, pattern: &Arc<Pattern>, threshold: Threshold) {
        debug_assert!(
            self.all
                .last()
                .is_none_or(|last| last.pattern.id < pattern.id),
            "tombstones are sorted by id"
        );
        let record = Tombstone::read(pattern);
        if record.is_active() {
            add_postings(&mut self.by_episode, &record.removed, &pattern.id);
        }
        add_postings(&mut self.by_retracted, &record.retracted, &pattern.id);

        let embedding = pattern.embedding.as_deref().map(quantize);
        self.all.push(Entry {
            pattern: pattern.clone(),
            threshold: record.threshold(pattern, threshold),
            record,
            part: Part::of(&pattern.id),
            size: pattern.episodes.len(),
            added: Vec::new(),
            embedding: embedding.unwrap_or_default(),
        });
    }

    /// Returns all tombstones. The other methods return indices into this slice.
    pub fn all(&self) -> &[Entry] {
        &self.all
    }

    /// Returns a tombstone, in order to apply a pending update to it.
    pub(super) fn entry_mut(&mut self, index: usize) -> &mut Entry {
        &mut self.all[index]
    }

    /// Returns the updates that have not been written yet. The caller must write them, or discard
    /// the index.
    pub fn take_updates(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.pending_updates)
    }

    /// Returns the erased episodes of the space.
    pub fn erased(&self) -> &Arc<Erased> {
        &self.erased
    }

    /// Whether any episode of the space was deleted.
    pub fn has_deletions(&self) -> bool {
        self.tombstones().has_deletions()
    }

    /// Returns what the index was built from. Its `erased` also has the unmatched episodes.
    pub fn tombstones(&self) -> Tombstones {
        Tombstones {
            patterns: self.snapshot.clone().unwrap_or_default(),
            erased: self.erased.clone(),
        }
    }

    /// Returns the belief threshold of the space.
    pub fn threshold(&self) -> Threshold {
        Threshold::of_space(self.snapshot.as_ref())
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
            .map_or_default(|index| self.all[index].record.restored.clone())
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
    /// followed by the active ones that have the same meaning, and cite one of its episodes or were
    /// removed forever. A pattern that exists is only subject to its own.
    pub fn applicable_by_id(&self, new: &model::Observation, exists: bool) -> Vec<usize> {
        let own = self.active_position(&new.pattern);
        let sharing = new
            .episodes
            .iter()
            .filter_map(|episode| self.by_episode.get(episode));
        let sharing = sharing.flatten().dedup().filter_map(|id| self.position(id));
        let mut sharing: BTreeSet<usize> = sharing.chain(self.forever.iter().copied()).collect();
        sharing.retain(|index| !exists && Some(*index) != own);
        if !sharing.is_empty() {
            let embedding = quantize(&new.embedding().unwrap_or_default());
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

    /// Returns the removed patterns of the belief of `id`: those with its meaning, and those that a
    /// chain of similar patterns from the same removal leads to. Empty unless `id` is removed.
    pub fn removed_belief(&self, id: &PatternId) -> Vec<PatternId> {
        let Some(start) = self.active_position(id) else {
            return Vec::new();
        };
        let removed_at = |index: usize| self.all[index].record.removed_at;
        let is_same_removal =
            |index| removed_at(index).is_some() && removed_at(index) == removed_at(start);

        let mut members = BTreeSet::from([start]);
        let mut pending = vec![start];
        while let Some(index) = pending.pop() {
            let embedding = real_embedding(&self.all[index].pattern);
            for (_, other) in embedding.map_or_default(|embedding| self.similar(embedding)) {
                if (index == start || is_same_removal(other)) && members.insert(other) {
                    pending.push(other);
                }
            }
        }
        members
            .into_iter()
            .map(|index| self.all[index].pattern.id.clone())
            .collect()
    }

    /// Returns the tombstones, active or not, that may cover a stored pattern: those with its id
    /// or its meaning.
    pub fn related(&self, pattern: &Pattern) -> BTreeSet<usize> {
        let own = self.position(&pattern.id);
        let mut related = BTreeSet::from_iter(own);
        if !self.is_by_meaning() || self.all.is_empty() {
            return related;
        }

        if let Some(meaning) = pattern.meaning() {
            let embedding = LazyCell::new(|| quantize(meaning));
            let is_similar = |index: &usize| {
                let tombstone = &self.all[*index];
                !tombstone.embedding.is_empty() && tombstone.similarity(&embedding).is_some()
            };
            related.extend((0..self.all.len()).filter(is_similar));
            return related;
        }

        // A concurrent automatic write can keep a removed or undone pattern alive without its
        // embedding. Match it by the embedding in the tombstone that names it instead.
        let has_undone_pattern =
            |index: &usize| self.all[*index].record.is_undone_without_embedding(pattern);
        related.extend((0..self.all.len()).filter(has_undone_pattern));
        for index in related.clone() {
            if let Some(embedding) = &self.all[index].pattern.embedding {
                related.extend(self.similar(embedding).into_iter().map(|(_, index)| index));
            }
        }

        if self.erased.is_automatic_without_embedding(pattern) {
            related.extend(self.related_by_evidence(pattern));
        }
        related
    }

    /// Matches a pattern whose embedding was deleted. Topics can share an episode, so a removal
    /// applies only if the pattern has no other evidence.
    fn related_by_evidence(&self, pattern: &Pattern) -> BTreeSet<usize> {
        let mut related = BTreeSet::new();
        for episode in &pattern.episodes {
            let removed = self.by_episode.get(episode).into_iter();
            let ids = removed.chain(self.by_retracted.get(&id_digest(episode)));
            related.extend(ids.flatten().filter_map(|id| self.position(id)));
        }
        related.retain(|index| {
            let record = &self.all[*index].record;
            let is_old = |episode| record.removed.contains(episode) || record.is_retracted(episode);
            !record.is_active() || pattern.episodes.iter().all(is_old)
        });
        related
    }

    /// Returns the tombstones that apply to an observation, most similar first.
    ///
    /// Similar tombstones apply only if the closest of them is closer to the observation than any
    /// existing pattern, or if the nearest pattern has an active tombstone itself. Otherwise, if
    /// the nearest pattern has returned after a removal, the tombstones that cover it apply.
    /// `returned_against` returns their ids.
    pub fn applicable_by_meaning<'a>(
        &self,
        id: &PatternId,
        embedding: &[f32],
        nearest: Option<&Neighbor>,
        returned_against: impl FnOnce(&PatternId) -> &'a [PatternId],
    ) -> Vec<usize> {
        let mut similar = self.similar(embedding);
        similar.sort_by_key(|&(similarity, index)| {
            (
                Reverse(similarity),
                self.all[index].part.number,
                Reverse(index),
            )
        });
        let applies = match (nearest, similar.first()) {
            (Some((_, nearest)), _) if self.active_position(nearest).is_some() => true,
            (Some((similarity, nearest)), Some((closest, index))) => {
                // If the nearest pattern survived the removal, the tombstone must be closer by more
                // than its quantization error.
                let is_survivor = self.all[*index].has_survivor(nearest);
                *closest > similarity + if is_survivor { QUANTIZATION_ERROR } else { 0 }
            }
            (Some(_), None) => false,
            (None, _) => true,
        };

        let target = nearest.map_or(id, |(_, id)| id);
        if !applies {
            let covering = returned_against(target).iter();
            return covering.filter_map(|id| self.active_position(id)).collect();
        }

        let own = self.active_position(target);
        let mut similar: Vec<usize> = similar.into_iter().map(|(_, index)| index).collect();
        similar.extend(own.filter(|own| !similar.contains(own)));
        similar
    }

    /// Returns `true` if the episode is [excluded](Erased::excludes), or was retracted from this
    /// pattern or one with the same meaning.
    pub fn is_retracted(
        &self,
        episode: &EpisodeId,
        id: &PatternId,
        embedding: Option<&[f32]>,
    ) -> bool {
        if self.erased.excludes(episode) {
            return true;
        }
        if self.by_retracted.is_empty() {
            return false;
        }
        let tombstones = self
            .by_retracted
            .get(&id_digest(episode))
            .into_iter()
            .flatten()
            .filter_map(|id| self.position(id));
        tombstones.map(|index| &self.all[index]).any(|tombstone| {
            let is_similar = |embedding| tombstone.similarity(&quantize(embedding)).is_some();
            tombstone.pattern.id == *id || embedding.is_some_and(is_similar)
        })
    }
}

/// Whether a tombstone only says that its pattern was restored. The recovery of a space leaves one
/// for each pattern, and in the index they would make all reads of beliefs slower.
fn has_no_removal(tombstone: &Pattern) -> bool {
    let is_restore = |episode| matches!(Marker::parse(episode), Some(Marker::Restored(_)));
    !tombstone.episodes.is_empty() && tombstone.episodes.iter().all(is_restore)
}

fn add_postings<K: Ord + Clone>(postings: &mut Postings<K>, keys: &BTreeSet<K>, id: &PatternId) {
    for key in keys {
        // Most keys belong to one tombstone.
        let ids = postings
            .entry(key.clone())
            .or_insert_with(|| Vec::with_capacity(1));
        ids.insert(ids.partition_point(|other| other < id), id.clone());
    }
}

fn remove_postings<K: Ord>(postings: &mut Postings<K>, keys: &BTreeSet<K>, id: &PatternId) {
    for key in keys {
        if let Some(ids) = postings.get_mut(key)
            && let Ok(at) = ids.binary_search(id)
        {
            ids.remove(at);
            if ids.is_empty() {
                postings.remove(key);
            }
        }
    }
}

impl Entry {
    /// Whether the entry was decoded from `pattern`, and no update has been applied to it since.
    fn is_read_from(&self, pattern: &Arc<Pattern>) -> bool {
        Arc::ptr_eq(&self.pattern, pattern) && self.size == pattern.episodes.len()
    }

    /// Whether the tombstone covers a pattern that is [related](TombstoneIndex::related) to it.
    pub fn covers(&self, pattern: &Pattern) -> bool {
        if self.pattern.id == pattern.id {
            return true;
        }
        !self.continues_survivor(&pattern.id) && self.record.covers_similar(pattern)
    }

    /// Whether the pattern `id`, which is not the tombstone's own, is a survivor of the removal.
    fn has_survivor(&self, id: &PatternId) -> bool {
        self.record.survivors.contains(&id_digest(id)) || self.continues_survivor(id)
    }

    /// Whether `id` is that of a continuation that follows a survivor in its series.
    fn continues_survivor(&self, id: &PatternId) -> bool {
        let Some(Part { series, number }) = Part::of_continuation(id) else {
            return false;
        };
        // The series usually decides. But some stored tombstones list a continuation without its
        // series, and the tombstone of a first pattern cannot list its own.
        let first = Part { series, number: 0 };
        let digests = once(series).chain(first.later_ids().map(|id| id_digest(&id)));
        (0..number).zip(digests).any(|(number, digest)| {
            // A tombstone lists its own pattern among the survivors.
            self.record.survivors.contains(&digest) && self.part != (Part { series, number })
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
