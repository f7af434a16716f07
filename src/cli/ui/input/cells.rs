//! Reads the cells of a table of observations, as spreadsheets of any locale write them.
//!
//! A cell that has two plausible meanings is an error. Labels and texts are taken verbatim.

use consilience::{Label, Metadata, PatternId, Ratio, Text, read_time};
use consilience_memory::support::text::preview;
use itertools::Itertools;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::lists;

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
        Column::Space => Ok(json!(plain_name(trimmed)?)),
        Column::Pattern => PatternId::new(plain_name(intact_id(trimmed)?)?).map(|id| json!(id)),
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

/// Fails for a name that may be [misprinted](misprint). A table has no other way to write it.
fn plain_name(name: &str) -> Result<&str, String> {
    match misprint(name) {
        Some(why) => Err(rejection(
            name,
            &format!("{why}, or load it from JSON if it is right"),
        )),
        None => Ok(name),
    }
}

/// Finds what a program leaves of a value that is not the id. Returns the cause and its cure, to
/// continue a sentence about the cell.
pub fn misprint(id: &str) -> Option<&'static str> {
    let call = id
        .split_once('(')
        .filter(|(name, _)| !name.is_empty() && !name.contains(' '));
    let is_object = id.starts_with('<') && id.contains(" at 0x")
        || id.contains("dtype:")
        || id.starts_with("b'") && id.ends_with('\'')
        || matches!(call, Some((_, rest)) if rest.starts_with('\'') || !rest.contains(')'));
    if is_whole_float(id) {
        Some("may be an integer that has become a float: export it as an integer")
    } else if lists::MISSING_VALUES.contains(&id) || ["NaT", "\\N"].contains(&id) {
        Some("may stand for a missing value: leave it out")
    } else {
        is_object.then_some(PRINTED)
    }
}

pub const PRINTED: &str = "looks like a printed object: export its value";

/// This is what pandas makes of integers beside a gap.
pub fn is_whole_float(text: &str) -> bool {
    text.contains('.') && matches!(decimal(text), Some(number) if number.fract() == 0.0)
}

/// A comma is a decimal mark here, because no number from 0 to 1 has a separator of thousands.
fn ratio(cell: &str) -> Result<Value, String> {
    let number = match cell.strip_suffix('%') {
        Some(percent) => decimal(percent.trim_end()).map(|percent| percent / 100.0),
        None => decimal(cell),
    };
    match number {
        Some(number) if Ratio::new(number).is_ok() => Ok(number.into()),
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
    let time = read_time(cell).map_err(|why| rejection(cell, why))?;
    let time = Timestamp::try_from(time).map_err(|error| error.to_string())?;
    Ok(time.to_string().into())
}
