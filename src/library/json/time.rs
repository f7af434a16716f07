//! Reads the time of an observation, in JSON and in tables alike.
//!
//! A spelling with two plausible meanings is an error. A time that is misread as a late one would
//! make the store ignore every correction.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};

/// Reads a timestamp with a zone, a date for midnight in UTC, or Unix time. The error continues a
/// sentence about the text.
pub fn read_time(text: &str) -> Result<SystemTime, &'static str> {
    // No locale puts the day between the year and the month.
    let with_dashes = text.replace('/', "-");
    let is_date =
        matches!(with_dashes.parse::<Date>(), Ok(date) if date.to_string() == with_dashes);
    let timestamp = if is_date {
        format!("{with_dashes}T00:00Z").parse::<Timestamp>()
    } else {
        text.parse()
    };
    if let Ok(time) = timestamp {
        // Some programs write the year 1 for "never".
        return Ok(UNIX_EPOCH + Duration::try_from(time.as_duration()).unwrap_or_default());
    }

    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, "0"));
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if is_digits(whole) && is_digits(fraction) && !whole.starts_with('0') {
        return read_unix_time(whole, fraction);
    }
    if text.parse::<DateTime>().is_ok() {
        return Err("is ambiguous, because it has no time zone: add Z for UTC");
    }
    Err(UNKNOWN)
}

const UNKNOWN: &str =
    "is ambiguous or not a date: write it like 2026-11-30 or 2026-11-30T08:00:00Z";

/// The number of digits gives the unit. Other lengths may count days, or be dates such as 20261102.
fn read_unix_time(whole: &str, fraction: &str) -> Result<SystemTime, &'static str> {
    let per_second = match whole.len() {
        10 if whole.starts_with("20") && whole[..8].parse::<Date>().is_ok() => {
            return Err("is ambiguous, because it may be a Unix time, or a date with an hour");
        }
        9 | 10 => 1.0,
        13 => 1000.0,
        16 | 19 => return Err("may be in microseconds or nanoseconds: convert it to milliseconds"),
        _ => return Err(UNKNOWN),
    };
    let number: f64 = format!("{whole}.{fraction}").parse().or(Err(UNKNOWN))?;
    // A binary fraction can be just below its millisecond, to which times are rounded down.
    let microseconds = (number / per_second * 1e6).round();
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // 0 to 10^16
    Ok(UNIX_EPOCH + Duration::from_micros(microseconds as u64))
}
