//! Finds the meaning of patterns that have lost their embedding.
//!
//! If one node deletes the last episode of a pattern, or erases it, while an engine on another adds
//! an episode, that write survives without the description. Damage can take an embedding too. Such
//! a **remainder** would be a belief of its own, beside the one that the engine reports next.
//!
//! Only its episodes tell what a remainder is about, and topics can share episodes. It therefore
//! takes a meaning only if a report cites all of its episodes under that meaning, and under no other.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use consilience_crdt::model::{
    Embedding, EpisodeId, Label, NewDescription, Observation, Part, Pattern, PatternId, Quote,
    Snapshot,
};

use crate::beliefs::{BeliefFilter, Groups};
use crate::tombstone::TombstoneIndex;

/// The admitted observations of a report, by the pattern to which they are assigned.
pub type Assigned = BTreeMap<PatternId, Observation>;

/// The state against which a report is stored.
pub struct Remainders<'a> {
    pub patterns: &'a Snapshot,
    pub filter: &'a BeliefFilter,
    pub tombstones: &'a TombstoneIndex,
    /// Includes the new patterns of the report.
    pub groups: &'a Groups,
}

impl Remainders<'_> {
    /// Gives the remainders the meanings that `assigned` shows them to have.
    ///
    /// An observation that would create a pattern goes to the remainder instead, so that the belief
    /// keeps its id. The other remainders get an observation that has only a description.
    pub fn heal(&self, assigned: &mut Assigned) {
        let mut healed = Vec::new();
        for (remainder, targets) in self.find_targets(assigned) {
            let meanings: BTreeSet<_> = targets.iter().map(|id| self.groups.leader(id)).collect();
            if let (1, Some(target)) = (meanings.len(), targets.first())
                && let Some(meaning) = self.meaning(target, &assigned[target])
            {
                healed.push((remainder, target.clone(), meaning));
            }
        }

        for (id, target, meaning) in healed {
            let can_take_over = !self.patterns.contains_key(&target)
                && Part::of_continuation(&id).is_none()
                && self.tombstones.active_position(&id).is_none();
            let mut observation = match can_take_over.then(|| assigned.remove(&target)).flatten() {
                Some(observation) => renamed(observation, &id),
                None => description(&id, &meaning),
            };
            if let Some(description) = &mut observation.description {
                keep_stored_fields(description, &self.patterns[&id]);
            }
            assigned.insert(id, observation);
        }
    }

    /// Returns each remainder with the patterns whose observations cite all of its episodes.
    fn find_targets(&self, assigned: &Assigned) -> BTreeMap<PatternId, Vec<PatternId>> {
        let mut by_first_episode = HashMap::<&EpisodeId, Vec<&Pattern>>::new();
        for remainder in self
            .visible()
            .filter(|each| !assigned.contains_key(&each.id))
        {
            if let Some(first) = remainder.episodes.first() {
                by_first_episode.entry(first).or_default().push(remainder);
            }
        }

        let mut targets = BTreeMap::<_, Vec<_>>::new();
        if by_first_episode.is_empty() {
            return targets;
        }
        for (target, observation) in assigned {
            let episodes = observation.episodes.iter();
            for remainder in episodes.filter_map(|id| by_first_episode.get(id)).flatten() {
                if self.cites_all(target, observation, remainder) {
                    targets
                        .entry(remainder.id.clone())
                        .or_default()
                        .push(target.clone());
                }
            }
        }
        targets
    }

    /// Iterates over the remainders, as readers see them.
    fn visible(&self) -> impl Iterator<Item = &Pattern> {
        let erased = self.tombstones.erased();
        let stored = self.patterns.values().take_while(|_| !erased.is_empty());
        stored
            .filter(|pattern| erased.is_automatic_without_embedding(pattern))
            .filter_map(|pattern| Some(&**self.filter.get(self.patterns, &pattern.id)?))
    }

    /// Whether an observation has a meaning, and may add every episode of `remainder` to `target`.
    fn cites_all(
        &self,
        target: &PatternId,
        observation: &Observation,
        remainder: &Pattern,
    ) -> bool {
        let Some(meaning) = self.meaning(target, observation) else {
            return false;
        };
        remainder.episodes.iter().all(|episode| {
            observation.episodes.contains(episode)
                && !self
                    .tombstones
                    .is_retracted(episode, target, Some(&meaning))
        })
    }

    /// Returns the embedding that `target` has once its observation is stored.
    fn meaning(&self, target: &PatternId, observation: &Observation) -> Option<Vec<f32>> {
        match self
            .patterns
            .get(target)
            .and_then(|stored| stored.meaning())
        {
            Some(meaning) => Some(meaning.to_vec()),
            None => observation.embedding(),
        }
    }
}

/// Moves an observation to the pattern `id`. A label that repeats the id changes with it.
fn renamed(mut observation: Observation, id: &PatternId) -> Observation {
    let old = std::mem::replace(&mut observation.pattern, id.clone());
    if let Some(description) = &mut observation.description
        && matches!(&description.label, Some(label) if label.as_str() == old.as_str())
    {
        description.label = Label::new(id.as_str()).ok();
    }
    observation
}

/// Keeps `description` from replacing what damage has left of the description of `stored`.
fn keep_stored_fields(description: &mut NewDescription, stored: &Pattern) {
    if stored.label.is_some() {
        description.label.clone_from(&stored.label);
    }
    if stored.texts().any(|text| Quote::parse(text).is_none()) {
        description.text = None;
    }
    if stored.metadata.is_some() {
        description.metadata = None;
    }
}

/// Returns an observation that gives the pattern `id` this `meaning`, and nothing else.
fn description(id: &PatternId, meaning: &[f32]) -> Observation {
    Observation {
        pattern: id.clone(),
        episodes: BTreeSet::new(),
        description: Some(NewDescription {
            // The id is the default label of an embedding.
            label: Label::new(id.as_str()).ok(),
            embedding: Embedding::f32(meaning).ok(),
            ..NewDescription::default()
        }),
        opinion: None,
        weight: None,
        at: None,
    }
}
