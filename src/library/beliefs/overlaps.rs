//! Finds the beliefs and the members that cite the same episodes, without reading all of them.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{EpisodeId, Part, PatternId, sample_size};
use itertools::Itertools;

use super::members::{cited, count_episodes};
use super::summary::{BeliefSummaries, BeliefSummary};
use crate::error::Result;

/// Counts of the ways in which the patterns of a space overlap. See
/// [`Inspector::overlaps`](crate::Inspector::overlaps).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Overlaps {
    /// Beliefs that cite exactly the same episodes as another belief but differ in meaning. Both
    /// are kept. [`Inspector::other_meanings`](crate::Inspector::other_meanings) lists them.
    pub other_meaning: usize,
    /// Patterns that share an episode with another member of the same belief, apart from
    /// continuations.
    pub same_meaning: usize,
    /// Patterns for which several nodes have set a confidence. The values are combined.
    pub same_pattern: usize,
    /// Patterns that nodes describe differently: see
    /// [`Inspector::conflicts`](crate::Inspector::conflicts).
    pub descriptions: usize,
}

impl BeliefSummary {
    /// The number of members that share an episode with an earlier one. Skips continuations.
    pub(crate) fn overlapping_members(&self) -> Result<usize> {
        let citations = self.members.iter().map(|member| member.episode_count());
        if citations.sum::<usize>() == self.episode_count {
            return Ok(0);
        }

        let mut members = self.members.clone();
        members.retain(|member| Part::of_continuation(&member.id).is_none());
        let (whole, sampled): (Vec<_>, Vec<_>) =
            members.iter().cloned().partition(|each| each.is_whole());

        // Only the store knows what a sampled member shares with the others.
        let listed: BTreeSet<_> = whole.iter().flat_map(|each| &each.episodes).collect();
        let listed = || listed.iter().copied().cloned().collect();
        let queries = sampled.iter().map(|member| ([&**member], listed()));
        let shared = cited(queries, &*self.source)?;
        let prefixes = (0..=sampled.len()).map(|length| &sampled[..length]);
        let counts = count_episodes(&prefixes.collect_vec(), &*self.source)?;
        let mut answers = shared.iter().zip(counts.iter().tuple_windows());

        let mut seen = BTreeSet::new();
        let mut overlapping = 0;
        for member in &members {
            let answer = (!member.is_whole()).then(|| answers.next()).flatten();
            let (episodes, overlaps_sampled) = match answer {
                Some((shared, (before, after))) => {
                    (shared, *after < before + member.episode_count())
                }
                None => (&member.episodes, false),
            };
            let expected = seen.len() + episodes.len();
            seen.extend(episodes);
            overlapping += usize::from(overlaps_sampled || seen.len() < expected);
        }
        Ok(overlapping)
    }

    /// Iterates over as many of the highest episodes as a sample has, in descending order.
    fn highest_episodes(&self) -> impl Iterator<Item = &EpisodeId> {
        let members = self.members.iter().map(|each| each.episodes.iter().rev());
        members.kmerge_by(|a, b| a > b).dedup().take(sample_size())
    }

    /// Whether this belief and one with the same count and highest episodes agree in the others.
    fn has_episodes_of(&self, other: &Self) -> Result<bool> {
        if self.episode_count <= sample_size() {
            return Ok(true);
        }
        let both = [&self.members[..], &other.members].concat();
        Ok(count_episodes(&[&both], &*self.source)? == [self.episode_count])
    }
}

impl BeliefSummaries {
    /// Returns the groups of beliefs that cite the same episodes, those with the most first.
    pub(crate) fn with_equal_episodes(&self) -> Result<Vec<Vec<PatternId>>> {
        // One episode of each belief tells most of them apart.
        let mut by_highest = BTreeMap::<_, Vec<&BeliefSummary>>::new();
        for belief in self {
            if let Some(highest) = belief.highest_episodes().next() {
                let key = (belief.episode_count, highest);
                by_highest.entry(key).or_default().push(belief);
            }
        }

        let mut by_sample = BTreeMap::<_, Vec<Vec<&BeliefSummary>>>::new();
        for belief in by_highest.values().filter(|all| all.len() > 1).flatten() {
            let key = (
                belief.episode_count,
                Vec::from_iter(belief.highest_episodes()),
            );
            let groups = by_sample.entry(key).or_default();
            let mut equal = 0;
            while equal < groups.len() && !belief.has_episodes_of(groups[equal][0])? {
                equal += 1;
            }
            groups.resize_with(groups.len().max(equal + 1), Vec::new);
            groups[equal].push(belief);
        }

        let groups = by_sample.into_values().rev().flatten();
        let ids = |group: Vec<&BeliefSummary>| {
            let patterns = group.into_iter().map(|belief| &belief.pattern);
            patterns.map(|pattern| pattern.id.clone()).collect()
        };
        Ok(groups.filter(|group| group.len() > 1).map(ids).collect())
    }
}
