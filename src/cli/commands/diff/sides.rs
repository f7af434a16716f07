//! Adds the values that each side holds to the row of a pattern that differs.

use std::collections::BTreeSet;

use consilience::{EpisodeId, Field, Space, Store, WrittenValue};
use consilience_memory::inspect::{Writers, distinct_values};
use itertools::Itertools;
use serde_json::{Value, json};

use crate::failure::Result;
use crate::options::Cli;
use crate::ui::output::printable;
use crate::ui::values;

/// The most episodes of one side that a terminal shows. JSON has all of them.
const SHOWN_EPISODES: usize = 20;

/// The state of a pattern on one side, which is empty if the pattern is missing there.
#[derive(Default)]
struct Side {
    episodes: BTreeSet<EpisodeId>,
    values: Vec<WrittenValue>,
}

/// Reads the names that either store knows. The dump of one space has none.
pub fn writers(first: &Store, second: &Store) -> Result<Writers> {
    Ok(Writers::read(first)?.with_names_of(Writers::read(second)?))
}

/// Adds keys for `--json`, and replaces the summaries for a terminal. A pipe keeps its table.
pub fn add(
    row: &mut Value,
    spaces: [Option<&Space>; 2],
    writers: &Writers,
    cli: &Cli,
) -> Result<()> {
    let Some(id) = row["pattern"]
        .as_str()
        .filter(|_| cli.json || cli.is_for_terminal())
    else {
        return Ok(());
    };
    let [first, second] = spaces.map(|space| Side::read(space, id));
    let (first, second) = (first?, second?);

    if cli.json {
        let first = first.unwrap_or_default();
        let second = second.unwrap_or_default();
        for (name, own, other) in [("first", &first, &second), ("second", &second, &first)] {
            row[format!("{name}_values")] = values::to_json(&own.values, writers);
            row[format!("{name}_only_episodes")] = json!(&own.episodes - &other.episodes);
        }
    } else if let (Some(first), Some(second)) = (first, second) {
        let lines = [first.lines(&second, writers), second.lines(&first, writers)];
        // The dump has a field only for the label that is shown.
        let labels = |side: &Side| {
            let labels = distinct_values(&side.values, Field::Label).into_iter();
            labels.map(ToString::to_string).collect::<BTreeSet<_>>()
        };
        if row.get("first").is_none() && labels(&first) != labels(&second) {
            row["difference"] = "label".into();
        }
        // If only the weights differ, the summaries with the means stay.
        if lines.iter().any(|lines| !lines.is_empty()) {
            for (name, lines) in ["first", "second"].into_iter().zip(lines) {
                row[name] = json!((!lines.is_empty()).then_some(lines));
            }
        }
    }
    Ok(())
}

impl Side {
    fn read(space: Option<&Space>, id: &str) -> Result<Option<Self>> {
        let Some(space) = space else { return Ok(None) };
        Ok(space.get(id)?.map(|pattern| Self {
            values: pattern.values(),
            episodes: pattern.episodes,
        }))
    }

    /// Describes the episodes and the values that `other` lacks.
    fn lines(&self, other: &Self, writers: &Writers) -> String {
        let mut lines = Vec::new();
        let mut episodes = self.episodes.difference(&other.episodes);
        let shown = episodes.by_ref().take(SHOWN_EPISODES).join(", ");
        match episodes.count() {
            _ if shown.is_empty() => {}
            0 => lines.push(format!("episodes {shown}")),
            more => lines.push(format!("episodes {shown} and {more} more")),
        }

        for each in self.values.iter().filter(|each| !other.has(each)) {
            let mut value = values::named(&each.value);
            let looks_equal = |theirs: &WrittenValue| {
                theirs.value != each.value && values::named(&theirs.value) == value
            };
            if other.values.iter().any(looks_equal) {
                value = format!("{} {}", each.value.field().name(), each.value);
            }
            let replica = each.replica.as_deref();
            lines.push(match writers.name(replica).or(replica) {
                Some(node) => format!("{value} by {node}"),
                None => value,
            });
        }
        lines.iter().map(|line| printable(line)).join("\n")
    }

    /// Each node's opinion counts, whereas a description is the same whoever wrote it.
    fn has(&self, written: &WrittenValue) -> bool {
        match written.value.field() {
            Field::Confidence | Field::Strength => self.values.contains(written),
            _ => self.values.iter().any(|each| each.value == written.value),
        }
    }
}
