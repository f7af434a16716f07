//! Recognizes the records of the official memory server.
//!
//! A complete record takes precedence over the heuristics for other formats,
//! whatever the name of its file and whatever other fields it has.

use serde::Deserialize;
use serde_json::{Deserializer, Map, Value};

/// A line of the official server's file. `extra` holds any fields outside its format.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Record {
    Entity {
        name: String,
        #[serde(rename = "entityType")]
        kind: String,
        observations: Vec<String>,
        #[serde(flatten)]
        extra: Map<String, Value>,
    },
    Relation {
        from: String,
        to: String,
        #[serde(rename = "relationType")]
        kind: String,
        #[serde(flatten)]
        extra: Map<String, Value>,
    },
}

/// Whether a line starts with a complete record.
pub fn is_record(line: &str) -> bool {
    let line = line.trim_start_matches('\u{feff}');
    matches!(
        Deserializer::from_str(line).into_iter::<Record>().next(),
        Some(Ok(_))
    )
}

/// Whether a text is a possibly damaged file of records, as opposed to a note that quotes some.
pub fn is_file(text: &str) -> bool {
    let text = text.trim_start_matches('\u{feff}').trim_start();
    if text.starts_with('{') {
        return text.lines().any(is_record);
    }

    let lines = text.lines().filter(|line| !line.trim().is_empty());
    let records = lines
        .clone()
        .filter(|line| line.starts_with('{') && is_record(line))
        .count();
    let has_code_block = lines
        .clone()
        .any(|line| line.starts_with("```") || line.starts_with("~~~"));
    records > 0 && 2 * records >= lines.count() && !has_code_block
}
