//! What each replica contributes to the current state of a pattern.

use std::collections::BTreeMap;

use super::Pattern;
use crate::model::ids::Text;
use crate::model::opinion::Ratio;

/// The confidence and the texts that one replica holds. Returned by [`Pattern::contributions`].
#[derive(Clone, PartialEq, Debug, Default)]
#[non_exhaustive]
pub struct Contribution {
    /// The id of the replica, or `None` for texts whose author is not recorded.
    pub replica: Option<String>,
    /// Its latest confidence.
    pub confidence: Option<f64>,
    /// The weight of that confidence in the mean.
    pub weight: Option<u32>,
    /// Those of the pattern's `text` and `other_texts` that the replica has written.
    pub texts: Vec<Text>,
}

impl Pattern {
    /// Returns who holds which confidence and which text, in order of replica id.
    pub fn contributions(&self) -> Vec<Contribution> {
        let mut by_replica = BTreeMap::<_, Contribution>::new();
        for opinion in &self.sources.opinions {
            let contribution = by_replica.entry(Some(opinion.replica)).or_default();
            contribution.confidence = opinion.confidence.map(Ratio::get);
            contribution.weight = Some(opinion.weight);
        }
        for (index, text) in self.texts().enumerate() {
            let authors = self
                .sources
                .text_authors
                .iter()
                .filter(|(of, _)| *of == index);
            let mut authors: Vec<_> = authors.map(|(_, author)| Some(*author)).collect();
            if authors.is_empty() {
                authors.push(None);
            }
            for author in authors {
                by_replica
                    .entry(author)
                    .or_default()
                    .texts
                    .push(text.clone());
            }
        }

        let named = by_replica
            .into_iter()
            .map(|(replica, contribution)| Contribution {
                replica: replica.map(|replica| replica.to_string()),
                ..contribution
            });
        named.collect()
    }
}
