//! Groups of similar patterns at any threshold.
//!
//! Grouping uses leader clustering on embeddings, in order of decreasing evidence. Results depend
//! only on the stored patterns and similarity is computed in integers, so replicas with the same
//! patterns get the same result.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use consilience_crdt::model::{Pattern, PatternId, Summary};

use super::Inspector;
use crate::beliefs::EmbeddingMatrix;
use crate::error::{Error, ErrorKind, Result};
use crate::similarity::quantize;

/// The fixed-point scale of stored confidences, 2^30.
const FIXED_POINT_SCALE: f64 = 1_073_741_824.0;

/// Patterns with similar embeddings, returned by [`Inspector::groups`].
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct PatternGroup {
    /// The members, combined into one pattern.
    pub pattern: Pattern,
    /// The ids of the members. The first has the most episodes, and every other member is similar
    /// to it.
    pub members: Vec<PatternId>,
}

impl Inspector<'_> {
    /// Groups patterns whose embeddings have a cosine similarity of at least `similarity`, for
    /// example to look for near-duplicates. Every pattern belongs to exactly one group. Groups are
    /// sorted by episode count, highest first.
    ///
    /// The member with the most episodes provides the id, label and embedding. Episodes are
    /// unioned, and means are weighted by episode count. These groups are not
    /// [beliefs](crate::Space::current_beliefs): their ids change as evidence accumulates.
    /// Like beliefs, they omit what engines have written to removed patterns.
    ///
    /// Fails with [`ErrorKind::Invalid`] unless `similarity` is between 0 and 1.
    ///
    /// Reads all patterns into memory.
    pub fn groups(&self, similarity: f64) -> Result<Vec<PatternGroup>> {
        if !(0.0..=1.0).contains(&similarity) {
            let message = format!("similarity {similarity} is not between 0 and 1");
            return Err(Error::new(ErrorKind::Invalid, message));
        }

        let mut patterns = self.space.visible_patterns()?;
        patterns.sort_by(by_evidence);
        let leaders = leaders(&patterns, similarity);
        let mut groups = BTreeMap::<usize, Vec<Pattern>>::new();
        for (pattern, leader) in patterns.into_iter().zip(leaders) {
            groups.entry(leader).or_default().push(pattern);
        }

        let mut groups: Vec<PatternGroup> = groups.into_values().filter_map(combine).collect();
        groups.sort_by(|a, b| by_evidence(&a.pattern, &b.pattern));
        Ok(groups)
    }
}

/// Most episodes first, then by id.
pub fn by_evidence(a: &Pattern, b: &Pattern) -> std::cmp::Ordering {
    (Reverse(a.episodes.len()), &a.id).cmp(&(Reverse(b.episodes.len()), &b.id))
}

/// Combines a cluster of patterns into a group. The first pattern is the cluster's leader.
fn combine(patterns: Vec<Pattern>) -> Option<PatternGroup> {
    let members = patterns.iter().map(|pattern| pattern.id.clone()).collect();
    let confidence = mean(&patterns, |pattern| pattern.confidence);
    let strength = mean(&patterns, |pattern| pattern.strength);
    let mut patterns = patterns.into_iter();
    let mut combined = patterns.next()?;
    combined.confidence = confidence;
    combined.strength = strength;
    for pattern in patterns {
        combined.episodes.extend(pattern.episodes);
        combined.is_conflict |= pattern.is_conflict;
        combined.observed_at = combined.observed_at.max(pattern.observed_at);
    }
    Some(PatternGroup {
        pattern: combined,
        members,
    })
}

/// Combines summaries into the overall maximum and the mean weighted by episode count.
fn mean(patterns: &[Pattern], read: fn(&Pattern) -> Option<Summary>) -> Option<Summary> {
    if let [only] = patterns {
        return read(only);
    }

    let mut max = 0.0_f64;
    let mut sum = 0.0;
    let mut weights = 0.0;
    for pattern in patterns {
        let Some(summary) = read(pattern) else {
            continue;
        };
        // At most 65,536 episodes, and means are stored as multiples of 2^-30: the sum is exact.
        let weight = f64::from(u32::try_from(pattern.episodes.len().max(1)).unwrap_or(u32::MAX));
        max = max.max(summary.max);
        sum += (summary.mean * FIXED_POINT_SCALE).round() * weight;
        weights += weight;
    }
    (weights > 0.0).then(|| Summary {
        max,
        mean: (sum / weights / FIXED_POINT_SCALE * 1e9).round() / 1e9,
    })
}

/// Returns the index of each pattern's cluster leader: the most similar earlier leader, or the
/// pattern itself if no leader is similar enough.
fn leaders(patterns: &[Pattern], similarity: f64) -> Vec<usize> {
    let mut leaders: Vec<usize> = (0..patterns.len()).collect();
    let mut by_dimensions = BTreeMap::<usize, Vec<usize>>::new();
    for (index, pattern) in patterns.iter().enumerate() {
        if let Some(embedding) = &pattern.embedding {
            by_dimensions
                .entry(embedding.len())
                .or_default()
                .push(index);
        }
    }

    for (dimensions, indices) in by_dimensions {
        let embeddings = indices
            .iter()
            .filter_map(|index| patterns[*index].embedding.as_ref());
        let rows = embeddings
            .flat_map(|embedding| quantize(embedding))
            .collect();
        let matrix = EmbeddingMatrix::new(dimensions, rows, similarity);
        for (row, leader) in matrix.leaders().into_iter().enumerate() {
            leaders[indices[row]] = indices[leader];
        }
    }
    leaders
}
