//! `consilience history`: which nodes changed a pattern, and how.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use consilience::{
    EpisodeId, ErrorKind, Field, FieldValue, PastChange, Pattern, Space, Store, Text, WrittenValue,
};
use consilience_memory::Kind;
use consilience_memory::inspect::Writers;
use consilience_memory::support::store::default_if;
use consilience_memory::support::text::{preview, shorten};
use consilience_memory::support::time;
use itertools::Itertools;
use serde_json::{Value, json};

use super::ids::{Exact, WholeBelief};
use crate::failure::Result;
use crate::options::{Cli, Since};
use crate::stores::source::{Source, read, space};
use crate::ui::output::{CELL_MAX, Stdout, printable, rounded};
use crate::ui::terminal::say;
use crate::ui::values;

/// The summary of a change whose effect is not known in detail.
const REMOVES_OLDER: &str = "removes older changes";

#[derive(clap::Args)]
pub struct History {
    #[command(flatten)]
    source: Source,
    /// The pattern id. In a terminal, a unique prefix also works
    pattern: String,
    /// Also show what remains of the changes from before the start of the log. With --json, also
    /// show those that arrived as part of a whole pattern
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    since: Since,
    #[command(flatten)]
    exact: Exact,
    #[command(flatten)]
    belief: WholeBelief,
}

pub fn history(options: &History, cli: &Cli) -> Result<()> {
    let cli = &options.source.select(cli);
    let store = read(cli.store()?)?;
    let space = space(cli, &store)?;
    let ids = options.belief.all(&space, vec![options.pattern.clone()])?;
    for (number, pattern) in ids.iter().enumerate() {
        if !cli.json && ids.len() > 1 {
            let line = if number > 0 { "\n" } else { "" };
            writeln!(Stdout, "{line}{}:", printable(pattern))?;
        }
        history_of(pattern, options, &store, &space, cli)?;
    }
    Ok(())
}

fn history_of(id: &str, options: &History, store: &Store, space: &Space, cli: &Cli) -> Result<()> {
    let mut changes = space.inspect().history(id)?;
    let mut resolved = id.to_owned();
    if changes.is_empty() {
        // Removed patterns also have a history, so resolve the id only if the literal one has none.
        resolved = options.exact.find(space, id, cli)?;
        changes = space.inspect().history(&resolved)?;
    }

    let writers = Writers::read(store)?;
    let is_fact = Kind::of_id(&resolved).is_some();
    let partial = changes.iter().filter(|change| change.is_partial).count();
    let shown = select(&changes, options, cli);
    let number = |index: &usize| Some(shown.binary_search(index).ok()? + 1);
    let rows = shown.iter().map(|index| (index, &changes[*index]));
    let rows = rows.filter(|(_, change)| options.since.includes(change.at));
    let rows = rows.map(|(index, change)| {
        let concurrent = change.concurrent.iter().filter_map(number);
        let mut row = json!({
            "pattern": resolved,
            "number": number(index),
            "time": change.at.and_then(time::timestamp),
            "replica": change.replica,
            "node": writers.name(change.replica.as_deref()),
            "episodes": change.episodes,
            "removed": change.removed,
            "removal": change.is_removal,
            "confidence": change.confidence.map(rounded),
            "label": change.label,
            "concurrent_with": concurrent.collect::<Vec<_>>(),
            "partial": change.is_partial,
            "complete": partial == 0,
            "text": change.text,
        });
        if cli.json {
            row["values"] = values::to_json(&change.values(), &writers);
        } else {
            row["change"] = describe(change, is_fact).into();
            row["replica"] = writers.describe(change.replica.as_deref()).into();
        }
        if cli.is_for_terminal() {
            prepare_block(&mut row, change, is_fact);
        } else if !cli.json && writers.is_own(change.replica.as_deref()) {
            // Scripts rely on these exact words.
            row["replica"] = "this node".into();
        }
        row
    });

    if cli.is_for_terminal() {
        let fields = "number=change time replica=node removes removed=retracts episodes=cites \
                      confidence strength label embedding text metadata concurrent_with=conflicts_with";
        cli.blocks(fields, rows)?;
    } else {
        cli.rows(
            "number=# time replica=node change concurrent_with=conflicts_with",
            rows,
        )?;
    }
    let current = default_if(ErrorKind::Damaged, space.find(&resolved))?;
    if !cli.json && !cli.is_for_terminal() {
        print_earlier_texts(&changes, current.as_ref(), options, cli)?;
    }
    if let Some(current) = &current {
        report_unknown_order(&changes, number);
        report_survivors(&changes, current);
    }
    if partial > 0 {
        let why = "the history is incomplete: some changes are no longer in the log, or arrived as part of a whole pattern";
        let hint = if shown.len() == changes.len() {
            ""
        } else {
            ". `history --all` shows what remains of them"
        };
        say!("{why}{hint}");
    }
    Ok(())
}

/// Says what remains of the changes that the last removal had not seen.
fn report_survivors(changes: &[PastChange], current: &Pattern) {
    let Some(removal) = changes.iter().rposition(|change| change.is_removal) else {
        return;
    };
    let later = changes[removal + 1..].iter();
    let later = later.filter(|change| !change.concurrent.contains(&removal));

    let mut episodes = current.episodes.clone();
    let mut fields: BTreeSet<Field> = current
        .values()
        .iter()
        .map(|each| each.value.field())
        .collect();
    for change in later {
        episodes.retain(|episode| !change.episodes.contains(episode));
        for written in change.values() {
            fields.remove(&written.value.field());
        }
        if change.has_embedding {
            fields.remove(&Field::Embedding);
        }
    }

    let fields = fields.iter().map(|field| format!("the {}", field.name()));
    let survivors = list_episodes("the citation of", &episodes)
        .into_iter()
        .chain(fields)
        .join("; ");
    if !survivors.is_empty() {
        say!(
            "a removal deletes only the writes that it has seen. This has survived the last one: {}",
            printable(&survivors)
        );
    }
}

/// Says which changes of other nodes may not have seen the last removal, although they are listed
/// after it. A change that only adds leaves no trace of what its node had seen.
fn report_unknown_order(changes: &[PastChange], number: impl Fn(&usize) -> Option<usize>) {
    let Some(removal) = changes.iter().rposition(|change| change.is_removal) else {
        return;
    };
    let is_unknown = |index: &usize| {
        let change = &changes[*index];
        (change.replica.is_none() || change.replica != changes[removal].replica)
            && !change.concurrent.contains(&removal)
    };
    let unknown = (removal + 1..changes.len()).filter(is_unknown);
    let rows = match unknown.filter_map(|index| number(&index)).collect_vec()[..] {
        [] => return,
        [only] => format!("change {only} is from another node than the last removal. It"),
        [first, .., last] => {
            format!(
                "changes {first} to {last} include some from other nodes than the last removal. Each of those"
            )
        }
    };
    say!("{rows} either followed the removal, or was concurrent with it and has survived it");
}

/// Names a few episodes, and counts more.
fn list_episodes(what: &str, episodes: &BTreeSet<EpisodeId>) -> Option<String> {
    match episodes.len() {
        0 => None,
        1..=3 => Some(format!("{what} {}", episodes.iter().join(", "))),
        count => Some(format!("{what} {count} episodes")),
    }
}

/// Adapts the row of a change to a block, which shows whole values instead of a summary.
fn prepare_block(row: &mut Value, change: &PastChange, is_fact: bool) {
    if change.is_partial {
        row["number"] = format!("{} (partial)", row["number"]).into();
    }
    if change.is_removal {
        row["removes"] = "the pattern".into();
        row["removed"] = Value::Null;
    } else if row["change"] == REMOVES_OLDER {
        row["removes"] = "older changes".into();
    }
    if change.has_embedding {
        row["embedding"] = "set".into();
    }
    for WrittenValue { value, .. } in change.values() {
        row[value.field().name()] = values::plain(&value).into();
    }
    if is_fact && change.text.is_some() {
        row["episodes"] = Value::Null;
        row["confidence"] = Value::Null;
        row["strength"] = Value::Null;
    }
}

/// Returns the indexes of the changes to show.
fn select(changes: &[PastChange], options: &History, cli: &Cli) -> Vec<usize> {
    let oldest = changes
        .iter()
        .take_while(|change| change.is_partial)
        .count();
    let is_all = options.all || oldest == changes.len();
    if cli.json && !is_all {
        // Scripts rely on getting only whole changes.
        return changes
            .iter()
            .positions(|change| !change.is_partial)
            .collect();
    }
    let mut concurrent = changes.iter().flat_map(|change| &change.concurrent);
    let first = if is_all || concurrent.any(|index| *index < oldest) {
        0
    } else {
        oldest
    };
    (first..changes.len()).collect()
}

/// Prints the texts that later changes replaced, in full. The table shows only a preview.
fn print_earlier_texts(
    changes: &[PastChange],
    current: Option<&Pattern>,
    options: &History,
    cli: &Cli,
) -> Result<()> {
    let current = current
        .into_iter()
        .flat_map(|pattern| pattern.text.iter().chain(&pattern.other_texts));
    let mut seen: BTreeSet<&str> = current.map(Text::as_str).collect();
    for change in changes
        .iter()
        .filter(|change| options.since.includes(change.at))
    {
        if let Some(text) = change
            .text
            .as_ref()
            .filter(|text| seen.insert(text.as_str()))
        {
            writeln!(Stdout)?;
            cli.block("earlier_text", &json!({ "earlier_text": text }))?;
        }
    }
    Ok(())
}

/// Summarizes a change in one line. The episodes and the confidence of a fact are internal.
fn describe(change: &PastChange, is_fact: bool) -> String {
    let effects = [
        change.is_removal.then(|| "removes the pattern".into()),
        list_episodes("cites", &change.episodes),
        list_episodes("removes", &change.removed),
    ];

    let mut written = BTreeMap::new();
    for WrittenValue { value, .. } in change.values() {
        let summary = match &value {
            FieldValue::Text(text) => format!("text \"{}\"", preview(text.as_ref())),
            value => values::named(value),
        };
        written.insert(value.field(), summary);
    }
    if change.has_embedding {
        written.insert(Field::Embedding, "embedding".into());
    }

    // These follow the shortened cell, whose text scripts rely on.
    let appended = [Field::Metadata, Field::Strength].map(|field| written.remove(&field));
    let mut appended = appended.into_iter().flatten().collect_vec();
    let parts = match written.get(&Field::Text) {
        Some(text) if is_fact => {
            appended.clear();
            text.clone()
        }
        _ => effects.iter().flatten().chain(written.values()).join("; "),
    };
    let prefix = if change.is_partial { "partial: " } else { "" };
    match (parts.is_empty(), appended.is_empty()) {
        (true, true) if change.is_partial => "partial: no details remain".into(),
        (true, true) => REMOVES_OLDER.into(),
        (true, false) => format!("{prefix}{}", appended.join("; ")),
        (false, _) => {
            appended.insert(
                0,
                shorten(&printable(&format!("{prefix}{parts}")), CELL_MAX),
            );
            appended.join("; ")
        }
    }
}
