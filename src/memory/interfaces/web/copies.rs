//! Finds what the shared memories still hold of personal facts that are deleted or erased.

use std::collections::BTreeSet;

use consilience::{Pattern, Space};
use serde_json::{Value, json};

use super::api::Memories;
use super::scope::{Scope, labelled};
use crate::error::Result;
use crate::facts::belongs_to;
use crate::graph::matcher::search_key;
use crate::graph::pattern::{Kind, is_memory, label, statement};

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
            let counts = reader.read(|source| removal.count_matches(source.memory.space()))?;
            body["shared_matches"] = counts
                .into_iter()
                .filter(|(_, count)| *count > 0)
                .map(|(source, count)| labelled(source, json!({ "count": count }), None))
                .collect();
            body["notices"] = reader.problems().into();
        }
        Ok(())
    }
}

impl Removal<'_> {
    /// Counts the facts in `space` that have, or once had, the text of a removed fact, or that
    /// are about the removed topic.
    fn count_matches(&self, space: &Space) -> Result<usize> {
        let removed = || self.patterns.iter().copied();
        let texts: BTreeSet<String> = removed().flat_map(text_keys).collect();
        // The id of an assistant's fact is a hash of its first text. Other ids mean nothing.
        let hashed = removed().filter(|pattern| Kind::of(pattern).is_some());
        let ids: BTreeSet<_> = hashed.map(|pattern| &pattern.id).collect();
        let is_match = |pattern: &Pattern| {
            let is_about =
                |about| label(pattern) == about || belongs_to(pattern, |name| name == about);
            is_memory(pattern)
                && (ids.contains(&pattern.id)
                    || self.about.is_some_and(is_about)
                    || text_keys(pattern).any(|key| texts.contains(&key)))
        };

        let patterns = space.snapshot()?;
        let mut count = patterns.values().filter(|fact| is_match(fact)).count();
        if self.is_erasure {
            let deletions = space.trash().list()?.into_iter();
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
