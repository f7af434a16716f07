//! The conflicts of a space, including the deprecated [`Conflict::Episodes`].

use std::cmp::Reverse;
use std::collections::BTreeMap;

use consilience_crdt::model::{Pattern, PatternId};

use super::groups::by_evidence;
use crate::similarity::{quantize, similarity};
use crate::store::Inspector;
use crate::writer::Result;

/// An episode cited by more patterns than this, such as a bulk import, is not evidence that two
/// patterns are related.
const CITING_MAX: usize = 50;
/// The cosine similarity below which embeddings differ in meaning, as in [`Pattern::is_conflict`].
const CONFLICT_THRESHOLD: f64 = 0.8;

/// A disagreement that an application or user should review.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Conflict {
    /// Nodes concurrently wrote different embeddings or texts for this pattern. To resolve the
    /// conflict, observe the pattern again with an embedding or a text.
    Descriptions(PatternId),
    /// Two patterns cite mostly the same episodes, but the cosine similarity of their embeddings is
    /// below 0.8.
    #[deprecated(
        note = "one conversation can support several patterns, so this is not a conflict; ignore it"
    )]
    Episodes {
        /// The patterns.
        patterns: [PatternId; 2],
        /// The number of episodes that both patterns cite, which is at least half of their union.
        /// Episodes cited by more than 50 patterns are ignored.
        shared: usize,
    },
}

impl Inspector<'_> {
    /// Lists conflicts, most important first: patterns with conflicting descriptions, then pairs of
    /// dissimilar patterns that cite the same episodes.
    ///
    /// Reads all patterns into memory.
    pub fn conflicts(&self) -> Result<Vec<Conflict>> {
        let mut patterns = self.space.iter().collect::<Result<Vec<_>, _>>()?;
        patterns.sort_by(by_evidence);
        let conflicting = patterns.iter().filter(|pattern| pattern.is_conflict);
        let conflicting = conflicting.map(|pattern| Conflict::Descriptions(pattern.id.clone()));
        Ok(conflicting.chain(episode_conflicts(&patterns)).collect())
    }
}

/// Finds dissimilar pairs that share at least half of their episodes, largest overlap first.
fn episode_conflicts(patterns: &[Pattern]) -> impl Iterator<Item = Conflict> {
    let mut citing = BTreeMap::<_, Vec<usize>>::new();
    for (index, pattern) in patterns.iter().enumerate() {
        for episode in &pattern.episodes {
            citing.entry(episode).or_default().push(index);
        }
    }
    citing.retain(|_, patterns| patterns.len() <= CITING_MAX);

    let count = |pattern: &Pattern| {
        pattern
            .episodes
            .iter()
            .filter(|episode| citing.contains_key(episode))
            .count()
    };
    let counts: Vec<usize> = patterns.iter().map(count).collect();

    let mut conflicts = Vec::new();
    for (index, pattern) in patterns.iter().enumerate() {
        let mut shared = BTreeMap::<usize, usize>::new();
        for others in pattern
            .episodes
            .iter()
            .filter_map(|episode| citing.get(episode))
        {
            let earlier = others.iter().take_while(|other| **other < index);
            for other in earlier {
                *shared.entry(*other).or_default() += 1;
            }
        }

        for (other, shared) in shared {
            let union_size = counts[other] + counts[index] - shared;
            let other = &patterns[other];
            if 2 * shared >= union_size && are_different(other, pattern) {
                conflicts.push((shared, [other.id.clone(), pattern.id.clone()]));
            }
        }
    }

    conflicts.sort_by_key(|(shared, _)| Reverse(*shared));
    let conflict = |(shared, patterns)| Conflict::Episodes { patterns, shared };
    conflicts.into_iter().map(conflict)
}

/// Returns whether both patterns have embeddings of the same dimension that are not similar.
fn are_different(a: &Pattern, b: &Pattern) -> bool {
    let (Some(a), Some(b)) = (&a.embedding, &b.embedding) else {
        return false;
    };
    a.len() == b.len() && similarity(&quantize(a), &quantize(b), CONFLICT_THRESHOLD).is_none()
}
