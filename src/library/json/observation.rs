//! Deserializes an [`Observation`], either as it serializes or from the plain fields of a file.
//!
//! Only a map in a human-readable format can be plain. The key `is_int8`, which is always
//! written, marks a map as a serialized observation. Serde's untagged enums and flattened fields make
//! any format appear human-readable, so the readable path accepts serialized observations too.

use std::fmt;
use std::time::SystemTime;

use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{self, DeserializeOwned, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::fields::{Episode, Time};
use crate::store::Observation;

/// The form in which an observation serializes.
#[derive(Deserialize)]
#[serde(remote = "Observation", rename = "Observation")]
struct Serialized {
    pattern: String,
    episodes: Vec<String>,
    label: Option<String>,
    text: Option<String>,
    metadata: Option<String>,
    embedding: Option<Vec<f32>>,
    is_int8: bool,
    confidence: Option<f64>,
    strength: Option<f64>,
    weight: Option<u32>,
    at: Option<SystemTime>,
    #[serde(default)]
    episode_times: Vec<(String, SystemTime)>,
}

const PLAIN_FIELDS: &str = "`pattern` (or `id`), `episodes`, `confidence`, `strength`, `label`, \
                            `text`, `embedding`, `metadata` and `last_consolidated`";

/// A map of either form, which is known only after its last key.
#[derive(Deserialize)]
struct Fields {
    pattern: Option<String>,
    episodes: Option<Vec<Episode>>,
    label: Option<String>,
    text: Option<String>,
    embedding: Option<Vec<f32>>,
    confidence: Option<f64>,
    strength: Option<f64>,
    /// The fields in which the forms differ, and unknown ones.
    #[serde(flatten)]
    others: Others,
}

#[derive(Deserialize)]
#[serde(transparent)]
struct Others(Map<String, Value>);

impl<'de> Deserialize<'de> for Observation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            // Asking for a struct would hide the unlisted fields of a flattened observation.
            deserializer.deserialize_any(EitherForm)
        } else {
            Serialized::deserialize(deserializer)
        }
    }
}

struct EitherForm;

impl<'de> Visitor<'de> for EitherForm {
    type Value = Observation;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an observation")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, sequence: A) -> Result<Observation, A::Error> {
        Serialized::deserialize(SeqAccessDeserializer::new(sequence))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Observation, A::Error> {
        let fields = Fields::deserialize(MapAccessDeserializer::new(map))?;
        fields.into_observation().map_err(de::Error::custom)
    }
}

impl Fields {
    fn into_observation(self) -> Result<Observation, String> {
        let mut others = self.others;
        let common = Observation {
            label: self.label,
            text: self.text,
            embedding: self.embedding,
            confidence: self.confidence,
            strength: self.strength,
            ..Observation::default()
        };

        if let Some(is_int8) = others.take("is_int8")? {
            return Ok(Observation {
                pattern: self.pattern.ok_or("missing field `pattern`")?,
                episodes: ids(self.episodes.ok_or("missing field `episodes`")?),
                metadata: others.take("metadata")?,
                is_int8,
                weight: others.take("weight")?,
                at: others.take("at")?,
                episode_times: others.take("episode_times")?.unwrap_or_default(),
                ..common
            });
        }

        let pattern = match (self.pattern, others.take::<Episode>("id")?) {
            (Some(_), Some(_)) => return Err("give only one of `pattern` and `id`".into()),
            (pattern, id) => pattern.or(id.map(Episode::into_id)),
        };
        let episodes = match (self.episodes, others.take("source_episodes")?) {
            (Some(_), Some(_)) => {
                return Err("give only one of `episodes` and `source_episodes`".into());
            }
            (episodes, source_episodes) => episodes.or(source_episodes),
        };
        let metadata = others.take("metadata")?.map(Value::Object);
        let at = others.take("last_consolidated")?.map(Time::read);
        others.refuse_rest()?;

        Ok(Observation {
            pattern: pattern.ok_or("missing field `pattern`")?,
            episodes: ids(episodes.unwrap_or_default()),
            metadata: metadata.map(|fields| fields.to_string()),
            at: at.transpose()?,
            ..common
        })
    }
}

impl Others {
    /// Removes a field. Returns `None` if it is missing or null.
    fn take<T: DeserializeOwned>(&mut self, field: &str) -> Result<Option<T>, String> {
        let value = self.0.remove(field).unwrap_or_default();
        serde_json::from_value(value).map_err(|error| format!("field `{field}`: {error}"))
    }

    fn refuse_rest(&self) -> Result<(), String> {
        match self.0.keys().next().map(String::as_str) {
            None => Ok(()),
            Some("space") => {
                Err("field `space` is not allowed, because the program chooses the space".into())
            }
            Some(field) => Err(format!("unknown field `{field}`, expected {PLAIN_FIELDS}")),
        }
    }
}

fn ids(episodes: Vec<Episode>) -> Vec<String> {
    episodes.into_iter().map(Episode::into_id).collect()
}
