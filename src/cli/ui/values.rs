//! Renders the values of a pattern or of a change, for `get`, `conflicts`, `history` and `diff`.

use std::collections::BTreeMap;

use consilience::{Contribution, Field, FieldValue, Pattern, WrittenValue};
use consilience_memory::inspect::{Writers, distinct_values, value_json};
use itertools::Itertools;
use serde_json::{Value, json};

use super::output::{printable, rounded};
use crate::options::Cli;

/// The numbers of an embedding that are shown to people. JSON has all of them.
const SHOWN_DIMENSIONS: usize = 4;

/// Returns an array with every value in full.
pub fn to_json(values: &[WrittenValue], writers: &Writers) -> Value {
    let rows = values.iter().map(|each| {
        let value = match &each.value {
            FieldValue::Confidence(number) | FieldValue::Strength(number) => {
                rounded(*number).into()
            }
            value => value_json(value),
        };
        json!({
            "field": each.value.field().name(),
            "value": value,
            "replica": each.replica,
            "node": writers.name(each.replica.as_deref()),
        })
    });
    rows.collect()
}

/// Formats a value for people.
pub fn plain(value: &FieldValue) -> String {
    match value {
        FieldValue::Confidence(number) | FieldValue::Strength(number) => format!("{number:.3}"),
        FieldValue::Embedding(vector) if vector.len() > SHOWN_DIMENSIONS => {
            let start = vector[..SHOWN_DIMENSIONS].iter().format(", ");
            // Embeddings that start alike must not look equal.
            let hash = blake3::hash(value.to_string().as_bytes()).to_string();
            format!("[{start:?}, … of {}, #{hash:.6}]", vector.len())
        }
        _ => value.to_string(),
    }
}

/// Like [`plain`], after the name of the field.
pub fn named(value: &FieldValue) -> String {
    let name = value.field().name();
    match value.field() {
        Field::Label | Field::Text => format!("{name} \"{value}\""),
        _ => format!("{name} {}", plain(value)),
    }
}

/// Adds the keys that say who wrote what to the row of a pattern.
pub fn add_authors(row: &mut Value, pattern: &Pattern, writers: &Writers, cli: &Cli) {
    let values = pattern.values();
    if cli.json {
        row["nodes"] = contributions(pattern, writers);
        row["values"] = to_json(&values, writers);
    } else {
        let mut weighted = pattern.contributions();
        weighted.retain(|each| each.confidence.is_some());
        row["nodes"] = json!(node_lines(&values, &weighted, writers));
    }
}

fn contributions(pattern: &Pattern, writers: &Writers) -> Value {
    let all = pattern.contributions();
    let rows = all.iter().map(|each| {
        // A text can be long, so the row refers to it: 0 is `text`, and `other_texts` follow.
        let texts = pattern.text.iter().chain(&pattern.other_texts);
        let indexes = texts.positions(|text| each.texts.contains(text));
        json!({
            "replica": each.replica,
            "node": writers.name(each.replica.as_deref()),
            "confidence": each.confidence.map(rounded),
            "weight": each.weight,
            "text_indexes": indexes.collect_vec(),
        })
    });
    rows.collect()
}

/// Returns a line for each node, with its confidence, its text, and the values that nodes disagree
/// on. The other values are in the pattern's own fields. The confidences of `weighted` come with
/// their weight in the mean.
fn node_lines(
    values: &[WrittenValue],
    weighted: &[Contribution],
    writers: &Writers,
) -> Option<String> {
    let has_several_authors = !values
        .iter()
        .filter_map(|each| each.replica.as_ref())
        .all_equal();
    let mut fields = values
        .chunk_by(|a, b| a.value.field() == b.value.field())
        .collect_vec();
    // Scripts rely on the start of a line.
    fields
        .sort_by_key(|writes| !matches!(writes[0].value.field(), Field::Confidence | Field::Text));

    let mut by_replica = BTreeMap::<_, Vec<String>>::new();
    for writes in fields {
        let field = writes[0].value.field();
        let is_listed = match field {
            Field::Confidence => true,
            Field::Strength => has_several_authors,
            _ => distinct_values(writes, field).len() > 1,
        };
        for each in writes.iter().filter(|_| is_listed || field == Field::Text) {
            let opinion = weighted.iter().find(|node| node.replica == each.replica);
            let part = match opinion.filter(|_| field == Field::Confidence) {
                Some(opinion) => format!(
                    "{} with weight {}",
                    named(&each.value),
                    opinion.weight.unwrap_or(0).max(1)
                ),
                None if is_listed => named(&each.value),
                None => "the text".into(),
            };
            by_replica
                .entry(each.replica.as_deref())
                .or_default()
                .push(part);
        }
    }

    let lines = by_replica.iter().map(|(replica, parts)| {
        printable(&format!(
            "{}: {}",
            writers.describe(*replica),
            parts.join(", ")
        ))
    });
    (!by_replica.is_empty()).then(|| lines.sorted().join("\n"))
}
