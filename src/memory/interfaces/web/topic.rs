//! Selects the facts that deleting or erasing a topic removes.

use std::collections::BTreeSet;

use consilience::Snapshot;

use super::api::revision;
use crate::error::{ErrorKind, Result, ensure};
use crate::facts::select::AboutOptions;
use crate::facts::{Memory, belongs_to, entity_pattern_ids};
use crate::graph::pattern::label;
use crate::interfaces::reader::Shared;

/// Returns the ids of the current facts about exactly this name, including its relations.
pub fn ids_about(memory: &Memory, name: &str) -> Result<BTreeSet<String>> {
    // An empty name would match every pattern without a label.
    ensure(!name.is_empty(), "the name to delete is empty")?;
    let patterns = memory.space().readable().snapshot()?;
    let labelled = patterns.values().filter(|pattern| label(pattern) == name);
    let ids = labelled
        .map(|pattern| pattern.id.clone())
        .chain(entity_pattern_ids(&*memory.view()?, name));
    Ok(ids.map(|id| id.to_string()).collect())
}

/// Returns the [`revision`] of all facts about exactly this name, including its relations.
pub fn topic_revision(shared: Option<&Shared>, patterns: &Snapshot, name: &str) -> String {
    let about = patterns
        .values()
        .filter(|pattern| label(pattern) == name || belongs_to(pattern, |owner| owner == name));
    revision(shared, about.map(AsRef::as_ref))
}

/// Returns the ids of the current and deleted facts that are about exactly this name or mention it.
pub fn ids_to_erase(memory: &Memory, name: &str) -> Result<BTreeSet<String>> {
    let mut ids = ids_about(memory, name)?;
    for deletion in memory.space().readable().trash().list()? {
        let pattern = &deletion.pattern;
        if label(pattern) == name || belongs_to(pattern, |owner| owner == name) {
            ids.insert(pattern.id.to_string());
        }
    }
    ids.extend(ids_mentioning(memory, name)?);
    Ok(ids)
}

/// Returns the ids that `remove --about NAME --erase` selects, unless it takes `name` for another.
fn ids_mentioning(memory: &Memory, name: &str) -> Result<Vec<String>> {
    let options = AboutOptions {
        is_erasure: true,
        is_unattended: true,
    };
    match memory.select_about(name, options) {
        Ok(about) if about.name == name => Ok(about
            .memories
            .iter()
            .map(|fact| fact.id.to_string())
            .collect()),
        Err(error) if error.kind() != ErrorKind::Rejected => Err(error),
        _ => Ok(Vec::new()),
    }
}
