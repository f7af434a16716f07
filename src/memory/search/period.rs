//! Finds the period of time that an English question refers to, such as "last week" or "in March".
//!
//! Facts are about the past, so a date without a year is its latest occurrence up to today.
//! Weeks start on Monday.

use std::ops::RangeInclusive;

use jiff::civil::Date;
use jiff::{Span, ToSpan};

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];
const NUMBERS: [&str; 10] = [
    "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten",
];
/// "Recently" covers this many days before today.
const RECENT_DAYS: i64 = 14;

/// A range of days that a question names.
#[derive(Debug, PartialEq)]
pub struct Period {
    pub days: RangeInclusive<Date>,
    /// The words that name the period, if it is a date or month. A fact can mention these words
    /// although it was stored at another time.
    pub calendar_words: Option<String>,
    /// The question without the words that name the period.
    pub topic: String,
}

/// The days that some words name, and the number of those words.
type Parsed = (RangeInclusive<Date>, usize);

impl Period {
    /// Returns the first period that `question` names.
    pub fn find(question: &str, today: Date) -> Option<Self> {
        let original: Vec<&str> = question.split_whitespace().collect();
        let normalized: Vec<String> = original.iter().map(|word| normalize(word)).collect();
        let words: Vec<&str> = normalized.iter().map(String::as_str).collect();

        (0..words.len()).find_map(|start| {
            let previous = start.checked_sub(1).map_or("", |index| words[index]);
            let calendar = calendar_period(previous, &words[start..], today);
            let calendar_words = calendar
                .as_ref()
                .map(|(_, count)| words[start..start + count].join(" "));
            let (mut days, count) =
                calendar.or_else(|| relative_period(previous, &words[start..], today))?;
            if previous == "since" {
                days = *days.start()..=today;
            }

            Some(Self {
                days,
                calendar_words,
                topic: [&original[..start], &original[start + count..]]
                    .concat()
                    .join(" "),
            })
        })
    }
}

fn normalize(word: &str) -> String {
    let word = word.trim_matches(|c: char| !c.is_alphanumeric());
    let word = word.trim_suffix("'s");
    word.to_lowercase()
}

/// Parses "2026-03-18", "18 March", "March 18th, 2026" or "in March" at the start of `words`.
fn calendar_period(previous: &str, words: &[&str], today: Date) -> Option<Parsed> {
    let word = |index: usize| words.get(index).copied().unwrap_or_default();
    if let Ok(date) = Date::strptime("%Y-%m-%d", word(0)) {
        return Some((date..=date, 1));
    }

    let (month, day, count) = if let Some(day) = day_of_month(word(0)) {
        let index = if word(1) == "of" { 2 } else { 1 };
        (month(word(index))?, Some(day), index + 1)
    } else {
        let day = day_of_month(word(1));
        (month(word(0))?, day, 1 + usize::from(day.is_some()))
    };
    let year = word(count).parse::<i16>().ok().filter(|year| *year >= 1970);

    // On their own, "may" and "march" are more often verbs, and "Jan" is a name.
    let prepositions = [
        "in", "during", "since", "of", "last", "this", "early", "mid", "late",
    ];
    if day.is_none() && year.is_none() && !prepositions.contains(&previous) {
        return None;
    }

    let in_year = |year| Date::new(year, month, day.unwrap_or(1)).ok();
    let first = match year {
        Some(year) => in_year(year)?,
        None => (today.year() - 4..=today.year())
            .rev()
            .filter_map(in_year)
            .find(|date| *date <= today)?,
    };
    let last = day.map_or(first.last_of_month(), |_| first);
    Some((first..=last, count + usize::from(year.is_some())))
}

/// Parses "yesterday", "last week", "past 3 days", "two weeks ago" or "on Monday" at the start of
/// `words`.
fn relative_period(previous: &str, words: &[&str], today: Date) -> Option<Parsed> {
    let ago = |count: i64, unit: &str| today.checked_sub(span(count, unit)?).ok();
    let whole = |count: i64, unit: &str| calendar_unit(ago(count, unit)?, unit);

    if let Some(weekday) = weekday(words.first()?) {
        let days_ago = (i64::from(today.weekday().to_monday_zero_offset()) - weekday).rem_euclid(7);
        let days_ago = if days_ago == 0 && previous == "last" {
            7
        } else {
            days_ago
        };
        let is_date = ["on", "last", "since"].contains(&previous);
        return is_date.then_some((whole(days_ago, "day")?, 1));
    }

    Some(match words {
        ["today", ..] => (today..=today, 1),
        ["yesterday", ..] => (whole(1, "day")?, 1),
        ["recently" | "lately", ..] => (ago(RECENT_DAYS, "day")?..=today, 1),
        ["last" | "past", count, unit, ..] if number(count).is_some() => {
            (ago(number(count)?, unit)?..=today, 3)
        }
        ["past", unit, ..] => (ago(1, unit)?..=today, 2),
        ["last", unit, ..] if previous == "the" => (ago(1, unit)?..=today, 2),
        ["last", unit, ..] => (whole(1, unit)?, 2),
        ["this", unit, ..] => (whole(0, unit)?, 2),
        ["a", unit, "ago", ..] => (whole(1, unit)?, 3),
        [count, unit, "ago", ..] => (whole(number(count)?, unit)?, 3),
        _ => return None,
    })
}

fn span(count: i64, unit: &str) -> Option<Span> {
    match unit.trim_end_matches('s') {
        "day" => Span::new().try_days(count).ok(),
        "week" => Span::new().try_weeks(count).ok(),
        "month" => Span::new().try_months(count).ok(),
        "year" => Span::new().try_years(count).ok(),
        _ => None,
    }
}

/// Returns the day, week, month or year that contains `date`.
fn calendar_unit(date: Date, unit: &str) -> Option<RangeInclusive<Date>> {
    Some(match unit.trim_end_matches('s') {
        "week" => {
            let monday = date.saturating_sub(date.weekday().to_monday_zero_offset().days());
            monday..=monday.saturating_add(6.days())
        }
        "month" => date.first_of_month()..=date.last_of_month(),
        "year" => date.first_of_year()..=date.last_of_year(),
        "day" => date..=date,
        _ => return None,
    })
}

/// Parses the name of a month, or its first three letters.
fn month(word: &str) -> Option<i8> {
    let is_match = |name: &str| name == word || word.len() == 3 && name.starts_with(word);
    (1..)
        .zip(MONTHS)
        .find_map(|(n, name)| is_match(name).then_some(n))
}

/// Returns the number of days since Monday.
fn weekday(word: &str) -> Option<i64> {
    (0..)
        .zip(WEEKDAYS)
        .find_map(|(n, name)| (name == word).then_some(n))
}

fn day_of_month(word: &str) -> Option<i8> {
    let suffixes = ["st", "nd", "rd", "th"];
    let digits = suffixes.iter().find_map(|suffix| word.strip_suffix(suffix));
    let day = digits.unwrap_or(word).parse().ok()?;
    (1..=31).contains(&day).then_some(day)
}

fn number(word: &str) -> Option<i64> {
    let spelled = (1..)
        .zip(NUMBERS)
        .find_map(|(n, name)| (name == word).then_some(n));
    spelled.or_else(|| word.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A Saturday.
    const TODAY: Date = jiff::civil::date(2026, 3, 21);

    #[test]
    fn periods_are_found_in_questions() {
        for (question, expected) in [
            ("what broke yesterday?", "2026-03-20..=2026-03-20"),
            ("today's notes", "2026-03-21..=2026-03-21"),
            ("what did I decide last week?", "2026-03-09..=2026-03-15"),
            ("this week", "2026-03-16..=2026-03-22"),
            ("in the last week", "2026-03-14..=2026-03-21"),
            ("last month", "2026-02-01..=2026-02-28"),
            ("the past three days", "2026-03-18..=2026-03-21"),
            ("2 weeks ago", "2026-03-02..=2026-03-08"),
            ("in March", "2026-03-01..=2026-03-31"),
            ("in April", "2025-04-01..=2025-04-30"),
            ("since January", "2026-01-01..=2026-03-21"),
            ("May 2024", "2024-05-01..=2024-05-31"),
            ("on 18 March", "2026-03-18..=2026-03-18"),
            ("the 29th of February", "2024-02-29..=2024-02-29"),
            ("Dec 24th, 2023", "2023-12-24..=2023-12-24"),
            ("notes of 2026-01-05", "2026-01-05..=2026-01-05"),
            ("on Monday", "2026-03-16..=2026-03-16"),
            ("last Saturday", "2026-03-14..=2026-03-14"),
        ] {
            let days = Period::find(question, TODAY).map(|period| format!("{:?}", period.days));
            assert_eq!(days.as_deref(), Some(expected), "{question}");
        }
    }

    #[test]
    fn other_uses_of_the_same_words_are_not_periods() {
        for question in [
            "may I deploy?",
            "my last name",
            "news from Jan",
            "this file",
            "port 8080",
            "the 31 February",
            "99999999999 years ago",
            "",
        ] {
            assert_eq!(Period::find(question, TODAY), None, "{question}");
        }
    }
}
