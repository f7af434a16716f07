//! The fields of a plain observation that can have more than one type.

use std::time::SystemTime;

use serde::Deserialize;

use super::time::read_time;

/// The id of an episode, or of a pattern in the field `id`.
#[derive(Deserialize)]
#[serde(untagged, expecting = "an episode id must be a string or an integer")]
pub enum Episode {
    Text(String),
    Unsigned(u64),
    Signed(i64),
}

impl Episode {
    pub fn into_id(self) -> String {
        match self {
            Self::Text(text) => text,
            Self::Unsigned(number) => number.to_string(),
            Self::Signed(number) => number.to_string(),
        }
    }
}

/// The value of `last_consolidated`.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a time must be a timestamp or a number")]
pub enum Time {
    Text(String),
    /// Unix time in seconds or milliseconds. With the feature `arbitrary_precision` of
    /// `serde_json`, an untagged enum cannot read an `f64`.
    Number(serde_json::Number),
}

impl Time {
    pub fn read(self) -> Result<SystemTime, String> {
        let text = match self {
            Self::Text(text) => text,
            Self::Number(number) => number.to_string(),
        };
        read_time(&text).map_err(|why| format!("the time \"{text}\" {why}"))
    }
}
