//! Imports plain observations from JSON written by a consolidation engine or by hand.
//!
//! All observations are validated and spooled first, then written to each space in batches.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{Change, EpisodeId, Invalid, Key, Metadata, Pattern, SpaceName};
use consilience_crdt::replica::Position;
use serde::Deserialize;
use serde_json::{Map, Value};
use unicode_normalization::UnicodeNormalization;

use super::lines::Header;
use super::spool::Spool;
use super::values::Values;
use super::{Loaded, count_changed};
use crate::error::Result;
use crate::json::{Episode, Time};
use crate::platform::threads::join;
use crate::store::{Observation, Space, Store};

/// The observations for a space are stored in one batch if they have up to this many bytes.
const SINGLE_BATCH_BYTES: u64 = 4 * 1024 * 1024;
/// More observations are stored in batches of about this many bytes. With its events and index
/// rows, a batch takes ten times as much memory.
const BATCH_BYTES: u64 = 512 * 1024;

/// The spooled observations for one space: the position and pattern key of each.
#[derive(Default)]
struct Pending {
    positions: Vec<Position>,
    patterns: Vec<Key>,
}

#[derive(Deserialize)]
struct Line {
    #[serde(alias = "Space")]
    space: Option<String>,
    #[serde(alias = "Pattern")]
    pattern: Option<String>,
    #[serde(alias = "Label")]
    label: Option<String>,
    #[serde(alias = "Text")]
    text: Option<String>,
    #[serde(alias = "Embedding")]
    embedding: Option<Vec<f32>>,
    #[serde(alias = "Episodes")]
    episodes: Option<Vec<Episode>>,
    #[serde(alias = "Strength")]
    strength: Option<f64>,
    #[serde(alias = "Confidence")]
    confidence: Option<f64>,
    #[serde(alias = "Last_consolidated")]
    last_consolidated: Option<Time>,
    /// Filled from [`MetadataField`].
    #[serde(skip)]
    metadata: Option<Metadata>,
}

/// The field that stands in for `pattern`.
#[derive(Deserialize)]
struct IdField {
    id: Option<Value>,
}

/// The field that stands in for `episodes`.
#[derive(Deserialize)]
struct SourceEpisodesField {
    source_episodes: Option<Vec<Episode>>,
}

/// The fields that [`Line`] leaves to further passes. Other programs use these names for values of
/// any kind, and even repeat them, which must not make an otherwise complete line fail.
const DEFERRED: [&str; 4] = ["id", "source_episodes", "metadata", "Metadata"];

/// The metadata of a line. Other programs use this field for values of any kind, so it is parsed
/// in a second pass that ignores everything but JSON objects.
#[derive(Deserialize)]
struct MetadataField {
    #[serde(alias = "Metadata")]
    metadata: Option<Map<String, Value>>,
}

impl MetadataField {
    /// The entry in [`Loaded::unknown_fields`] for a value that is not a JSON object.
    const IGNORED: &str = "metadata (needs a JSON object of up to 16 KiB)";

    /// Reads the metadata of the line `text`. Fails if it is an object above [`Metadata::MAX`].
    fn read(text: &[u8], values: &mut Values<'_>) -> Result<Option<Metadata>> {
        if let Ok(Self { metadata }) = serde_json::from_slice(text) {
            match metadata.as_ref().map(Metadata::new).transpose() {
                Ok(metadata) => return Ok(metadata),
                Err(error @ Invalid::Length { .. }) => return Err(values.error(error)),
                Err(_) => {}
            }
        }
        values.unknown_fields.insert(Self::IGNORED.into());
        Ok(None)
    }
}

impl Store {
    /// Imports observations from JSON objects, given one per line, pretty-printed, or in an array.
    ///
    /// Nothing is stored unless the entire input is valid. Observations are then written in batches
    /// of up to 4 MiB; if that is interrupted, load them again.
    ///
    /// Each object needs `pattern`, `episodes` and `confidence`, or just `pattern` and `text`. The
    /// optional fields are `last_consolidated`, `space`, `label`, `embedding`, `strength`, `text`
    /// and `metadata`. `last_consolidated` is a timestamp such as `2026-11-01T00:00:00Z`, a date
    /// such as `2026-11-01` for midnight in UTC, or Unix time in seconds (9 or 10 digits) or
    /// milliseconds (13 digits). `id` can replace `pattern`, and `source_episodes` can replace
    /// `episodes`.
    ///
    /// Other fields are ignored and listed in [`Loaded::unknown_fields`], as is `metadata` that is
    /// not a JSON object. An object above 16 KiB is an error.
    ///
    /// The ids of new patterns are normalized to Unicode NFC, so that an id with accents is the
    /// same on every system. The methods of [`Space`] also find such a pattern by the id as loaded.
    pub fn load_observations(
        &self,
        input: &mut dyn BufRead,
        space: Option<&str>,
    ) -> Result<Vec<Loaded>> {
        let mut values = Values::new(input);
        let mut spool = self.spool();
        let mut spaces = BTreeMap::<SpaceName, Pending>::new();
        while let Some(text) = values.next_value()? {
            let parsed = values.parse_except(&text, &DEFERRED, |mut line: Line, mut deferred| {
                let id = line.complete(&text, &mut deferred)?;
                Ok((id, line, deferred))
            });
            let (id, mut line, deferred) = parsed.map_err(|error| {
                let is_dump = serde_json::from_slice::<Header>(&text).is_ok();
                let what = "this is a dump, not a file of observations";
                if is_dump { values.error(what) } else { error }
            })?;
            for field in deferred {
                if field.eq_ignore_ascii_case("metadata") {
                    line.metadata = MetadataField::read(&text, &mut values)?;
                } else {
                    values.unknown_fields.insert(field);
                }
            }

            let name = SpaceName::new(space.or(line.space.as_deref()).unwrap_or("default"));
            let name = name.map_err(|error| values.error(error))?;
            let id = self.normalize_id(&name, &id);
            let id = id.map_err(|what| values.error(what))?;
            if line.label.is_none() && line.embedding.is_some() {
                // The label of an embedding defaults to the one that the pattern has, or else its
                // id.
                let label = self
                    .existing_pattern(&name, &id)
                    .and_then(|pattern| pattern.label);
                line.label = Some(label.map_or(id.clone(), |label| label.to_string()));
            }

            let observation = line
                .into_observation(id)
                .map_err(|what| values.error(what))?;
            values
                .unknown_fields
                .extend(observation.dropped_fields().map(ToOwned::to_owned));
            let change = observation
                .into_change()
                .map_err(|error| values.error(error))?;
            let key = key(name.as_str(), change.0.pattern());
            let pending = spaces.entry(name).or_default();
            pending.positions.push(spool.add(&change));
            pending.patterns.push(key);
        }

        let store = |(name, pending): (SpaceName, Pending)| {
            let loaded = pending.store(&self.space(name)?, &spool)?;
            Ok(Loaded {
                unknown_fields: values.unknown_fields.clone(),
                ..loaded
            })
        };
        spaces.into_iter().map(store).collect()
    }

    fn existing_pattern(&self, space: &SpaceName, id: &str) -> Option<Pattern> {
        self.existing_space(space)
            .and_then(|space| space.find(id))
            .ok()?
    }

    /// Normalizes an id to NFC and rejects control characters, unless a pattern with exactly this
    /// id already exists.
    fn normalize_id(&self, space: &SpaceName, id: &str) -> Result<String, String> {
        let composed: String = if id.is_ascii() {
            id.into()
        } else {
            id.nfc().collect()
        };
        let has_control = id.contains(char::is_control);
        if (has_control || composed != id) && self.existing_pattern(space, id).is_some() {
            return Ok(id.into());
        }
        if has_control {
            return Err(format!("pattern id {id:?} contains a control character"));
        }
        Ok(composed)
    }
}

impl Pending {
    fn store(self, space: &Space, spool: &Spool) -> Result<Loaded> {
        let Self {
            positions,
            mut patterns,
        } = self;
        patterns.sort_unstable();
        patterns.dedup();
        let mut loaded = Loaded::new(space.name.clone(), patterns.len());

        // A pattern changed by several observations must count once. That requires comparing the
        // digests of all patterns, which is slower, so only do it if a pattern repeats.
        let is_repeated = patterns.len() < positions.len();
        let before = is_repeated.then(|| space.digests()).transpose()?;

        let mut stored = 0;
        let is_small = batch_at_start(&positions, SINGLE_BATCH_BYTES).len() == positions.len();
        let bytes = if is_small {
            SINGLE_BATCH_BYTES
        } else {
            BATCH_BYTES
        };
        let mut batch: Vec<(Change, u64)> = spool.get_all(batch_at_start(&positions, bytes))?;
        while !batch.is_empty() {
            let count = batch.len();
            let rest = &positions[stored + count..];
            let read_next = || spool.get_all(batch_at_start(rest, bytes));

            // Decode the next batch while the writer thread stores this one.
            let (changed, next) = join(|| space.change_all(batch), read_next);
            loaded.changed += changed.map_err(|error| match stored {
                0 => error,
                _ => error.with(&format!(" (the first {stored} observations were stored)")),
            })?;
            stored += count;
            batch = next?;
        }
        if let Some(before) = before {
            loaded.changed = count_changed(&patterns, &before, &space.digests()?);
        }
        Ok(loaded)
    }
}

/// Returns the first positions, which span about this many `bytes`.
fn batch_at_start(positions: &[Position], bytes: u64) -> &[Position] {
    let end = positions.first().map_or(0, |first| first + bytes);
    &positions[..positions.partition_point(|at| *at < end)]
}

fn read_id(text: &[u8]) -> Result<String, String> {
    let IdField { id } = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    let id = Episode::deserialize(id.ok_or("missing field `pattern`")?);
    Ok(id.or(Err("`id` must be a string or an integer"))?.into_id())
}

fn read_source_episodes(text: &[u8]) -> Result<Option<Vec<Episode>>, String> {
    let Ok(SourceEpisodesField { source_episodes }) = serde_json::from_slice(text) else {
        return Err("`source_episodes` must be an array of strings or integers, given once".into());
    };
    for episode in source_episodes.iter().flatten() {
        if let Episode::Text(id) = episode {
            EpisodeId::new(id).map_err(|error| format!("`source_episodes`: {error}"))?;
        }
    }
    Ok(source_episodes)
}

impl Line {
    /// Reads the fields of the line `text` that stand in for missing ones, and removes them from
    /// `deferred`. Returns the pattern's id. Fails unless the line has a text, or episodes and a
    /// confidence.
    fn complete(&mut self, text: &[u8], deferred: &mut BTreeSet<String>) -> Result<String, String> {
        let id = if let Some(id) = self.pattern.take() {
            id
        } else {
            deferred.remove("id");
            read_id(text)?
        };
        if self.episodes.is_none() && deferred.remove("source_episodes") {
            self.episodes = read_source_episodes(text)?;
        }

        let field = match self {
            Self {
                text: None,
                episodes: None,
                ..
            } => "episodes",
            Self {
                text: None,
                confidence: None,
                ..
            } => "confidence",
            _ => return Ok(id),
        };
        Err(format!(
            "missing field `{field}` (required unless `text` is set)"
        ))
    }

    fn into_observation(self, pattern: String) -> Result<Observation, String> {
        Ok(Observation {
            pattern,
            episodes: self
                .episodes
                .into_iter()
                .flatten()
                .map(Episode::into_id)
                .collect(),
            label: self.label,
            text: self.text,
            metadata: self.metadata.map(|fields| fields.as_str().into()),
            embedding: self.embedding,
            confidence: self.confidence,
            strength: self.strength,
            at: self.last_consolidated.map(Time::read).transpose()?,
            ..Observation::default()
        })
    }
}
