//! Merges the patterns that hold the same fact.
//!
//! A fact is its entity and its current text. It has several patterns if, for example, one machine
//! corrects a fact to a text that another one states concurrently. Nothing repairs that: readers
//! merge the patterns, and edits apply to all of them.

use std::sync::Arc;

use consilience::Pattern;
use itertools::Itertools;

use super::pattern::{Kind, entity_name, sort_key};

/// Returns the entity and the text that identify the fact in a pattern. The patterns of other
/// programs have no key, because they may differ in what only those programs understand.
pub fn fact_key(pattern: &Pattern) -> Option<(&str, &str)> {
    match (Kind::of(pattern), &pattern.text) {
        (Some(Kind::Observation), Some(text)) => Some((entity_name(pattern), text.as_str())),
        _ => None,
    }
}

/// Merges the patterns of one fact. The result has the oldest id, the latest time, and all episodes
/// and conflicting texts. Returns `None` if there are no patterns.
pub fn merge<'a>(patterns: impl IntoIterator<Item = &'a Arc<Pattern>>) -> Option<Arc<Pattern>> {
    let mut patterns = match patterns.into_iter().at_most_one() {
        Ok(only) => return only.cloned(),
        Err(several) => several.collect_vec(),
    };
    debug_assert!(patterns.iter().map(|each| fact_key(each)).all_equal());
    patterns.sort_by_cached_key(|pattern| sort_key(pattern));

    let latest = patterns.iter().max_by_key(|each| each.last_observed())?;
    let mut merged = Pattern::clone(latest);
    merged.id = patterns[0].id.clone();
    for pattern in patterns {
        merged.episodes.extend(pattern.episodes.iter().cloned());
        merged.is_conflict |= pattern.is_conflict;
        for other in &pattern.other_texts {
            if !merged.other_texts.contains(other) {
                merged.other_texts.push(other.clone());
            }
        }
    }
    Some(merged.into())
}
