//! Serializes the results of reads without the store's internal fields.

use std::collections::BTreeSet;

use consilience_crdt::model::{EpisodeId, Label, Metadata, Pattern, PatternId, Summary, Text};
use jiff::Timestamp;
use serde::{Serialize, Serializer};

use crate::beliefs::BeliefSummary;
use crate::feed::Report;
use crate::store::{BeliefHit, Change, Hit};

/// A view of a [`Pattern`] that serializes only what an application can read. [`Hit`] and
/// [`Change`] serialize their patterns in this form.
///
/// The keys are the pattern's public fields, and `last_observed`, a timestamp in RFC 3339. A field
/// without a value is null. The pattern's own serialized form has internal fields too, which let it
/// deserialize.
///
/// ```
/// # use consilience::{Observation, PlainPattern, Store};
/// # let space = Store::in_memory()?.space("default")?;
/// space.observe(Observation::new("tea").episodes(["ep-1"]).confidence(0.8))?;
/// let tea = space.get("tea")?.expect("it was just written");
///
/// let json = serde_json::to_value(PlainPattern::from(&tea))?;
/// assert_eq!(json["id"], "tea");
/// assert_eq!(json["confidence"], serde_json::json!({ "max": 0.8, "mean": 0.8 }));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct PlainPattern<'a> {
    id: &'a PatternId,
    episodes: &'a BTreeSet<EpisodeId>,
    confidence: Option<Summary>,
    strength: Option<Summary>,
    label: Option<&'a Label>,
    text: Option<&'a Text>,
    other_texts: &'a [Text],
    metadata: Option<&'a Metadata>,
    embedding: Option<&'a [f32]>,
    is_conflict: bool,
    last_observed: Option<Timestamp>,
}

impl<'a> From<&'a Pattern> for PlainPattern<'a> {
    fn from(pattern: &'a Pattern) -> Self {
        let last_observed = pattern.last_observed();
        Self {
            id: &pattern.id,
            episodes: &pattern.episodes,
            confidence: pattern.confidence,
            strength: pattern.strength,
            label: pattern.label.as_ref(),
            text: pattern.text.as_ref(),
            other_texts: &pattern.other_texts,
            metadata: pattern.metadata.as_ref(),
            embedding: pattern.embedding.as_deref(),
            is_conflict: pattern.is_conflict,
            last_observed: last_observed.and_then(|time| time.try_into().ok()),
        }
    }
}

#[derive(Serialize)]
#[serde(rename = "Hit")]
struct PlainHit<'a> {
    pattern: PlainPattern<'a>,
    score: f32,
}

impl Serialize for Hit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let hit = PlainHit {
            pattern: PlainPattern::from(&self.pattern),
            score: self.score,
        };
        hit.serialize(serializer)
    }
}

#[derive(Serialize)]
#[serde(rename = "Change", tag = "change", rename_all = "snake_case")]
enum PlainChange<'a> {
    Updated { pattern: PlainPattern<'a> },
    Removed { id: &'a PatternId },
    Reset,
}

impl Serialize for Change {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let change = match self {
            Self::Updated(pattern) => PlainChange::Updated {
                pattern: pattern.into(),
            },
            Self::Removed(id) => PlainChange::Removed { id },
            Self::Reset => PlainChange::Reset,
        };
        change.serialize(serializer)
    }
}

#[derive(Serialize)]
#[serde(rename = "BeliefSummary")]
struct PlainBelief<'a> {
    id: &'a str,
    patterns: Vec<&'a PatternId>,
    episode_count: usize,
    sample: &'a BTreeSet<EpisodeId>,
    confidence: Option<Summary>,
    strength: Option<Summary>,
    label: Option<&'a Label>,
    text: Option<&'a str>,
    metadata: Option<&'a Metadata>,
    embedding: Option<&'a [f32]>,
    last_observed: Option<Timestamp>,
}

impl Serialize for BeliefSummary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let pattern = PlainPattern::from(&self.pattern);
        let belief = PlainBelief {
            id: self.id(),
            patterns: self.patterns().collect(),
            episode_count: self.episode_count,
            sample: pattern.episodes,
            confidence: pattern.confidence,
            strength: pattern.strength,
            label: pattern.label,
            text: self.text(),
            metadata: pattern.metadata,
            embedding: pattern.embedding,
            last_observed: pattern.last_observed,
        };
        belief.serialize(serializer)
    }
}

#[derive(Serialize)]
#[serde(rename = "BeliefHit")]
struct PlainBeliefHit<'a> {
    belief: &'a BeliefSummary,
    score: f32,
}

impl Serialize for BeliefHit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let hit = PlainBeliefHit {
            belief: &self.belief,
            score: self.score,
        };
        hit.serialize(serializer)
    }
}

#[derive(Serialize)]
#[serde(rename = "Report")]
struct PlainReport<'a> {
    changed: usize,
    refused: Vec<Refusal<'a>>,
    before_erasure: usize,
}

#[derive(Serialize)]
struct Refusal<'a> {
    pattern: &'a str,
    error: String,
}

impl Serialize for Report {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let refused = self.refused.iter().map(|(pattern, error)| Refusal {
            pattern,
            error: error.to_string(),
        });
        let report = PlainReport {
            changed: self.changed,
            refused: refused.collect(),
            before_erasure: self.before_erasure,
        };
        report.serialize(serializer)
    }
}
