//! Combines the patterns of a report that could not be stored with the stored beliefs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{EpisodeId, Pattern, PatternId};

use crate::beliefs::{
    BeliefSummaries, BeliefSummary, Beliefs, EpisodeSource, Groups, Member, Origin, cited,
};
use crate::error::Result;
use crate::tombstone::Threshold;

/// Returns the stored beliefs in order of id, with the unsaved patterns that cite new episodes.
/// Each of those joins the belief with the same id or meaning, or else forms a new one.
pub fn overlay(stored: &Beliefs, mut unsaved: Vec<Pattern>) -> Vec<Arc<Pattern>> {
    let patterns = || stored.iter().map(|belief| &belief.pattern);
    let sought = episodes_of(&unsaved);
    let known = patterns().flat_map(|pattern| sought.intersection(&pattern.episodes));
    let known: BTreeSet<_> = known.cloned().collect();
    unsaved.retain(|pattern| !pattern.episodes.is_subset(&known));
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

/// Like [`overlay`], for summaries.
pub fn overlay_summaries(
    stored: &BeliefSummaries,
    mut unsaved: Vec<Pattern>,
    source: &Arc<dyn EpisodeSource>,
) -> Result<Vec<Arc<BeliefSummary>>> {
    if !unsaved.is_empty() {
        let members = stored.iter().flat_map(|belief| &belief.members);
        let query = (members.map(|member| &**member), episodes_of(&unsaved));
        let known = cited([query], &**source)?.swap_remove(0);
        unsaved.retain(|pattern| !pattern.episodes.is_subset(&known));
    }
    if unsaved.is_empty() {
        return Ok(stored.iter().cloned().collect());
    }

    let beliefs = stored.iter().map(|belief| &belief.pattern);
    let assigned = assign(
        &unsaved,
        beliefs,
        |id| Some(&stored.get(id)?.pattern),
        stored.threshold,
    );
    let mut summaries = Vec::new();
    let mut changed = Vec::new();
    for (id, added) in assigned {
        let old = stored.get(id.as_str());
        if added.is_empty() {
            summaries.extend(old.cloned());
            continue;
        }
        let mut members = old.map_or_default(|old| old.members.clone());
        members.extend(added.into_iter().map(|pattern| Member {
            pattern: Arc::new(pattern.clone()),
            origin: Origin::Unsaved,
        }));
        changed.push((id, members));
    }

    summaries.extend(BeliefSummary::of_all(changed, source)?);
    summaries.sort_by(|a, b| a.id().cmp(b.id()));
    Ok(summaries)
}

fn episodes_of(patterns: &[Pattern]) -> BTreeSet<EpisodeId> {
    let episodes = patterns.iter().flat_map(|pattern| &pattern.episodes);
    episodes.cloned().collect()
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
