//! Spreads the episodes of a belief over a pattern and its continuations, so that the belief can
//! grow without limit.
//!
//! A continuation has the embedding of the first pattern, which puts both into one belief. New
//! episodes and opinions go to the last pattern, so the cost of a report does not depend on the
//! earlier ones. The label, text and metadata stay with the first.

use std::collections::BTreeSet;

use consilience_crdt::model::{
    Embedding, EpisodeId, Label, NewDescription, Observation, Opinion, Part, Pattern, PatternId,
    ReplicaId, Snapshot, drop_excess_episodes,
};

use crate::platform::environment::{Limit, lowered};
use crate::tombstone::TombstoneIndex;

/// A pattern with this many episodes is continued. Its tombstone then has the capacity for enough
/// new evidence to outweigh them, which ends at about 21,000.
const PART_EPISODES: usize = 16_384;

fn part_episodes() -> usize {
    lowered(Limit::Continuation).unwrap_or(PART_EPISODES)
}

/// The stored patterns of one series.
pub struct Series<'a> {
    patterns: &'a Snapshot,
    first: Option<&'a Pattern>,
    continuations: Vec<&'a Pattern>,
}

impl<'a> Series<'a> {
    /// Finds the pattern `id`, and the continuations that still have its meaning.
    pub fn find(patterns: &'a Snapshot, id: &PatternId) -> Self {
        let first = patterns.get(id).map(AsRef::as_ref);
        let mut continuations = Vec::new();
        if let Some(meaning) = first.and_then(Pattern::meaning) {
            let stored = Part::of(id).later_in(patterns).map(AsRef::as_ref);
            continuations.extend(stored.filter(|pattern| pattern.meaning() == Some(meaning)));
        }
        Self {
            patterns,
            first,
            continuations,
        }
    }

    /// Iterates over the patterns, which may be sampled.
    pub fn parts(&self) -> impl DoubleEndedIterator<Item = &'a Pattern> + use<'a> {
        self.first.into_iter().chain(self.continuations.clone())
    }

    /// Returns the newest opinion of a replica on any of the patterns.
    pub fn opinion_of(&self, replica: ReplicaId) -> Option<&'a Opinion> {
        let opinions = self.parts().flat_map(|pattern| &pattern.sources.opinions);
        opinions
            .filter(|opinion| opinion.replica == replica)
            .max_by_key(|opinion| opinion.order())
    }

    /// Divides an observation of the first pattern, whose episodes are all new, among the patterns
    /// of the series and further continuations. Some of the results may be empty.
    pub fn divide(
        &self,
        mut new: Observation,
        meaning: Option<&[f32]>,
        tombstones: &TombstoneIndex,
    ) -> Vec<Observation> {
        let Some(meaning) = meaning else {
            // Nothing would make a continuation part of the same belief.
            drop_excess_episodes(&mut new.episodes, self.first);
            return vec![new];
        };
        let last = self.parts().next_back();
        let capacity = part_episodes().saturating_sub(last.map_or(0, Pattern::episode_count));
        if self.continuations.is_empty() && new.episodes.len() <= capacity {
            return vec![new];
        }

        let mut episodes = std::mem::take(&mut new.episodes).into_iter();
        let (weight, at) = (new.weight, new.at);
        let observation = |pattern, episodes: BTreeSet<EpisodeId>, description| Observation {
            pattern,
            episodes,
            description,
            opinion: None,
            weight,
            at,
        };

        let mut divided = Vec::new();
        let fitting = episodes.by_ref().take(capacity).collect();
        match self.continuations.last() {
            Some(last) => divided.push(observation(last.id.clone(), fitting, None)),
            None => new.episodes = fitting,
        }

        let later_ids = Part::of(last.map_or(&new.pattern, |last| &last.id)).later_ids();
        let is_free = |id: &PatternId| {
            !self.patterns.contains_key(id) && tombstones.active_position(id).is_none()
        };
        for id in later_ids
            .filter(is_free)
            .take(episodes.len().div_ceil(part_episodes()))
        {
            let description = NewDescription {
                // The id is the default label of an embedding.
                label: Label::new(id.as_str()).ok(),
                embedding: Embedding::f32(meaning).ok(),
                ..NewDescription::default()
            };
            let fitting = episodes.by_ref().take(part_episodes()).collect();
            divided.push(observation(id, fitting, Some(description)));
        }

        // Only within one pattern does a manual opinion prevail over an engine's later ones.
        let is_manual = |first: &Pattern| {
            first.sources.has_manual_writes || first.sources.manual_episodes.is_some()
        };
        if !self.first.is_some_and(is_manual)
            && let Some(last) = divided.last_mut()
        {
            last.opinion = new.opinion.take();
        }
        divided.insert(0, new);
        divided
    }
}
