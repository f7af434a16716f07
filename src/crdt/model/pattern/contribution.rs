//! What each replica contributes to the current state of a pattern.

use std::collections::BTreeMap;

use super::Pattern;
use super::value::{FieldValue, WrittenValue};
use crate::model::ids::{ReplicaId, Text};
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
    /// Returns every current value with its author, including the concurrent values that the
    /// pattern's fields hide or average. A value appears once for each replica that wrote it.
    ///
    /// The list is in the order of [`Field`](super::value::Field), and a value that the pattern
    /// shows precedes its rivals. A belief lists each field of the member from which it takes that
    /// field.
    pub fn values(&self) -> Vec<WrittenValue> {
        let mut writes = Vec::new();
        for opinion in &self.sources.opinions {
            let confidence = opinion
                .confidence
                .map(Ratio::get)
                .map(FieldValue::Confidence);
            let strength = opinion.own_strength().map(FieldValue::Strength);
            let values = confidence.into_iter().chain(strength);
            writes.extend(values.map(|value| (value, Some(opinion.replica))));
        }
        for (text, author) in self.text_writes() {
            writes.push((FieldValue::Text(text.clone()), author));
        }
        let shown = [
            self.label.clone().map(FieldValue::Label),
            self.embedding.clone().map(FieldValue::Embedding),
            self.metadata.clone().map(FieldValue::Metadata),
        ];
        for value in shown.iter().flatten() {
            writes.extend(self.sources.provenance.writes(value));
        }

        writes.sort_by_key(|(value, _)| value.field());
        let named = writes.into_iter().map(|(value, author)| WrittenValue {
            value,
            replica: author.map(|replica| replica.to_string()),
        });
        named.collect()
    }

    /// Returns who holds which confidence and which text, in order of replica id.
    pub fn contributions(&self) -> Vec<Contribution> {
        let mut by_replica = BTreeMap::<_, Contribution>::new();
        for opinion in &self.sources.opinions {
            let contribution = by_replica.entry(Some(opinion.replica)).or_default();
            contribution.confidence = opinion.confidence.map(Ratio::get);
            contribution.weight = Some(opinion.weight);
        }
        for (text, author) in self.text_writes() {
            let contribution = by_replica.entry(author).or_default();
            contribution.texts.push(text.clone());
        }

        let named = by_replica
            .into_iter()
            .map(|(replica, contribution)| Contribution {
                replica: replica.map(|replica| replica.to_string()),
                ..contribution
            });
        named.collect()
    }

    /// Returns each text with each of its authors, or with `None` if it has no recorded author.
    fn text_writes(&self) -> Vec<(&Text, Option<ReplicaId>)> {
        let mut writes = Vec::new();
        for (index, text) in self.texts().enumerate() {
            let authors = self.sources.text_authors.iter();
            let mut authors = authors.filter(|(of, _)| *of == index).peekable();
            if authors.peek().is_none() {
                writes.push((text, None));
            }
            writes.extend(authors.map(|(_, author)| (text, Some(*author))));
        }
        writes
    }
}
