//! The fields of a plain observation that can have more than one type.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Deserialize;

/// Numeric timestamps from this value up are Unix milliseconds, and smaller ones Unix seconds. The
/// threshold is the year 5138 in seconds, and 1973 in milliseconds.
const MILLISECONDS_MIN: f64 = 1e11;
/// The smallest numeric timestamp accepted, a date in 1973.
const SECONDS_MIN: f64 = 1e8;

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
        if let Ok(time) = text.parse::<jiff::Timestamp>() {
            let since = Duration::try_from(time.as_duration()).unwrap_or_default();
            return Ok(UNIX_EPOCH + since);
        }
        if let Ok(number) = text.parse() {
            return from_unix_time(number);
        }
        let has_no_zone = text.contains(':') && text.parse::<jiff::civil::DateTime>().is_ok();
        let hint = if has_no_zone {
            " (it has no time zone: add Z for UTC)"
        } else {
            ""
        };
        Err(format!(
            "\"{text}\" is not a time like 2026-11-01T00:00:00Z{hint}"
        ))
    }
}

fn from_unix_time(number: f64) -> Result<SystemTime, String> {
    let seconds = if number < MILLISECONDS_MIN {
        number
    } else {
        number / 1000.0
    };
    let since = Duration::try_from_secs_f64(seconds).ok();
    // Reject numbers below `SECONDS_MIN`: they may be spreadsheet dates, which count days.
    let since = since.filter(|_| number >= SECONDS_MIN);
    let time = since.and_then(|since| UNIX_EPOCH.checked_add(since));
    time.ok_or_else(|| format!("{number} is not a number of seconds or milliseconds since 1970"))
}
