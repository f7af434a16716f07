//! Reads the cells of a table of observations, as spreadsheets of any locale write them.
//!
//! A cell that has two plausible meanings is an error. Labels and texts are taken verbatim.

use consilience::{Label, Metadata, PatternId, Text};
use consilience_memory::support::text::preview;
use itertools::Itertools;
use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use serde_json::{Value, json};

use super::lists;

/// The digits of a Unix time in seconds and in milliseconds, from 2001 to 2286. Another number may
/// count days, or be a date such as 20261102.
const UNIX_TIME_DIGITS: [usize; 2] = [10, 13];

/// A field of an observation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Column {
    Space,
    Pattern,
    Label,
    Text,
    Embedding,
    Episodes,
    Confidence,
    Strength,
    LastConsolidated,
    Metadata,
}

impl Column {
    const ALL: [Self; 10] = [
        Self::Space,
        Self::Pattern,
        Self::Label,
        Self::Text,
        Self::Embedding,
        Self::Episodes,
        Self::Confidence,
        Self::Strength,
        Self::LastConsolidated,
        Self::Metadata,
    ];

    /// Other titles of columns, which count only in a table without the usual one.
    const ALIASES: [(&str, Self); 2] = [("id", Self::Pattern), ("source_episodes", Self::Episodes)];

    /// Finds the columns by their titles, whatever the letter case and the separator of words.
    pub fn named(titles: impl Iterator<Item = impl AsRef<str>>) -> Vec<Option<Self>> {
        let titles = titles.map(|title| letters(title.as_ref())).collect_vec();
        let mut names = Self::ALL.map(|column| (letters(column.name()), column));
        for (alias, aliased) in Self::ALIASES {
            for (name, column) in &mut names {
                if *column == aliased && !titles.contains(name) {
                    *name = letters(alias);
                }
            }
        }

        let find = |title: &String| names.iter().find(|(name, _)| name == title);
        titles.iter().map(|title| Some(find(title)?.1)).collect()
    }

    /// Whether `title` names this column by an alias.
    pub fn is_alias(self, title: &str) -> bool {
        letters(title) != letters(self.name())
    }

    /// Returns the name of the field in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Space => "space",
            Self::Pattern => "pattern",
            Self::Label => "label",
            Self::Text => "text",
            Self::Embedding => "embedding",
            Self::Episodes => "episodes",
            Self::Confidence => "confidence",
            Self::Strength => "strength",
            Self::LastConsolidated => "last_consolidated",
            Self::Metadata => "metadata",
        }
    }
}

fn letters(title: &str) -> String {
    let letters = title.trim().replace([' ', '_', '-', '\u{feff}'], "");
    letters.to_lowercase()
}

/// Converts a cell that is not blank to the JSON value of its field, which is null if it has none.
/// `episodes.rs` reads the episodes, whose meaning depends on their whole column.
pub fn parse(column: Column, cell: &str) -> Result<Value, String> {
    let trimmed = cell.trim();
    let checked = match column {
        Column::Space => Ok(json!(trimmed)),
        Column::Pattern => PatternId::new(intact_id(trimmed)?).map(|id| json!(id)),
        Column::Label => Label::new(cell).map(|label| json!(label)),
        Column::Text => Text::new(cell).map(|text| json!(text)),
        Column::Metadata => Metadata::from_json(trimmed).map(|fields| json!(fields)),
        Column::Embedding => return embedding(trimmed),
        Column::Episodes => Ok(Value::Null),
        Column::Confidence | Column::Strength => return ratio(trimmed),
        Column::LastConsolidated => return time(trimmed),
    };
    checked.map_err(|error| error.to_string())
}

pub fn rejection(cell: &str, why: &str) -> String {
    format!("\"{}\" {why}", preview(cell))
}

/// Reads a finite number with a decimal point or a decimal comma.
pub fn decimal(text: &str) -> Option<f64> {
    let number: f64 = text.replace(',', ".").replace('−', "-").parse().ok()?;
    number.is_finite().then_some(number)
}

/// Fails for what a spreadsheet leaves of a long number or of a broken formula.
pub fn intact_id(id: &str) -> Result<&str, String> {
    if id.contains("E+") && decimal(id).is_some() {
        Err(rejection(
            id,
            "is a rounded number: format the column as text, and enter the id again",
        ))
    } else if ["#N/A", "#REF!", "#VALUE!", "#NAME?", "#DIV/0!"].contains(&id) {
        Err(rejection(id, "is the error of a formula"))
    } else {
        Ok(id)
    }
}

/// A comma is a decimal mark here, because no number from 0 to 1 has a separator of thousands.
fn ratio(cell: &str) -> Result<Value, String> {
    let number = match cell.strip_suffix('%') {
        Some(percent) => decimal(percent.trim_end()).map(|percent| percent / 100.0),
        None => decimal(cell),
    };
    match number {
        Some(number @ 0.0..=1.0) => Ok(number.into()),
        _ => Err(rejection(
            cell,
            "is not a number from 0 to 1, such as 0.8, 0,8 or 80%",
        )),
    }
}

/// An empty list is no embedding.
fn embedding(cell: &str) -> Result<Value, String> {
    let is_enclosed = !matches!(lists::read(cell), Ok(None));
    let inner = if is_enclosed {
        cell.trim_matches(['[', ']', '{', '}', '(', ')'])
    } else {
        cell
    };
    let words = inner.split(|c: char| c == ';' || c.is_whitespace());
    let words = words.filter(|word| !word.is_empty()).collect_vec();

    // A comma between two digits either separates two numbers, or is the decimal mark of one.
    let has_inner_comma = words
        .iter()
        .any(|word| word.trim_matches(',').contains(','));
    let has_outer_comma = words.iter().any(|word| word.trim_matches(',') != *word);
    let mut text = cell.replace(';', " ");
    if has_inner_comma && !(words.len() == 1 && (is_enclosed || cell.contains('.'))) {
        if words.len() == 1 || has_outer_comma || cell.contains('.') {
            let why = "is ambiguous, because a comma may be a decimal mark: separate the numbers \
                       with spaces";
            return Err(rejection(cell, why));
        }
        text = text.replace(',', ".");
    }

    let list = match lists::read(&text) {
        Ok(None) => lists::read(&format!("[{}]", text.trim_matches(','))),
        list => list,
    };
    let items = list.map_err(|why| rejection(cell, why))?;
    let items = items.ok_or_else(|| rejection(cell, "is not a list of numbers"))?;
    let numbers = items.iter().flat_map(|item| item.text.split_whitespace());
    let numbers: Vec<f64> = numbers
        .map(|word| decimal(word).ok_or_else(|| rejection(word, "is not a number")))
        .try_collect()?;
    Ok(json!((!numbers.is_empty()).then_some(numbers)))
}

fn time(cell: &str) -> Result<Value, String> {
    if cell.parse::<Timestamp>().is_ok() {
        return Ok(cell.into());
    }
    let digits = cell.bytes().take_while(u8::is_ascii_digit).count();
    // No locale puts the day between the year and the month.
    let with_dashes = cell.replace('/', "-");
    let why = match (decimal(cell), with_dashes.parse::<Date>()) {
        (Some(_), _)
            if digits == 10 && cell.starts_with("20") && cell[..8].parse::<Date>().is_ok() =>
        {
            "is ambiguous, because it may be a Unix time, or a date with an hour"
        }
        (Some(number), _) if UNIX_TIME_DIGITS.contains(&digits) => return Ok(number.into()),
        (None, Ok(date)) if date.to_string() == with_dashes => {
            return Ok(format!("{date}T00:00Z").into());
        }
        (None, _) if cell.parse::<DateTime>().is_ok() => {
            "is ambiguous, because it has no time zone: add Z for UTC"
        }
        _ => "is ambiguous or not a date: write it like 2026-11-30 or 2026-11-30T08:00:00Z",
    };
    Err(rejection(cell, why))
}
