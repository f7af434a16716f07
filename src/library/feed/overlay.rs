//! Combines the patterns of a report that could not be stored with the stored beliefs.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use consilience_crdt::model::{EpisodeId, Pattern, PatternId};

use crate::beliefs::{BeliefSummaries, BeliefSummary, Beliefs, Groups};
use crate::tombstone::Threshold;

/// Returns the stored beliefs in order of id, with the unsaved patterns that cite new episodes.
/// Each of those joins the belief with the same id or meaning, or else forms a new one.
pub fn overlay(stored: &Beliefs, unsaved: Vec<Pattern>) -> Vec<Arc<Pattern>> {
    let patterns = || stored.iter().map(|belief| &belief.pattern);
    let unsaved = with_new_episodes(unsaved, patterns());
    if unsaved.is_empty() {
        return patterns().cloned().collect();
    }

    let belief_of = |id: &str| Some(stored.get(id)?.pattern.as_ref());
    let assigned = assign(
        &unsaved,
        patterns().map(Arc::as_ref),
        belief_of,
        stored.threshold,
    );
    let combined = assigned.iter().filter_map(|(id, added)| {
        Pattern::combine(
            belief_of(id.as_str())
                .into_iter()
                .chain(added.iter().copied()),
        )
    });
    combined.map(Arc::new).collect()
}

/// Like [`overlay`], for summaries. Their members stay packed.
pub fn overlay_summaries(
    stored: &BeliefSummaries,
    unsaved: Vec<Pattern>,
) -> Vec<Arc<BeliefSummary>> {
    let unsaved = with_new_episodes(unsaved, stored.iter().flat_map(|belief| &belief.members));
    if unsaved.is_empty() {
        return stored.iter().cloned().collect();
    }

    let beliefs = stored.iter().map(|belief| &belief.pattern);
    let assigned = assign(
        &unsaved,
        beliefs,
        |id| Some(&stored.get(id)?.pattern),
        stored.threshold,
    );
    let summarize = |(id, added): (PatternId, Vec<&Pattern>)| {
        let old = stored.get(id.as_str());
        if added.is_empty() {
            return old.cloned();
        }
        let mut members = old.map_or_default(|old| old.members.clone());
        members.extend(added.into_iter().cloned().map(Arc::new));
        BeliefSummary::new(&id, members, None).map(Arc::new)
    };
    assigned.into_iter().filter_map(summarize).collect()
}

/// Keeps the unsaved patterns that have an episode which no stored pattern cites.
fn with_new_episodes<'a>(
    mut unsaved: Vec<Pattern>,
    stored: impl Iterator<Item = &'a Arc<Pattern>>,
) -> Vec<Pattern> {
    let episodes = unsaved.iter().flat_map(|pattern| &pattern.episodes);
    let mut new: HashSet<EpisodeId> = episodes.cloned().collect();
    let mut cited = stored.flat_map(|pattern| pattern.episodes_ascending());
    while !new.is_empty()
        && let Some(episode) = cited.next()
    {
        new.remove(&episode);
    }
    unsaved.retain(|pattern| pattern.episodes.iter().any(|id| new.contains(id)));
    unsaved
}

/// Returns the ids of all stored and new beliefs, each with the unsaved patterns that join it.
fn assign<'a>(
    unsaved: &'a [Pattern],
    beliefs: impl Iterator<Item = &'a Pattern>,
    belief_of: impl Fn(&str) -> Option<&'a Pattern>,
    threshold: Threshold,
) -> BTreeMap<PatternId, Vec<&'a Pattern>> {
    let meanings: Vec<_> = beliefs
        .map(|belief| (belief.id.clone(), belief.meaning()))
        .collect();
    let mut groups = Groups::new(threshold);
    groups.set(&meanings);

    let mut assigned: BTreeMap<_, _> = meanings
        .into_iter()
        .map(|(id, _)| (id, Vec::new()))
        .collect();
    let mut add = |id: &PatternId, pattern| assigned.entry(id.clone()).or_default().push(pattern);
    let mut by_meaning = Vec::new();
    for pattern in unsaved {
        match (belief_of(pattern.id.as_str()), pattern.meaning()) {
            (Some(belief), _) => add(&belief.id, pattern),
            (None, Some(meaning)) => by_meaning.push((pattern, meaning)),
            (None, None) => add(&pattern.id, pattern),
        }
    }

    let queries = by_meaning.iter().map(|(_, meaning)| *meaning);
    groups.match_or_insert(queries, |index, neighbors| {
        let (pattern, _) = by_meaning[index];
        let nearest = neighbors.first().map(|(_, id)| id);
        add(nearest.unwrap_or(&pattern.id), pattern);
        nearest.is_none().then(|| pattern.id.clone())
    });
    assigned
}
