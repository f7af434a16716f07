//! The [`Observation`] builder, and its validation and conversion into a model change.
//!
//! The builder methods never fail. All values are validated together when the observation is
//! stored.

use std::collections::BTreeSet;
use std::time::SystemTime;

use consilience_crdt::model::{
    self, Embedding, EpisodeId, Invalid, Label, Metadata, NewDescription, PatternId, Quote, Ratio,
    Text,
};
use serde::Serialize;

use crate::error::{Error, Result};
use crate::platform::environment;
use crate::writer::milliseconds;

/// A write to one pattern, typically the result of a consolidation run.
///
/// A label, text, metadata or vector replaces only the values that this replica has seen: its own,
/// and those that it has received. Concurrent writes on other replicas are not overwritten.
///
/// ```
/// # use consilience::Observation;
/// let observation = Observation::new("walks-after-rain")
///     .episodes(["ep-17", "ep-42"])
///     .embedding("walks after rain", &[0.1, 0.7, -0.2])
///     .confidence(0.8)
///     .strength(0.5);
/// ```
///
/// Values are checked when the observation is stored.
///
/// # JSON
///
/// From JSON and other human-readable formats, an observation deserializes the fields of
/// [`Store::load_observations`](crate::Store::load_observations), of which only `pattern` or `id`
/// is required. Any other field is an error, and so is `space`, because the program chooses that.
/// The values are then stored like those of the methods below. Unlike in a file, the id of a new
/// pattern is not normalized.
///
/// ```
/// # use consilience::Observation;
/// let json = r#"{"pattern": "tea", "episodes": ["ep-1"], "confidence": 0.8}"#;
/// let expected = Observation::new("tea").episodes(["ep-1"]).confidence(0.8);
/// assert_eq!(serde_json::from_str::<Observation>(json)?, expected);
/// # Ok::<(), serde_json::Error>(())
/// ```
///
/// An observation serializes in another form, which has all fields. Input with the key `is_int8` is
/// read in that form, in which unknown fields are ignored.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Observation {
    pub(crate) pattern: String,
    pub(crate) episodes: Vec<String>,
    pub(crate) label: Option<String>,
    pub(crate) text: Option<String>,
    /// The metadata, serialized as JSON.
    pub(crate) metadata: Option<String>,
    pub(crate) embedding: Option<Vec<f32>>,
    pub(crate) is_int8: bool,
    pub(crate) confidence: Option<f64>,
    pub(crate) strength: Option<f64>,
    pub(crate) weight: Option<u32>,
    pub(crate) at: Option<SystemTime>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) episode_times: Vec<(String, SystemTime)>,
}

impl Observation {
    /// Creates an empty observation of the pattern with this id.
    pub fn new(pattern: impl AsRef<str>) -> Self {
        Self {
            pattern: pattern.as_ref().into(),
            ..Self::default()
        }
    }

    /// Adds episodes that support the pattern. Its existing episodes are kept.
    #[must_use]
    pub fn episodes<E: AsRef<str>>(mut self, episodes: impl IntoIterator<Item = E>) -> Self {
        self.episodes
            .extend(episodes.into_iter().map(|episode| episode.as_ref().into()));
        self
    }

    /// Tells a [`Feed`](crate::Feed) when episodes of this observation happened. An episode from
    /// before a removal never counts toward the return of the removed pattern, and one from before
    /// an [erasure of the space](crate::Maintenance::erase_space) is not stored.
    ///
    /// The other episodes have the [time of the observation](Self::at). This method adds no
    /// episodes, and the times are not stored.
    #[must_use]
    pub fn episode_times<E: AsRef<str>>(
        mut self,
        times: impl IntoIterator<Item = (E, SystemTime)>,
    ) -> Self {
        let times = times.into_iter();
        self.episode_times
            .extend(times.map(|(episode, time)| (episode.as_ref().into(), time)));
        self
    }

    /// Sets both the [label](Self::label()) and the [vector](Self::vector()).
    #[must_use]
    pub fn embedding(self, label: impl AsRef<str>, vector: &[f32]) -> Self {
        self.label(label).vector(vector)
    }

    /// Sets a human-readable name of up to 256 bytes, replacing the label that this replica has
    /// seen.
    #[must_use]
    pub fn label(mut self, label: impl AsRef<str>) -> Self {
        self.label = Some(label.as_ref().into());
        self
    }

    /// Sets the full text of the pattern, replacing the text that this replica has seen. The text
    /// is stored verbatim. It can be up to 64 KiB long and must not contain NUL characters.
    #[must_use]
    pub fn text(mut self, text: impl AsRef<str>) -> Self {
        self.text = Some(text.as_ref().into());
        self
    }

    /// Cites `episode`, and sets the [text](Self::text) to the first 2,000 characters of its
    /// `words`. **Those words are copied to every node.**
    ///
    /// The text disappears when the episode is [retracted](crate::Maintenance::retract_episodes),
    /// and a [`Feed`](crate::Feed) then stores the next quote that is reported. A last line of the
    /// stored text names the episode: [`BeliefSummary::text`](crate::BeliefSummary::text) omits it.
    #[must_use]
    pub fn quote(self, episode: impl AsRef<str>, words: impl AsRef<str>) -> Self {
        self.text(Quote::format(episode.as_ref(), words.as_ref()))
            .episodes([episode])
    }

    /// Sets application-defined metadata, replacing all metadata that this replica has seen.
    ///
    /// `fields` can be a map, a struct or any other value that serializes to a JSON object of up to
    /// 16 KiB. [`Space::query`] can filter by its fields.
    ///
    /// [`Space::query`]: crate::Space::query
    #[must_use]
    pub fn metadata(mut self, fields: impl Serialize) -> Self {
        // A serialization failure leaves an empty string, which validation rejects later.
        self.metadata = Some(serde_json::to_string(&fields).unwrap_or_default());
        self
    }

    /// Sets the embedding for vector search, replacing the one that this replica has seen.
    #[must_use]
    pub fn vector(mut self, vector: &[f32]) -> Self {
        self.embedding = Some(vector.into());
        self
    }

    /// Quantizes the vector to one byte per dimension instead of four. The error is at most 1/254
    /// of the largest value.
    #[must_use]
    pub fn int8(mut self) -> Self {
        self.is_int8 = true;
        self
    }

    /// Sets the confidence that the pattern is true, from 0 to 1. A value outside that range is
    /// invalid, unless it is a rounding error such as 1.0000001.
    #[must_use]
    pub fn confidence(mut self, confidence: f64) -> Self {
        self.confidence = Some(confidence);
        self
    }

    /// Sets how well the episodes agree with each other, from 0 to 1. Defaults to the confidence.
    ///
    /// The strength is stored and averaged like the confidence, and affects nothing else.
    #[must_use]
    pub fn strength(mut self, strength: f64) -> Self {
        self.strength = Some(strength);
        self
    }

    /// Sets the amount of evidence behind the confidence, which weights the mean over all replicas.
    ///
    /// Defaults to the number of episodes that this replica has reported together with a
    /// confidence. An episode may not be counted if another replica observed it first. Without a
    /// confidence, the weight applies to the description.
    #[must_use]
    pub fn weight(mut self, weight: u32) -> Self {
        self.weight = Some(weight);
        self
    }

    /// Sets the time of the observation. Defaults to the current time.
    ///
    /// Values that this replica wrote with a later time are kept. Between opinions with equal
    /// times, the higher weight wins, then the higher confidence, then the higher strength.
    /// Episodes alone have no timestamp.
    #[must_use]
    pub fn at(mut self, time: SystemTime) -> Self {
        self.at = Some(time);
        self
    }

    /// Removes the times of the episodes, and returns them in milliseconds since the Unix epoch.
    pub(crate) fn take_episode_times(&mut self) -> impl Iterator<Item = (String, u64)> + use<> {
        let times = std::mem::take(&mut self.episode_times).into_iter();
        times.map(|(episode, time)| (episode, milliseconds(time)))
    }

    /// Whether the observation has a label, a text, an embedding or metadata.
    pub(super) fn is_described(&self) -> bool {
        let has_label_or_text = self.label.is_some() || self.text.is_some();
        has_label_or_text || self.embedding.is_some() || self.metadata.is_some()
    }

    /// Lists the fields that will be dropped because they depend on a field that is not set.
    pub(crate) fn dropped_fields(&self) -> impl Iterator<Item = &'static str> {
        let has_opinion = self.confidence.or(self.strength).is_some();
        let is_bare = !has_opinion && !self.is_described();
        let weight = self.weight.map(|_| "weight (needs confidence)");
        let at = self.at.map(|_| "at (needs confidence or text)");
        weight.into_iter().chain(at).filter(move |_| is_bare)
    }

    /// Converts the observation into a change, paired with the current time in milliseconds.
    pub(crate) fn into_change(self) -> Result<(model::Change, u64)> {
        Ok((
            model::Change::Observe(self.validate()?),
            milliseconds(environment::now()),
        ))
    }

    /// Validates all fields. Errors for invalid values include the pattern id.
    pub(crate) fn validate(self) -> Result<model::Observation> {
        let id = PatternId::new(&self.pattern)?;
        let checked = self.validate_values(id.clone());
        checked.map_err(|error| Error::from(error).context(&format!("pattern \"{id}\"")))
    }

    fn validate_values(self, pattern: PatternId) -> Result<model::Observation, Invalid> {
        let episodes = self.episodes.iter().map(|id| EpisodeId::new(id));
        let embedding = |mut values: Vec<f32>| {
            // Normalize -0.0, which equals 0.0 but would encode and hash differently.
            for value in &mut values {
                *value = if *value == 0.0 { 0.0 } else { *value };
            }
            if self.is_int8 {
                Embedding::int8(&values)
            } else {
                Embedding::from_f32(values)
            }
        };

        let description = NewDescription {
            label: self.label.as_deref().map(Label::new).transpose()?,
            embedding: self.embedding.map(embedding).transpose()?,
            text: self.text.as_deref().map(Text::new).transpose()?,
            metadata: self
                .metadata
                .as_deref()
                .map(Metadata::from_json)
                .transpose()?,
        };
        let confidence = self.confidence.map(Ratio::new).transpose()?;
        let strength = self.strength.map(Ratio::new).transpose()?;
        Ok(model::Observation {
            pattern,
            episodes: episodes.collect::<Result<_, _>>()?,
            description: Some(description).filter(|new| *new != NewDescription::default()),
            opinion: strength
                .or(confidence)
                .map(|strength| (confidence, strength)),
            weight: self.weight,
            at: self.at.map(milliseconds),
        })
    }
}

/// Logs the [dropped fields](Observation::dropped_fields) of a batch of observations.
pub(crate) fn warn_about_dropped(fields: BTreeSet<&'static str>) {
    if !fields.is_empty() {
        let fields = Vec::from_iter(fields).join(", ");
        tracing::warn!("ignored observation fields: {fields}");
    }
}
