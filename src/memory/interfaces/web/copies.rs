//! Finds what the shared memories still hold of personal facts that are corrected, deleted or
//! erased.

use std::collections::BTreeSet;

use consilience::Pattern;
use serde_json::{Value, json};

use super::api::{Memories, revision};
use super::scope::{Scope, labelled};
use super::topic::{ids_about, ids_to_erase};
use crate::error::Result;
use crate::facts::Memory;
use crate::graph::matcher::search_key;
use crate::graph::pattern::{Kind, entity_name, is_memory, statement, text};

/// The personal facts that the user is removing.
pub struct Removal<'a> {
    pub patterns: Vec<&'a Pattern>,
    /// The topic, if the user is removing all facts about it.
    pub about: Option<&'a str>,
    /// Whether deleted copies count too. An erasure is meant to clear the disks.
    pub is_erasure: bool,
}

impl Memories {
    /// Adds to the response for a removal from `scope` how many matches each attached memory has,
    /// and notices for those that could not be checked. Adds nothing unless `scope` is personal.
    pub fn report_copies(&self, scope: &Scope, removal: &Removal, body: &mut Value) -> Result<()> {
        if scope.shared.is_some() {
            return Ok(());
        }
        let reader = self.stores.attached();
        if reader.has_shared() {
            let counts = reader.read(|source| removal.count_matches(&source.memory))?;
            body["shared_matches"] = counts
                .into_iter()
                .filter(|(_, count)| *count > 0)
                .map(|(source, count)| labelled(source, json!({ "count": count }), None))
                .collect();
            body["notices"] = reader.problems().into();
        }
        Ok(())
    }

    /// Adds to the response for a correction in `scope` the copies that keep the text of `old`.
    pub fn report_outdated(&self, scope: &Scope, old: &Pattern, body: &mut Value) -> Result<()> {
        let reader = self.stores.attached();
        if scope.shared.is_some() || !reader.has_shared() {
            return Ok(());
        }
        let copies = reader.read(|source| {
            let view = source.memory.view()?;
            let entity = view.resolve(entity_name(old)).ok();
            Ok(entity
                .and_then(|(_, entity)| entity.find(text(old)))
                .map(|copy| {
                    let row = json!({
                        "space": source.memory.space().name(),
                        "pattern": copy.id,
                        "revision": revision(source.shared.as_deref(), [copy]),
                        "is_conflict": !copy.other_texts.is_empty(),
                    });
                    labelled(source, row, None)
                }))
        })?;
        body["outdated_copies"] = copies.into_iter().filter_map(|(_, row)| row).collect();
        body["notices"] = reader.problems().into();
        Ok(())
    }
}

impl Removal<'_> {
    /// Counts the facts in `memory` that have, or once had, the text of a removed fact, or that
    /// the same removal of a topic would select there.
    fn count_matches(&self, memory: &Memory) -> Result<usize> {
        let of_topic = match self.about {
            Some(name) if self.is_erasure => ids_to_erase(memory, name)?,
            Some(name) => ids_about(memory, name)?,
            None => BTreeSet::new(),
        };
        let removed = || self.patterns.iter().copied();
        let texts: BTreeSet<String> = removed().flat_map(text_keys).collect();
        // The id of an assistant's fact is a hash of its first text. Other ids mean nothing.
        let hashed = removed().filter(|pattern| Kind::of(pattern).is_some());
        let ids: BTreeSet<_> = hashed.map(|pattern| &pattern.id).collect();
        let is_match = |pattern: &Pattern| {
            is_memory(pattern)
                && (ids.contains(&pattern.id)
                    || of_topic.contains(pattern.id.as_str())
                    || text_keys(pattern).any(|key| texts.contains(&key)))
        };

        let space = memory.space();
        let patterns = space.readable().snapshot()?;
        let mut count = patterns.values().filter(|fact| is_match(fact)).count();
        if self.is_erasure {
            let deletions = space.readable().trash().list()?.into_iter();
            count += deletions.filter(|fact| is_match(&fact.pattern)).count();
        }
        Ok(count)
    }
}

/// Returns all versions of a fact's text, normalized for comparison.
fn text_keys(pattern: &Pattern) -> impl Iterator<Item = String> {
    let others = pattern.other_texts.iter();
    let others = others.map(|text| search_key(text.as_str()));
    let keys = others.chain([search_key(&statement(pattern))]);
    keys.filter(|key| !key.is_empty())
}
