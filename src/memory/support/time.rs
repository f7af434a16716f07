//! Parses the absolute and relative times that users and assistants type, and formats times.

use std::time::SystemTime;

use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime, civil};

/// Parses a time. Times without an offset or zone are in the system's time zone.
pub fn parse(text: &str) -> Result<SystemTime, String> {
    let why = "expected a time such as today, yesterday 15:00, 2026-12-01, 3d, 2h, or 2026-12-01T08:00:00Z";
    let time = read(text, &ZonedDateTime::now()).ok_or(why)?;
    SystemTime::try_from(time).map_err(|_| format!("this system cannot represent the time {time}"))
}

fn read(text: &str, now: &ZonedDateTime) -> Option<Timestamp> {
    let today = now.date();
    let days = [("today", today), ("yesterday", today.yesterday().ok()?)];
    let named = |(name, day)| Some(format!("{day}{}", text.strip_prefix(name)?));
    let text = &days
        .into_iter()
        .find_map(named)
        .unwrap_or_else(|| text.to_owned());

    if let Ok(time) = text
        .parse()
        .or_else(|_| text.parse::<ZonedDateTime>().map(Timestamp::from))
    {
        return Some(time);
    }

    if let Ok(parts) = Pieces::parse(text) {
        // Reject input that has a zone but failed to parse above: a zone without a time, or an
        // unknown zone.
        let is_local = parts.offset().is_none() && parts.time_zone_annotation().is_none();
        let time = parts
            .date()
            .to_datetime(parts.time().unwrap_or(civil::Time::midnight()));
        let time = is_local.then(|| time.to_zoned_datetime(now.time_zone().clone()))?;
        return Some(time.ok()?.timestamp());
    }

    if text.contains(':') {
        // A time of day without a date would be parsed as a duration.
        return None;
    }
    let span: Span = text.parse().ok()?;
    // Only positive spans are valid, because nothing has been observed in the future.
    (span.signum() > 0)
        .then(|| now.checked_sub(span).ok())
        .flatten()
        .map(|then| then.timestamp())
}

/// Converts a time for JSON output. Returns `None` outside the years -9999 to 9999.
pub fn timestamp(time: SystemTime) -> Option<Timestamp> {
    time.try_into().ok()
}

/// Formats a time in the system's time zone, in a form that [`parse`] accepts.
pub fn text(time: SystemTime) -> Option<String> {
    Some(
        timestamp(time)?
            .to_zoned_datetime(TimeZone::system())
            .strftime("%Y-%m-%d %H:%M:%S")
            .to_string(),
    )
}

/// Formats a time as a local date, for tables.
pub fn date(time: SystemTime) -> Option<String> {
    Some(
        timestamp(time)?
            .to_zoned_datetime(TimeZone::system())
            .date()
            .to_string(),
    )
}

/// Returns the time in Unix milliseconds, or a later one if the clock is behind `previous`.
pub(crate) fn now_after(previous: i64) -> i64 {
    Timestamp::now()
        .as_millisecond()
        .max(previous.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_absolute_and_relative_times() {
        let now = "2026-12-20T10:00:00+01:00[+01:00]"
            .parse::<ZonedDateTime>()
            .unwrap();
        for (text, expected) in [
            ("today", Some("2026-12-19T23:00:00Z")),
            ("yesterday", Some("2026-12-18T23:00:00Z")),
            ("2026-12-01", Some("2026-11-30T23:00:00Z")),
            ("3d", Some("2026-12-17T09:00:00Z")),
            ("2h", Some("2026-12-20T07:00:00Z")),
            ("2026-12-01T08:00:00Z", Some("2026-12-01T08:00:00Z")),
            ("2026-12-01 15:00", Some("2026-12-01T14:00:00Z")),
            ("2026-12-01T15:00", Some("2026-12-01T14:00:00Z")),
            ("2026-12-01 15:00:30", Some("2026-12-01T14:00:30Z")),
            ("2026-12-01 15:00Z", Some("2026-12-01T15:00:00Z")),
            ("2026-12-01 15:00+02:00", Some("2026-12-01T13:00:00Z")),
            ("2026-12-01 15:00[Asia/Tokyo]", Some("2026-12-01T06:00:00Z")),
            ("today 09:30", Some("2026-12-20T08:30:00Z")),
            ("yesterday 15:00", Some("2026-12-19T14:00:00Z")),
            ("2026-12-01 15:00 or later", None),
            ("2026-12-01 3pm", None),
            ("2026-12-01 15:00 CET", None),
            ("2026-12-01[Asia/Nowhere]", None),
            ("15:00:00", None),
            ("yesterday evening", None),
            ("tomorrow", None),
            ("-1d", None),
        ] {
            let read = read(text, &now).map(|time| time.to_string());
            assert_eq!(read.as_deref(), expected, "{text}");
        }
    }
}
