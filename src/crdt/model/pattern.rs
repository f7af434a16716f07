//! The read model: resolves a pattern's CRDT entries into the value that applications see.
//!
//! Episodes are unioned and opinions are aggregated. Concurrent descriptions are ranked by evidence
//! weight, then by timestamp, with deterministic tie-breakers.
//!
//! A pattern is grouped into a belief by an embedding that is similar to the one that it shows.
//! Otherwise it would absorb the reports of a meaning that no reader sees.

pub mod contribution;
pub mod large;
pub mod limits;
mod provenance;
pub mod value;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use self::provenance::{Provenance, writes};
use super::description::quote::Quote;
use super::description::{Content, Description};
use super::embedding::{Embedding, are_similar, mean};
use super::entries::Entries;
use super::event::{Entry, Event};
use super::ids::{Digest, Dot, EpisodeId, Label, PatternId, ReplicaId, Text};
use super::metadata::Metadata;
use super::observation::Observation;
use super::opinion::{Opinion, Summary, newest_opinions, summaries, system_time};
use super::part::Part;

/// An immutable map of all patterns in a space by id, returned by the library's `Space::snapshot`.
pub type Snapshot = Arc<BTreeMap<PatternId, Arc<Pattern>>>;

/// A pattern as seen by applications. Identical on all replicas that have the same events.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pattern {
    /// The pattern's id.
    pub id: PatternId,
    /// The episodes that support the pattern.
    pub episodes: BTreeSet<EpisodeId>,
    /// The confidence across replicas, or `None` if no replica has reported a confidence.
    pub confidence: Option<Summary>,
    /// How well the episodes agree.
    pub strength: Option<Summary>,
    /// A short human-readable name.
    pub label: Option<Label>,
    /// The embedding vector.
    pub embedding: Option<Vec<f32>>,
    /// Whether replicas concurrently wrote conflicting descriptions: different texts or metadata,
    /// or embeddings with a cosine similarity below 0.8.
    pub is_conflict: bool,
    /// The latest timestamp written by any replica, in Unix milliseconds.
    #[serde(default, rename = "last_observed")]
    #[doc(hidden)]
    pub observed_at: Option<u64>,
    /// The full text. Among concurrent texts, manual writes win over engine writes, and then the
    /// text with the most evidence wins.
    #[serde(default)]
    pub text: Option<Text>,
    /// The concurrent texts that lost to `text`. Observe the pattern with a new text to replace
    /// them all.
    #[serde(default)]
    pub other_texts: Vec<Text>,
    /// Application-defined metadata. Among different concurrent objects, the object with the most
    /// evidence wins and `is_conflict` is set. [`Pattern::values`] has them all.
    #[serde(default)]
    pub metadata: Option<Metadata>,
    /// What the store needs to combine and filter patterns.
    #[serde(default)]
    #[doc(hidden)]
    pub sources: Box<Sources>,
}

/// Provenance needed to combine patterns into a belief.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Sources {
    /// The newest opinion of each replica.
    pub opinions: Vec<Opinion>,
    /// Whether any episode or description was written manually rather than by an engine.
    #[serde(rename = "is_of_people")]
    pub has_manual_writes: bool,
    /// Whether the only descriptions that count as manual are an engine's that a restore has
    /// brought back, and there is one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_restored_from_engine: bool,
    /// If the pattern shows the mean of concurrent embeddings, the one with the lowest digest.
    first_embedding: Option<Vec<f32>>,
    /// The manually cited episodes. `None` if the pattern has no manual entry, or if
    /// `has_manual_writes` is set and the pattern has no other entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manual_episodes: Option<BTreeSet<EpisodeId>>,
    /// The replicas that have written only texts other than the pattern's `text`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dissenters: Vec<ReplicaId>,
    /// Each index into `text` followed by `other_texts`, with a replica that has written that text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    text_authors: Vec<(usize, ReplicaId)>,
    #[serde(default)]
    provenance: Provenance,
    /// Whether the episodes are listed, sampled or omitted.
    #[serde(default, skip_serializing_if = "EpisodeForm::is_listed")]
    pub form: EpisodeForm,
}

/// Which episodes a [`Pattern`] has in memory: see `pattern/large.rs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum EpisodeForm {
    /// [`Pattern::episodes`] has all episodes. Applications see only this form.
    #[default]
    Listed,
    /// The pattern has this many episodes. [`Pattern::episodes`] has the
    /// [highest](large::sample_size) ones, and those that its texts quote. Which of them were cited
    /// manually is unknown.
    Sampled(usize),
    /// The pattern was read without them.
    Omitted,
}

impl EpisodeForm {
    fn is_listed(&self) -> bool {
        *self == Self::Listed
    }
}

impl Sources {
    /// Whether a user has described the pattern, given that it has no episodes.
    pub fn is_described_manually(&self) -> bool {
        self.has_manual_writes && !self.is_restored_from_engine
    }

    /// Returns whether one of the pattern's episodes was cited manually.
    pub fn is_cited_manually(&self, episode: &impl AsRef<str>) -> bool {
        self.manual_episodes
            .as_ref()
            .map_or(self.has_manual_writes, |manual| {
                manual.contains(episode.as_ref())
            })
    }
}

/// The net effect of some events that have changed no description of a pattern.
#[derive(Debug)]
pub struct Edit {
    /// The most intrusive kind among the events.
    pub kind: EditKind,
    /// The episodes that the events cite, even if a later one removes them. The pattern may have
    /// cited some of them before.
    pub added: BTreeSet<EpisodeId>,
    /// The episodes that the events remove from an entry. Another entry may still cite them.
    pub removed: BTreeSet<EpisodeId>,
    /// The number of all episodes. It can differ from that implied by the two sets, also because
    /// the pattern was changing while it was read.
    pub episode_count: usize,
    /// The current opinions and descriptions.
    pub entries: Entries,
}

/// What the events of an [`Edit`] do, from the least to the most intrusive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum EditKind {
    /// Engines add episodes, and replace their opinions.
    Growth,
    /// Episodes or opinions are removed.
    Removal,
    /// Episodes or opinions are written manually.
    ManualWrite,
}

impl Edit {
    /// Starts an edit without events, of a pattern that ends up with this count and these entries.
    pub fn new(episode_count: usize, entries: Entries) -> Self {
        Self {
            kind: EditKind::Growth,
            added: BTreeSet::new(),
            removed: BTreeSet::new(),
            episode_count,
            entries,
        }
    }

    /// Adds an event, which must name all the episodes that it removes.
    pub fn add(&mut self, event: Event) {
        let removes_manual_entry = event.removes.keys().any(|dot| !dot.actor.is_engine());
        self.removed.extend(event.removed_episodes().cloned());

        let kind = if event.writes.is_empty() {
            EditKind::Removal
        } else if !event.dot.actor.is_engine() {
            EditKind::ManualWrite
        } else if removes_manual_entry || !self.removed.is_empty() {
            EditKind::Removal
        } else {
            EditKind::Growth
        };
        self.kind = self.kind.max(kind);
        self.added.extend(event.writes.episodes);
    }
}

impl Pattern {
    /// Returns the ids of the replicas that have written one of `other_texts`, and not `text`.
    pub fn authors_of_other_texts(&self) -> impl Iterator<Item = String> {
        self.sources.dissenters.iter().map(ToString::to_string)
    }

    /// Returns when the pattern was last observed: the latest time written by any replica, so all
    /// replicas agree on it. Returns `None` if no write has recorded a time, as for a pattern that
    /// has only episodes.
    pub fn last_observed(&self) -> Option<SystemTime> {
        self.observed_at.map(system_time)
    }

    /// Returns the id of each replica that has written a confidence or strength, and when it last
    /// did so. A store reports its own id as the library's `Status::replica`. Any member can forge
    /// these values.
    pub fn observers(&self) -> impl Iterator<Item = (String, SystemTime)> {
        let opinions = self.sources.opinions.iter();
        opinions.map(|opinion| (opinion.replica.to_string(), system_time(opinion.at)))
    }
}

// These methods serve the library, and are not part of its API.
#[doc(hidden)]
impl Pattern {
    /// Resolves entries into a pattern. Calls `content` once for each referenced content blob.
    pub fn read<E>(
        id: PatternId,
        entries: Entries,
        mut content: impl FnMut(&Digest) -> Result<Option<Content>, E>,
    ) -> Result<Self, E> {
        let mut contents = BTreeMap::new();
        for digest in entries.contents() {
            contents.extend(content(&digest)?.map(|content| (digest, content)));
        }

        let opinions: Vec<Opinion> = newest_opinions(entries.opinions()).into_values().collect();
        let (confidence, strength) = summaries(&opinions);
        let (has_manual_writes, manual_episodes) = manual_writes(&entries);
        let provenance = Provenance::read(&entries, |digest| contents.get(digest));
        let mut descriptions = ranked(&entries);
        let meaning = Meaning::read(&mut descriptions, &mut contents);
        let label = best_label(&id, &descriptions);
        let texts = distinct(&descriptions, |description| description.text);
        let metadata = distinct(&descriptions, |description| description.metadata);

        let text_authors = text_authors(&entries, &texts);
        let mut other_texts: Vec<Text> = texts
            .iter()
            .filter_map(|digest| contents.remove(digest)?.into_text())
            .collect();
        // Quotes of different episodes do not contradict each other.
        let has_rival_texts =
            texts.len() > 1 && other_texts.iter().any(|text| Quote::parse(text).is_none());
        Ok(Self {
            id,
            confidence,
            strength,
            label,
            embedding: meaning.embedding,
            is_conflict: !meaning.are_similar || has_rival_texts || metadata.len() > 1,
            observed_at: last_observed(&entries, &opinions),
            text: (!other_texts.is_empty()).then(|| other_texts.remove(0)),
            other_texts,
            metadata: metadata
                .first()
                .and_then(|digest| contents.remove(digest)?.into_metadata()),
            sources: Box::new(Sources {
                opinions,
                has_manual_writes,
                is_restored_from_engine: is_restored_from_engine(&entries),
                first_embedding: meaning.first_embedding,
                manual_episodes,
                dissenters: dissenters(&text_authors),
                text_authors,
                provenance,
                form: EpisodeForm::Listed,
            }),
            episodes: entries.into_episodes(),
        })
    }

    /// Brings an earlier state of a pattern up to date. Returns `None` if the pattern has to be
    /// read again instead.
    pub fn edited(mut self, edit: &Edit) -> Option<Self> {
        // An edit does not say how the list of manual episodes changes.
        let Sources {
            has_manual_writes,
            manual_episodes,
            ..
        } = &*self.sources;
        let is_applicable = match edit.kind {
            EditKind::Growth => !has_manual_writes || manual_episodes.is_some(),
            EditKind::Removal => !has_manual_writes && manual_episodes.is_none(),
            EditKind::ManualWrite => false,
        };
        if !is_applicable {
            return None;
        }

        if let EpisodeForm::Sampled(count) = self.sources.form {
            self.edit_sample(count, edit)?;
        } else {
            self.episodes.extend(edit.added.iter().cloned());
            for episode in &edit.removed {
                self.episodes.remove(episode);
            }
        }

        let opinions = newest_opinions(edit.entries.opinions());
        self.sources.opinions = opinions.into_values().collect();
        (self.confidence, self.strength) = summaries(&self.sources.opinions);
        self.observed_at = last_observed(&edit.entries, &self.sources.opinions);
        self.sources.provenance.update_authors(&edit.entries);

        // The pattern has all the episodes that are left here, so equal counts mean equal sets.
        (self.episode_count() == edit.episode_count).then_some(self)
    }

    /// Returns the pattern that `observation` would create if `replica` wrote it at the time `now`.
    pub fn from_observation(observation: Observation, replica: ReplicaId, now: u64) -> Self {
        let at = observation.at.unwrap_or(now);
        let episode_count = u32::try_from(observation.episodes.len()).unwrap_or(u32::MAX);
        let opinion = observation.opinion.map(|(confidence, strength)| Opinion {
            replica,
            confidence,
            strength,
            weight: observation.weight.unwrap_or(episode_count),
            at,
        });
        let opinions = Vec::from_iter(opinion);
        let (confidence, strength) = summaries(&opinions);
        let description = observation.description.unwrap_or_default();
        let provenance = Provenance::of_new(&description, replica);

        Self {
            id: observation.pattern,
            episodes: observation.episodes,
            confidence,
            strength,
            label: description.label,
            embedding: description.embedding.map(Embedding::into_f32),
            is_conflict: false,
            observed_at: Some(at),
            text: description.text,
            other_texts: Vec::new(),
            metadata: description.metadata,
            sources: Box::new(Sources {
                opinions,
                provenance,
                ..Sources::default()
            }),
        }
    }

    /// Returns a pattern with only the id, the opinions and the time of this one.
    #[must_use]
    pub fn only_opinions(&self) -> Self {
        Self {
            id: self.id.clone(),
            episodes: BTreeSet::new(),
            confidence: self.confidence,
            strength: self.strength,
            label: None,
            embedding: None,
            is_conflict: false,
            observed_at: self.observed_at,
            text: None,
            other_texts: Vec::new(),
            metadata: None,
            sources: Box::new(Sources {
                opinions: self.sources.opinions.clone(),
                ..Sources::default()
            }),
        }
    }

    /// Copies everything except for the episodes.
    #[must_use]
    pub fn without_episodes(&self) -> Self {
        Self {
            id: self.id.clone(),
            episodes: BTreeSet::new(),
            label: self.label.clone(),
            embedding: self.embedding.clone(),
            text: self.text.clone(),
            other_texts: self.other_texts.clone(),
            metadata: self.metadata.clone(),
            sources: Box::new(Sources {
                opinions: self.sources.opinions.clone(),
                has_manual_writes: self.sources.has_manual_writes,
                is_restored_from_engine: self.sources.is_restored_from_engine,
                first_embedding: self.sources.first_embedding.clone(),
                manual_episodes: None,
                dissenters: self.sources.dissenters.clone(),
                text_authors: self.sources.text_authors.clone(),
                provenance: self.sources.provenance.clone(),
                form: EpisodeForm::Listed,
            }),
            ..*self
        }
    }

    /// Iterates over `text` and `other_texts`.
    pub fn texts(&self) -> impl Iterator<Item = &Text> {
        self.text.iter().chain(&self.other_texts)
    }

    /// Drops the texts that quote an episode that `is_kept` rejects.
    pub fn retain_quotes(&mut self, is_kept: impl Fn(&str) -> bool) {
        let others = std::mem::take(&mut self.other_texts);
        let texts = self.text.take().into_iter().chain(others).enumerate();
        let (indexes, texts): (Vec<_>, Vec<_>) = texts
            .filter(|(_, text)| Quote::is_allowed(text, &is_kept))
            .unzip();

        let authors = self.sources.text_authors.iter();
        self.sources.text_authors = authors
            .filter_map(|(old, author)| Some((indexes.binary_search(old).ok()?, *author)))
            .collect();
        let mut texts = texts.into_iter();
        self.text = texts.next();
        self.other_texts = texts.collect();
    }

    /// Combines several patterns. The id and embedding come from the first pattern, and the most
    /// informative label and text win. Only the newest opinion of each replica counts.
    pub fn combine<'a>(patterns: impl Iterator<Item = &'a Self> + Clone) -> Option<Self> {
        let mut combined = patterns.clone().next()?.clone();
        if patterns.clone().nth(1).is_none() {
            return Some(combined);
        }

        let opinions = patterns
            .clone()
            .flat_map(|pattern| &pattern.sources.opinions);
        combined.sources.opinions = newest_opinions(opinions).into_values().collect();
        (combined.confidence, combined.strength) = summaries(&combined.sources.opinions);

        // Collecting merges the sorted sets, which is faster than inserting each episode.
        let episodes = patterns.clone().flat_map(|pattern| &pattern.episodes);
        combined.episodes = episodes.cloned().collect();

        for pattern in patterns.skip(1) {
            combined.is_conflict |= pattern.is_conflict;
            combined.sources.has_manual_writes |= pattern.sources.has_manual_writes;
            combined.observed_at = combined.observed_at.max(pattern.observed_at);
            let is_continuation = Part::of_continuation(&pattern.id).is_some();
            if !is_continuation
                && pattern.label_score() > combined.label_score()
                && let Some(label) = &pattern.label
            {
                combined.label = Some(label.clone());
                let provenance = &mut combined.sources.provenance;
                provenance.copy_labels(&pattern.sources.provenance, label);
            }
            let text_score =
                |pattern: &Self| letters(pattern.text.as_ref().map_or("", Text::as_str));
            if text_score(pattern) > text_score(&combined) {
                combined.text.clone_from(&pattern.text);
                combined.other_texts.clone_from(&pattern.other_texts);
                combined
                    .sources
                    .text_authors
                    .clone_from(&pattern.sources.text_authors);
            }
        }
        Some(combined)
    }

    /// Scores how informative the label is: whether it is plain words, then its letter count. Some
    /// engines use ids and hashes as labels.
    fn label_score(&self) -> (bool, usize) {
        const HASH_LENGTH_MIN: usize = 8;
        let label = self.label.as_ref().map_or("", Label::as_str);
        let is_hash = |word: &str| {
            let has_digit = word.contains(|c: char| c.is_ascii_digit());
            word.len() >= HASH_LENGTH_MIN
                && has_digit
                && word.chars().all(|c| c.is_ascii_hexdigit())
        };
        let has_hash = label.split(|c: char| !c.is_alphanumeric()).any(is_hash);
        (
            !label.is_empty() && !has_hash && label != self.id.as_str(),
            letters(label),
        )
    }

    /// Returns the embedding used to group this pattern into a belief. Unlike the weighted mean, it
    /// is stable as evidence accumulates.
    pub fn meaning(&self) -> Option<&[f32]> {
        self.sources
            .first_embedding
            .as_ref()
            .or(self.embedding.as_ref())
            .map(Vec::as_slice)
    }
}

/// The result of merging a pattern's concurrent embeddings.
struct Meaning {
    are_similar: bool,
    embedding: Option<Vec<f32>>,
    /// See [`Sources::first_embedding`].
    first_embedding: Option<Vec<f32>>,
}

impl Meaning {
    /// Takes the embedding from `contents`. If the [`ranked`] descriptions differ in meaning, moves
    /// those of the one that is shown to the front.
    fn read(descriptions: &mut [&Description], contents: &mut BTreeMap<Digest, Content>) -> Self {
        let (are_similar, mean) = compare_embeddings(descriptions, contents);
        let lowest = descriptions.iter().filter_map(|d| d.embedding).min();
        if !are_similar {
            // Engines write the weight 0. All nodes add further evidence to the meaning with the
            // lowest digest, so its time must not decide.
            descriptions.sort_by_key(|d| (d.weight == 0).then_some(d.embedding != lowest));
        }

        let vectors = distinct(descriptions, |description| description.embedding);
        let first = lowest.as_ref().filter(|_| mean.is_some());
        let first_embedding = first
            .and_then(|digest| Some(contents.get(digest)?.clone().into_embedding()?.into_f32()));
        let mut best = vectors
            .iter()
            .filter_map(|digest| contents.remove(digest)?.into_embedding());
        let embedding = mean.or_else(|| best.next().map(Embedding::into_f32));

        Self {
            are_similar,
            embedding,
            first_embedding,
        }
    }
}

impl Entries {
    /// Returns the digest of [`Pattern::text`].
    pub fn shown_text(&self) -> Option<Digest> {
        ranked(self).into_iter().find_map(|each| each.text)
    }
}

/// Returns [`Sources::has_manual_writes`] and [`Sources::manual_episodes`].
fn manual_writes(entries: &Entries) -> (bool, Option<BTreeSet<EpisodeId>>) {
    let has_manual_writes = entries.iter().any(|(dot, entry)| {
        let has_content = !entry.episodes.is_empty() || entry.description.is_some();
        !dot.actor.is_engine() && has_content
    });
    let has_entry = |is_engine| {
        let mut dots = entries.iter().map(|(dot, _)| dot);
        dots.any(|dot| dot.actor.is_engine() == is_engine)
    };
    let manual_episodes = (has_entry(false) && (has_entry(true) || !has_manual_writes))
        .then(|| entries.manual_entries().episodes());

    (has_manual_writes, manual_episodes)
}

/// Returns [`Sources::is_restored_from_engine`].
fn is_restored_from_engine(entries: &Entries) -> bool {
    let is_manual =
        |(dot, entry): &(&Dot, &Entry)| !dot.actor.is_engine() && entry.description.is_some();
    let mut manual = entries.iter().filter(is_manual).peekable();
    manual.peek().is_some() && manual.all(|(dot, _)| entries.is_from_engine(dot))
}

/// Prefers a real label, because some applications fall back to using the id as the label.
fn best_label(id: &PatternId, descriptions: &[&Description]) -> Option<Label> {
    let mut labels = descriptions
        .iter()
        .filter_map(|description| description.label.as_ref());
    let real = labels.clone().find(|label| label.as_str() != id.as_str());
    real.or(labels.next()).cloned()
}

/// Returns the descriptions, ranked by evidence and then by recency.
fn ranked(entries: &Entries) -> Vec<&Description> {
    let mut descriptions: Vec<&Description> = entries.descriptions().collect();
    descriptions.sort_by_key(|d| {
        let at = d.stamp.map(|stamp| stamp.at);
        (
            Reverse(d.weight),
            Reverse(at),
            d.embedding,
            d.label.clone(),
            d.text,
            d.metadata,
        )
    });
    descriptions
}

/// Returns the latest time among the descriptions in `entries` and `opinions`.
fn last_observed(entries: &Entries, opinions: &[Opinion]) -> Option<u64> {
    let stamps = entries
        .descriptions()
        .filter_map(|description| Some(description.stamp?.at));
    opinions
        .iter()
        .map(|opinion| opinion.at)
        .chain(stamps)
        .max()
}

/// Returns the sorted pairs of an index into `texts` and an author of that text.
fn text_authors(entries: &Entries, texts: &[Digest]) -> Vec<(usize, ReplicaId)> {
    let authors =
        writes(entries, |description| description.text.as_ref()).filter_map(|(digest, author)| {
            Some((texts.iter().position(|text| text == digest)?, author?))
        });
    let mut authors: Vec<_> = authors.collect();
    authors.sort_unstable();
    authors.dedup();
    authors
}

/// Returns the replicas that have written a text, but not the first.
fn dissenters(text_authors: &[(usize, ReplicaId)]) -> Vec<ReplicaId> {
    let authors = text_authors.iter().map(|(_, author)| *author);
    let others = authors.filter(|author| text_authors.binary_search(&(0, *author)).is_err());
    others.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns the distinct digests of one description part, in ranking order.
fn distinct(sorted: &[&Description], part: fn(&Description) -> Option<Digest>) -> Vec<Digest> {
    let digests = sorted.iter().filter_map(|description| part(description));
    // Most patterns have one description, and are read without allocating the set.
    let mut seen = BTreeSet::new();
    digests
        .filter(|digest| sorted.len() == 1 || seen.insert(*digest))
        .collect()
}

/// Returns whether all embeddings are similar to the first, and their mean if they are similar but
/// not identical.
fn compare_embeddings(
    descriptions: &[&Description],
    contents: &BTreeMap<Digest, Content>,
) -> (bool, Option<Vec<f32>>) {
    let weighted_embedding =
        |description: &&Description| match contents.get(&description.embedding?)? {
            Content::Embedding(embedding) => Some((embedding, description.weight)),
            _ => None,
        };
    let embeddings: Vec<(&Embedding, u32)> =
        descriptions.iter().filter_map(weighted_embedding).collect();

    let mut others = embeddings
        .iter()
        .skip(1)
        .filter(|(other, _)| *other != embeddings[0].0)
        .peekable();
    let are_identical = others.peek().is_none();
    let are_similar = others.all(|(other, _)| are_similar(embeddings[0].0, other));
    (
        are_similar,
        (!are_identical && are_similar).then(|| mean(&embeddings)),
    )
}

fn letters(text: &str) -> usize {
    text.chars().filter(|c| c.is_alphabetic()).count()
}
