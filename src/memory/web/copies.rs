//! Finds what the shared memories still hold of personal facts that are deleted or erased.

use std::collections::BTreeSet;

use consilience::Pattern;
use serde_json::{Value, json};

use super::api::Memories;
use super::scope::Scope;
use crate::error::Result;
use crate::facts::belongs_to;
use crate::graph::matcher::search_key;
use crate::graph::view::{Kind, is_memory, label, statement};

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
        let scopes = self.stores.open_all()?;
        if !scopes.has_shared() {
            return Ok(());
        }

        let attached: Vec<&Scope> = scopes.iter().filter(|scope| !scope.is_served).collect();
        let matches = scopes.read(&attached, |scope| {
            let count = removal.count_matches(scope)?;
            let row = scope.label(json!({ "count": count }), None);
            Ok(Vec::from_iter((count > 0).then_some(row)))
        })?;
        body["shared_matches"] = matches.into();
        body["notices"] = scopes.notices().into();
        Ok(())
    }
}

impl Removal<'_> {
    /// Counts the facts in `scope` that have, or once had, the text of a removed fact, or that
    /// are about the removed topic.
    fn count_matches(&self, scope: &Scope) -> Result<usize> {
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

        let mut count = 0;
        for space in scope.spaces()? {
            let patterns = space.snapshot()?;
            count += patterns
                .values()
                .filter(|pattern| is_match(pattern))
                .count();
            if self.is_erasure {
                let deletions = space.trash().list()?.into_iter();
                count += deletions
                    .filter(|deletion| is_match(&deletion.pattern))
                    .count();
            }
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
