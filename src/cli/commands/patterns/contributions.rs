//! Shows who holds which confidence and which text, for `get` and `conflicts`.

use consilience::Pattern;
use consilience_memory::inspect::Writers;
use itertools::Itertools;
use serde_json::{Value, json};

use crate::options::Cli;
use crate::ui::output::{printable, rounded};

/// Returns an array with `--json`, and otherwise a line for each node.
pub fn contributions(pattern: &Pattern, writers: &Writers, cli: &Cli) -> Value {
    let all = pattern.contributions();
    if cli.json {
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
        return rows.collect();
    }

    let mut lines = Vec::new();
    for each in all {
        let mut parts = Vec::from_iter(
            each.confidence
                .map(|value| format!("confidence {value:.3}")),
        );
        for text in each.texts {
            parts.push(if pattern.other_texts.is_empty() {
                "the text".into()
            } else {
                format!("text \"{text}\"")
            });
        }
        if !parts.is_empty() {
            let node = writers.describe(each.replica.as_deref());
            lines.push(printable(&format!("{node}: {}", parts.join(", "))));
        }
    }
    json!((!lines.is_empty()).then(|| lines.iter().sorted().join("\n")))
}
