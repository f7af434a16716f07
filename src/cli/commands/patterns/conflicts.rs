//! `consilience conflicts`: the patterns that nodes have described differently.

use std::io::Write;

use consilience::{Conflict, Space, Store};
use consilience_memory::Kind;
use consilience_memory::inspect::Writers;
use consilience_memory::support::store::shared_spaces;
use itertools::Itertools;
use serde_json::json;

use crate::failure::Result;
use crate::options::Cli;
use crate::stores::selected::open_to_read;
use crate::stores::source::{named_space, read, report_other_spaces, space};
use crate::ui::output::{Stdout, printable};
use crate::ui::terminal::say;
use crate::ui::values;

/// The most groups of overlapping beliefs that are named, and the most beliefs of each.
const NAMED_MAX: usize = 10;

pub fn conflicts(cli: &Cli) -> Result<()> {
    let store = read(cli.store()?)?;
    let may_have_others = named_space(cli).is_none() && report_shared(&store, cli)?;
    if may_have_others && shared_spaces(&store)?.is_empty() {
        return Ok(());
    }
    let space = space(cli, &store)?.readable();
    report_other_spaces(&space, "Use --space", cli)?;

    let writers = Writers::read(&store)?;
    let mut rows = Vec::new();
    for conflict in space.inspect().conflicts()? {
        let Conflict::Descriptions(id) = conflict else {
            continue;
        };
        let stored = space.find(&id)?;
        let pattern = stored
            .as_ref()
            .filter(|pattern| !pattern.other_texts.is_empty());
        let texts = pattern
            .iter()
            .flat_map(|pattern| pattern.text.iter().chain(&pattern.other_texts));
        let texts: Vec<&str> = texts.map(AsRef::as_ref).collect();
        let problem = if texts.is_empty() {
            "nodes set different embeddings or metadata; resolve with `observe`".into()
        } else {
            let command = match Kind::of_id(id.as_str()) {
                Some(Kind::Observation) => "correct",
                _ => "observe --text",
            };
            format!("nodes set different texts; choose one with `{command}`")
        };
        let mut row = json!({
            "conflict": "descriptions",
            "patterns": [id],
            "label": pattern.map(|pattern| &pattern.label),
            "problem": problem,
            "texts": texts,
            "nodes": null,
        });
        if let Some(stored) = &stored {
            values::add_authors(&mut row, stored, &writers, cli);
        }
        rows.push(row);
    }
    if rows.is_empty() && may_have_others {
        say!("the personal memory has no conflict");
    } else if rows.is_empty() {
        say!("no conflicts");
    }
    cli.rows("patterns problem", rows.clone())?;

    // A table would cut off the texts, which can differ only at their ends.
    for mut row in rows.into_iter().filter(|_| !cli.json) {
        let texts = row["texts"].as_array().into_iter().flatten().join("\n");
        // The lines of the nodes have the same texts.
        row["texts"] = json!((!texts.is_empty() && !cli.is_for_terminal()).then_some(texts));
        if !row["nodes"].is_null() {
            writeln!(Stdout)?;
            cli.block("patterns=pattern label texts nodes", &row)?;
        }
    }
    if let Err(failure) = report_overlaps(&space) {
        say!("warning: cannot count the overlaps between patterns: {failure}");
    }
    Ok(space.check_complete()?)
}

/// Explains the other kinds of the metric `consilience_conflicts`. They get no rows, because
/// scripts take each row for something to resolve.
fn report_overlaps(space: &Space) -> Result<()> {
    // Facts have no such metric, and all facts of a session cite the same episode.
    let inspector = space.inspect();
    if inspector
        .ids()?
        .iter()
        .all(|id| Kind::of_id(id.as_str()).is_some())
    {
        return Ok(());
    }

    let overlaps = inspector.overlaps()?;
    let mut kinds = vec![
        (
            overlaps.same_pattern,
            "same_pattern",
            "several nodes have given a confidence to one pattern, which shows their mean",
        ),
        (
            overlaps.same_meaning,
            "same_meaning",
            "patterns with one meaning cite a common episode, which their belief counts once",
        ),
        (
            overlaps.other_meaning,
            "other_meaning",
            "beliefs with different meanings cite exactly the same episodes, and all are kept",
        ),
    ];
    kinds.retain(|(count, ..)| *count > 0);
    if !kinds.is_empty() {
        say!("some patterns overlap, which needs no action:");
    }
    for (count, kind, meaning) in kinds {
        say!("  {kind} {count}: {meaning}");
    }

    let groups = inspector.other_meanings()?;
    for group in groups.iter().take(NAMED_MAX) {
        let ids = group.iter().take(NAMED_MAX).join(", ");
        let more = if group.len() > NAMED_MAX { ", …" } else { "" };
        say!("    {}{more}", printable(&ids));
    }
    if groups.len() > NAMED_MAX {
        say!("    further groups: {}", groups.len() - NAMED_MAX);
    }
    Ok(())
}

/// Names the attached memories that have conflicts. Returns whether any has, or cannot be read.
pub fn report_shared(store: &Store, cli: &Cli) -> Result<bool> {
    let reader = open_to_read(store, cli)?;
    let mut counts = reader.read(|source| {
        let mut patterns = source.memory.space().readable().iter();
        Ok(patterns.fold_ok(0, |count, pattern| count + usize::from(pattern.is_conflict))?)
    })?;
    counts.retain(|(_, count)| *count > 0);
    for (source, count) in &counts {
        let list = cli.hint_for_memory(&source.name, "conflicts");
        say!(
            "conflicts in the shared memory \"{}\": {count}. Run `{list}`",
            source.name
        );
    }
    Ok(!counts.is_empty() || !reader.problems().is_empty())
}
