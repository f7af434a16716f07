//! Finds the beliefs and the members that cite the same episodes, without reading all of them.

use std::collections::BTreeMap;

use consilience_crdt::model::{EpisodeId, Part, PatternId, sample_size};
use itertools::Itertools;

use super::members::count_episodes;
use super::summary::{BeliefSummaries, BeliefSummary};
use crate::writer::Result;

impl BeliefSummary {
    /// The number of members that share an episode with an earlier one. Skips continuations.
    pub(crate) fn overlapping_members(&self) -> Result<usize> {
        let citations = self.members.iter().map(|member| member.episode_count());
        if citations.sum::<usize>() == self.episode_count {
            return Ok(0);
        }

        let mut members = self.members.clone();
        members.retain(|member| Part::of_continuation(&member.id).is_none());
        let prefixes = (1..=members.len()).map(|length| &members[..length]);
        let counts = count_episodes(&prefixes.collect_vec(), &*self.source)?;
        let steps = counts.iter().tuple_windows().zip(members.iter().skip(1));
        let overlapping =
            steps.filter(|((before, after), member)| **after < **before + member.episode_count());
        Ok(overlapping.count())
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
