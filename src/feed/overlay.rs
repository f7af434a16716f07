//! Combines the patterns of a report that could not be stored with the stored beliefs.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use crate::beliefs::{Beliefs, Groups};
use crate::model::{Pattern, PatternId};

/// Returns the stored beliefs in order of id, with the unsaved patterns that cite new episodes.
/// Each of those joins the belief with the same id or meaning, or else forms a new one.
pub fn overlay(stored: &Beliefs, mut unsaved: Vec<Pattern>) -> Vec<Arc<Pattern>> {
    let stored_patterns = || stored.iter().map(|belief| &belief.pattern);
    if !unsaved.is_empty() {
        let cited: HashSet<_> = stored_patterns()
            .flat_map(|pattern| &pattern.episodes)
            .collect();
        unsaved.retain(|pattern| pattern.episodes.iter().any(|id| !cited.contains(id)));
    }
    if unsaved.is_empty() {
        return stored_patterns().cloned().collect();
    }

    let mut groups = Groups::new(stored.threshold);
    let meanings: Vec<_> = stored_patterns()
        .map(|pattern| (pattern.id.clone(), pattern.meaning()))
        .collect();
    groups.set(&meanings);

    let mut members: BTreeMap<&PatternId, Vec<&Pattern>> = stored_patterns()
        .map(|pattern| (&pattern.id, vec![pattern.as_ref()]))
        .collect();
    let mut by_meaning = Vec::new();
    for pattern in &unsaved {
        match (stored.get(pattern.id.as_str()), pattern.meaning()) {
            (Some(belief), _) => members.entry(&belief.pattern.id).or_default().push(pattern),
            (None, Some(meaning)) => by_meaning.push((pattern, meaning)),
            (None, None) => members.entry(&pattern.id).or_default().push(pattern),
        }
    }

    let mut assigned = Vec::new();
    let queries = by_meaning.iter().map(|(_, meaning)| *meaning);
    groups.match_or_insert(queries, |index, neighbors| {
        let (pattern, _) = by_meaning[index];
        let nearest = neighbors.first().map(|(_, id)| id);
        assigned.push((nearest.unwrap_or(&pattern.id).clone(), pattern));
        nearest.is_none().then(|| pattern.id.clone())
    });
    for (id, pattern) in &assigned {
        members.entry(id).or_default().push(pattern);
    }

    members
        .into_values()
        .filter_map(|patterns| Pattern::combine(patterns.into_iter()))
        .map(Arc::new)
        .collect()
}
