//! Applies tombstones to the results of a run that could not be stored, for example because the
//! disk is full.

use consilience_crdt::model::{self, Quote, Snapshot};
use itertools::Itertools;

use super::erasures::ErasureFilter;
use super::handle::Feed;
use crate::beliefs::{BeliefFilter, Groups};
use crate::error::Result;
use crate::similarity::Neighbor;
use crate::store::Observation;
use crate::tombstone::{Admission, Evidence, TombstoneIndex};

/// The state of a space that observations are checked against.
struct Context<'a> {
    patterns: &'a Snapshot,
    filter: &'a BeliefFilter,
    index: &'a TombstoneIndex,
    evidence: Evidence,
    is_by_meaning: bool,
}

impl Feed {
    /// Drops the observations that are invalid or that a tombstone suppresses. From the others, it
    /// removes retracted episodes, and the old episodes of patterns that have returned. Writes
    /// nothing.
    ///
    /// The observations do not count as new evidence, because they cannot be recorded.
    pub(crate) fn unsuppressed(&self, observations: Vec<Observation>) -> Result<Vec<Observation>> {
        let index = self.spaces.patterns.tombstone_index()?;
        let filter = ErasureFilter::new(&self.spaces.patterns, &index)?;
        let mut observations: Vec<_> = filter.apply(observations.into_iter()).try_collect()?;
        let times = observations
            .iter_mut()
            .flat_map(Observation::take_episode_times)
            .collect();
        let (checked, observations): (Vec<_>, Vec<_>) = observations
            .into_iter()
            .filter_map(|observation| Some((observation.clone().validate().ok()?, observation)))
            .unzip();

        self.spaces.patterns.with_beliefs(|patterns, cache| {
            let nearest = if self.is_by_meaning {
                nearest_patterns(&mut cache.groups, &checked)
            } else {
                vec![None; checked.len()]
            };
            let mut context = Context {
                patterns,
                filter: &cache.filter,
                index: &index,
                evidence: Evidence::new(cache.filter.related(patterns, &index), times),
                is_by_meaning: self.is_by_meaning,
            };

            let mut unsuppressed = Vec::new();
            for ((mut new, nearest), mut observation) in
                checked.into_iter().zip(nearest).zip(observations)
            {
                if context.filter_episodes(&mut new, nearest.as_ref()) {
                    let episodes = &mut observation.episodes;
                    episodes.retain(|episode| new.episodes.contains(episode.as_str()));
                    let is_cited = |episode: &str| new.episodes.contains(episode);
                    observation
                        .text
                        .take_if(|text| !Quote::is_allowed(text, is_cited));
                    unsuppressed.push(observation);
                }
            }
            unsuppressed
        })
    }
}

impl Context<'_> {
    /// Removes the episodes that tombstones exclude. Returns `false` if the pattern is suppressed.
    fn filter_episodes(
        &mut self,
        new: &mut model::Observation,
        nearest: Option<&Neighbor>,
    ) -> bool {
        let embedding = new.embedding();
        let target = nearest.map_or(&new.pattern, |(_, id)| id);
        let stored = self.filter.get(self.patterns, target);
        let tombstones = if self.is_by_meaning {
            let embedding = embedding.as_deref().unwrap_or_default();
            self.index
                .applicable_by_meaning(&new.pattern, embedding, nearest, |id| {
                    self.filter.returned_against(id)
                })
        } else {
            self.index.applicable_by_id(new, stored.is_some())
        };

        match self
            .index
            .admit_unrecorded(&tombstones, &mut self.evidence, new)
        {
            Admission::All => {}
            Admission::Only(episodes) => new.episodes = episodes,
            Admission::Nothing => return false,
        }

        let meaning = stored.and_then(|stored| stored.meaning());
        let meaning = meaning.or(embedding.as_deref());
        new.episodes
            .retain(|episode| !self.index.is_retracted(episode, target, meaning));
        true
    }
}

/// Returns the most similar pattern with the same meaning for each observation.
fn nearest_patterns(
    groups: &mut Groups,
    observations: &[model::Observation],
) -> Vec<Option<Neighbor>> {
    let embeddings: Vec<(usize, Vec<f32>)> = observations
        .iter()
        .enumerate()
        .filter_map(|(index, observation)| Some((index, observation.embedding()?)))
        .collect();

    let mut nearest = vec![None; observations.len()];
    let queries = embeddings.iter().map(|(_, embedding)| embedding.as_slice());
    groups.match_or_insert(queries, |at, near| {
        nearest[embeddings[at].0] = near.first().cloned();
        None
    });
    nearest
}

#[cfg(test)]
mod tests {
    use crate::{Observation, Store};

    #[test]
    fn a_run_is_filtered_without_writing() {
        let rain =
            |id, episodes: &[&str]| Observation::new(id).episodes(episodes).vector(&[1.0, 0.0]);
        let sun =
            |id, episodes: &[&str]| Observation::new(id).episodes(episodes).vector(&[0.0, 1.0]);
        for is_by_meaning in [false, true] {
            let space = Store::in_memory().unwrap().space("s").unwrap();
            let mut feed = space.feed("engine").unwrap();
            if is_by_meaning {
                feed = feed.by_meaning().unwrap();
            }
            let run = [rain("rain", &["1"]), sun("sun", &["2", "3"])];
            assert_eq!(feed.report(run).unwrap().changed, 2);
            space.remove("rain").unwrap();
            space.retract("sun", ["2"]).unwrap();
            let roots =
                || [&space, &feed.spaces.tombstones].map(|space| space.root_and_len().unwrap());
            let before = roots();

            let run = vec![rain("showers", &["1", "4", "5"]), sun("heat", &["2", "6"])];
            assert_eq!(feed.unsuppressed(run).unwrap(), [sun("heat", &["6"])]);
            assert_eq!(roots(), before);
        }
    }

    #[test]
    fn a_manual_write_under_another_id_overrules_the_tombstone() {
        let rain = Observation::new("rain").episodes(["1"]).vector(&[1.0, 0.0]);
        let space = Store::in_memory().unwrap().space("s").unwrap();
        let feed = space.feed("engine").unwrap().by_meaning().unwrap();
        assert_eq!(feed.report([rain.clone()]).unwrap().changed, 1);
        space.remove("rain").unwrap();
        assert_eq!(feed.unsuppressed(vec![rain.clone()]).unwrap(), []);

        let drizzle = Observation::new("drizzle").vector(&[0.9, 0.4]);
        space.observe(drizzle).unwrap();
        assert_eq!(feed.unsuppressed(vec![rain.clone()]).unwrap(), [rain]);
    }
}
