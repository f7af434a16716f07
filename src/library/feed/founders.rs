//! Replaces the embeddings that rest only on deleted episodes.
//!
//! A feed by meaning otherwise never changes an embedding. Once the
//! [founders](consilience_crdt::model::Entries::founders) of one are gone, the next matching
//! observation that cites no deleted episode replaces it, in each such pattern of the belief and in
//! their continuations. A replacement changes no group, and no pattern's relation to a tombstone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{
    Change, Digest, Embedding, EpisodeId, NewDescription, Observation, Part, Pattern, PatternId,
    ReplicaId, Snapshot,
};

use super::matches::digest_of;
use crate::beliefs::{BeliefCache, Groups};
use crate::error::Result;
use crate::process::Call;
use crate::store::Space;
use crate::tombstone::{Erased, TombstoneIndex};
use crate::writer::Cursor;

/// A replacement cites at most this many episodes again. With fewer founders, an embedding can only
/// be replaced sooner.
const FOUNDERS_MAX: usize = 100;

/// A cache of the founders of each pattern that may have lost episodes to deletions.
#[derive(Default)]
pub struct Founders {
    cursor: Option<Cursor>,
    /// The sentinels that have said which patterns those are.
    erased: Arc<Erased>,
    by_pattern: BTreeMap<PatternId, Checked>,
}

/// The result of the last check of a pattern.
struct Checked {
    /// The digest of the embedding that the pattern showed.
    embedding: Digest,
    /// Some founders, or `None` if an embedding has none left. While these remain, the pattern need
    /// not be read again.
    founders: Option<BTreeSet<EpisodeId>>,
}

impl Founders {
    /// Checks the patterns that have changed since the last call.
    pub fn update(&mut self, space: &Space, tombstones: &TombstoneIndex) -> Result<()> {
        if !tombstones.has_deletions() {
            return Ok(());
        }
        let changed = space.changed_since(&mut self.cursor)?;
        let erased = tombstones.erased();
        let has_new_sentinels =
            !Arc::ptr_eq(&std::mem::replace(&mut self.erased, erased.clone()), erased);

        let mut suspects = changed.clone().unwrap_or_default();
        let queries: Vec<_> = space.with_beliefs(|patterns, _| {
            if changed.is_none() || has_new_sentinels {
                let is_unchecked =
                    |id: &&_| changed.is_none() || !self.by_pattern.contains_key(*id);
                suspects.extend(patterns.keys().filter(is_unchecked).cloned());
            }
            let mut queries = Vec::new();
            for id in suspects {
                let checked = self.by_pattern.remove(&id);
                // A continuation has a copy of the first pattern's embedding.
                let Some(pattern) = patterns.get(&id).filter(|_| Part::of_continuation(&id).is_none()) else {
                    continue;
                };
                let Some(embedding) = pattern.embedding.as_deref().map(digest_of) else {
                    continue;
                };
                match checked {
                    Some(checked)
                        if checked.embedding == embedding
                            && matches!(&checked.founders, Some(ids) if ids.is_subset(&pattern.episodes)) =>
                    {
                        self.by_pattern.insert(id, checked);
                    }
                    Some(checked) => queries.push((id, embedding, checked.founders)),
                    // A pattern can also lose episodes in the trash, and return as a manual write.
                    None if erased.had_episodes_deleted(&id) || pattern.sources.has_manual_writes => {
                        queries.push((id, embedding, None));
                    }
                    None => {}
                }
            }
            queries
        })?;
        if queries.is_empty() {
            return Ok(());
        }

        let known = queries
            .iter()
            .map(|(id, _, known)| (id.clone(), known.clone().unwrap_or_default()));
        let found = space.call(|space| Call::founders(space, known.collect()))?;
        for ((id, embedding, _), founders) in queries.into_iter().zip(found) {
            self.by_pattern.insert(
                id,
                Checked {
                    embedding,
                    founders,
                },
            );
        }
        Ok(())
    }

    /// Returns the patterns that need another embedding, by the leader of their belief. That
    /// includes one whose replacement a concurrent continuation has missed.
    pub fn outdated(
        &self,
        patterns: &Snapshot,
        groups: &Groups,
    ) -> BTreeMap<PatternId, Vec<PatternId>> {
        let mut outdated = BTreeMap::<_, Vec<_>>::new();
        for (id, Checked { founders, .. }) in &self.by_pattern {
            let (Some(first), Some(leader)) = (patterns.get(id), groups.leader(id)) else {
                continue;
            };
            let differs = |part: &Arc<Pattern>| {
                part.meaning() != first.meaning()
                    && !part.sources.has_manual_writes
                    && !first.sources.has_manual_writes
            };
            if founders.is_none() || continuations(patterns, groups, id).any(differs) {
                outdated.entry(leader.clone()).or_default().push(id.clone());
            }
        }
        outdated
    }

    /// Plans the replacements that `observations` allow, each of which was assigned to a pattern.
    pub fn replacements(
        &self,
        observations: &BTreeMap<PatternId, Observation>,
        patterns: &Snapshot,
        cache: &mut BeliefCache,
        tombstones: &TombstoneIndex,
    ) -> Vec<Change> {
        let mut outdated = self.outdated(patterns, &cache.groups);
        let mut changes = Vec::new();
        for (target, observation) in observations {
            let Some(leader) = cache.groups.leader(target).cloned() else {
                continue;
            };
            let Some(firsts) = outdated.remove(&leader) else {
                continue;
            };
            let mut replacement = Replacement {
                target,
                observation,
                patterns,
                cache,
                tombstones,
            };
            for first in firsts {
                changes.extend(replacement.plan(&first).into_iter().flatten());
            }
        }
        changes
    }
}

/// An observation, and the state against which it replaces embeddings.
struct Replacement<'a> {
    /// The pattern to which the observation was assigned.
    target: &'a PatternId,
    observation: &'a Observation,
    patterns: &'a Snapshot,
    cache: &'a mut BeliefCache,
    tombstones: &'a TombstoneIndex,
}

impl Replacement<'_> {
    /// Plans the changes for a pattern and its continuations. Returns `None` if it must stay.
    fn plan(&mut self, first: &PatternId) -> Option<Vec<Change>> {
        let stored = self.patterns.get(first)?;
        let embedding = self.observation.description.as_ref()?.embedding.as_ref()?;
        let vector = embedding.to_f32();
        let filter = &self.cache.filter;
        // The episodes were admitted for the target, and may be old evidence elsewhere.
        if filter.returned_against(first) != filter.returned_against(self.target) {
            return None;
        }

        let is_citable = |episode: &&EpisodeId| {
            !self
                .tombstones
                .is_retracted(episode, first, stored.meaning())
        };
        let episodes = some_founders(self.observation.episodes.iter().filter(is_citable));
        if episodes.is_empty() {
            return None;
        }

        let at = self.observation.at;
        let observation = |pattern: &Pattern| with_embedding(&pattern.id, embedding, at);
        let later = continuations(self.patterns, &self.cache.groups, first);
        let parts: Vec<_> = [stored].into_iter().chain(later).collect();
        for part in &parts {
            let replaced = Pattern::from_observation(observation(part), ReplicaId(0), 0);
            if self.tombstones.related(&replaced) != self.tombstones.related(part) {
                return None;
            }
        }
        if !regroup(self.cache, &parts, &vector) {
            return None;
        }

        let mut observations: Vec<_> = parts.iter().map(|part| observation(part)).collect();
        observations[0].episodes = episodes;
        // The first pattern comes last, so that an interrupted replacement is repeated.
        let changes = observations.into_iter().rev();
        Some(changes.map(Change::ReplaceEmbedding).collect())
    }
}

/// Returns the change that makes the episodes of `pattern` the founders of the `embedding` that it
/// is about to get.
pub fn found(pattern: &Pattern, embedding: &Embedding) -> Change {
    Change::ReplaceEmbedding(Observation {
        episodes: some_founders(pattern.episodes.iter()),
        ..with_embedding(&pattern.id, embedding, pattern.observed_at)
    })
}

/// Takes the highest ids, which are often the newest.
fn some_founders<'a>(
    episodes: impl DoubleEndedIterator<Item = &'a EpisodeId>,
) -> BTreeSet<EpisodeId> {
    episodes.rev().take(FOUNDERS_MAX).cloned().collect()
}

/// Returns an observation that has only an embedding and a time.
fn with_embedding(id: &PatternId, embedding: &Embedding, at: Option<u64>) -> Observation {
    Observation {
        pattern: id.clone(),
        episodes: BTreeSet::new(),
        description: Some(NewDescription {
            embedding: Some(embedding.clone()),
            ..NewDescription::default()
        }),
        opinion: None,
        weight: None,
        at,
    }
}

/// Iterates over the continuations of a pattern that are in its belief.
fn continuations<'a>(
    patterns: &'a Snapshot,
    groups: &Groups,
    first: &PatternId,
) -> impl Iterator<Item = &'a Arc<Pattern>> {
    let leader = groups.leader(first);
    let later = Part::of(first).later_in(patterns);
    later.filter(move |part| groups.leader(&part.id) == leader)
}

/// Groups `parts` by `vector`, unless that changes their belief. Returns whether it has. No other
/// belief can change without this one.
fn regroup(cache: &mut BeliefCache, parts: &[&Arc<Pattern>], vector: &[f32]) -> bool {
    let belief = |groups: &Groups| Some(groups.members(groups.leader(&parts[0].id)?));
    let before = belief(&cache.groups);
    let new = Vec::from_iter(parts.iter().map(|part| (part.id.clone(), Some(vector))));
    cache.dirty_leaders.extend(cache.groups.set(&new));
    // The next update of the cache goes back to the stored embeddings, if a write fails.
    cache.changed.extend(new.into_iter().map(|(id, _)| id));
    if belief(&cache.groups) == before {
        return true;
    }

    let old = Vec::from_iter(parts.iter().map(|part| (part.id.clone(), part.meaning())));
    cache.dirty_leaders.extend(cache.groups.set(&old));
    false
}
