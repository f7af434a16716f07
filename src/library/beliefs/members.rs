//! Answers questions about all episodes of a belief's members, of which only samples are in memory.
//!
//! What the members in memory cannot tell is asked of the store, in one request for many beliefs.
//! Its answers can be newer than the members. The view then has a change to come, which replaces
//! the summary.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use consilience_crdt::model::{EpisodeId, Pattern, PatternId};
use itertools::Itertools;

use crate::error::Result;
use crate::writer::CitationQuery;

/// The store in which a space has its episodes.
pub trait EpisodeSource: Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    /// Returns the number of distinct episodes in each group of stored patterns.
    fn count(&self, groups: Vec<Vec<PatternId>>) -> Result<Vec<usize>>;
    /// For each query, returns those of its episodes that any of its stored patterns cites.
    fn cited(&self, queries: Vec<CitationQuery>) -> Result<Vec<BTreeSet<EpisodeId>>>;
    /// Reads the episodes that readers of beliefs now see in these patterns.
    fn visible(&self, patterns: &[&PatternId]) -> Result<BTreeSet<EpisodeId>>;
}

/// A pattern as its belief shows it, which may be [sampled](Pattern::sample).
#[derive(Clone, Debug)]
pub struct Member {
    pub pattern: Arc<Pattern>,
    pub origin: Origin,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The store has the same episodes.
    Stored,
    /// Tombstones or erasures hide some of what the store has.
    Filtered,
    /// The pattern is from a report that could not be stored.
    Unsaved,
}

impl Deref for Member {
    type Target = Pattern;

    fn deref(&self) -> &Pattern {
        &self.pattern
    }
}

/// For each group of patterns, returns those of the episodes beside it that the group cites.
pub fn cited<'a, G: IntoIterator<Item = &'a Pattern>>(
    queries: impl IntoIterator<Item = (G, BTreeSet<EpisodeId>)>,
    source: &dyn EpisodeSource,
) -> Result<Vec<BTreeSet<EpisodeId>>> {
    let mut answers = Vec::new();
    let mut open = Vec::new();
    for (patterns, mut unknown) in queries {
        let mut known = BTreeSet::new();
        let mut sampled = Vec::new();
        for pattern in patterns {
            let found = &unknown & &pattern.episodes;
            for episode in found {
                unknown.remove(&episode);
                known.insert(episode);
            }
            sampled.extend((!pattern.is_whole()).then(|| pattern.id.clone()));
        }
        if !unknown.is_empty() && !sampled.is_empty() {
            open.push((answers.len(), (sampled, unknown)));
        }
        answers.push(known);
    }

    if !open.is_empty() {
        let (indices, queries): (Vec<_>, _) = open.into_iter().unzip();
        for (index, mut stored) in indices.into_iter().zip(source.cited(queries)?) {
            answers[index].append(&mut stored);
        }
    }
    Ok(answers)
}

/// Returns the number of distinct episodes in each group of members.
pub fn count_episodes(groups: &[&[Member]], source: &dyn EpisodeSource) -> Result<Vec<usize>> {
    let mut counts = vec![0; groups.len()];
    let mut to_count = Vec::new();
    let mut to_look_up = Vec::new();
    for (index, members) in groups.iter().enumerate() {
        let is_stored = |member: &&Member| member.origin == Origin::Stored;
        if let [only] = members {
            counts[index] = only.episode_count();
            continue;
        }
        if !members.iter().filter(is_stored).any(|each| each.is_large()) {
            let episodes = members.iter().map(|member| &member.episodes);
            counts[index] = episodes.kmerge().dedup().count();
            continue;
        }

        let (stored, others): (Vec<_>, Vec<_>) = members.iter().partition(is_stored);
        match stored[..] {
            [only] => counts[index] = only.episode_count(),
            _ => to_count.push((index, stored.iter().map(|each| each.id.clone()).collect())),
        }
        let further = others.iter().flat_map(|member| &member.episodes);
        let further: BTreeSet<_> = further.cloned().collect();
        counts[index] += further.len();
        to_look_up.push((index, (stored.into_iter().map(Deref::deref), further)));
    }

    if !to_count.is_empty() {
        let (indices, groups): (Vec<_>, _) = to_count.into_iter().unzip();
        for (index, count) in indices.into_iter().zip(source.count(groups)?) {
            counts[index] += count;
        }
    }
    let (indices, queries): (Vec<_>, Vec<_>) = to_look_up.into_iter().unzip();
    for (index, twice) in indices.into_iter().zip(cited(queries, source)?) {
        counts[index] -= twice.len();
    }
    Ok(counts)
}
