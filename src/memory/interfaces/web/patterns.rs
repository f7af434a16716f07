//! The backend of the patterns page, which shows the beliefs of one space of the served store.
//!
//! Every list comes in pages, so a response is small however large the space or the belief is.

use std::collections::BTreeSet;

use consilience::{Field, FieldValue, Pattern, Space, WrittenValue, excerpt};
use itertools::Itertools;
use serde::Serialize;
use serde_json::{Value, json};

use super::api::{EXCERPT_CHARS, Memories, seconds};
use super::paging::limited;
use super::scope::has_only_patterns;
use crate::error::{Result, ensure};
use crate::facts::Memory;
use crate::graph::matcher::contains_fragments;
use crate::interfaces::inspect::{
    RankedBelief, Writers, distinct_values, ranked_beliefs, value_json,
};
use crate::support::store::shared_spaces;

/// The beliefs, patterns or changes in one page.
const PAGE_ROWS: usize = 25;
/// The episodes in one page.
const PAGE_EPISODES: usize = 200;
/// The most episodes that are shown for one change.
const CHANGE_EPISODES: usize = 20;
/// The most nodes that are shown for one pattern.
const MAX_NODES: usize = 64;
/// The most embeddings that the page groups. The time is quadratic in the unrelated ones, and the
/// grouping cannot be cancelled when the browser gives up.
const EMBEDDINGS_MAX: usize = 200_000;

/// A list on the patterns page.
#[derive(Clone, Copy)]
pub enum List {
    /// The beliefs of the space.
    Beliefs,
    /// The patterns of the belief that contains the requested pattern.
    Members,
    /// The episodes of the requested pattern.
    Episodes,
    /// The changes of the requested pattern, latest first.
    History,
}

/// One page of a list.
pub struct PageRequest {
    pub list: List,
    pub space: String,
    /// The id of a pattern. For the beliefs, the words to search for.
    pub pattern: String,
    /// The number of items to skip.
    pub offset: usize,
}

fn beliefs_of(space: &Space) -> Result<Vec<RankedBelief>> {
    check_embeddings(space, EMBEDDINGS_MAX)?;
    ranked_beliefs(space)
}

/// Fails if more than `limit` patterns have an embedding.
fn check_embeddings(space: &Space, limit: usize) -> Result<()> {
    if space.len()? > limit {
        let patterns = space.readable().snapshot()?;
        let count = patterns
            .values()
            .filter(|each| each.embedding.is_some())
            .count();
        let why = format!(
            "this page groups at most {limit} patterns with an embedding, and the space has \
             {count}: run `consilience beliefs`"
        );
        ensure(count <= limit, why)?;
    }
    Ok(())
}

impl Memories {
    /// Whether the web UI starts with the patterns page: the space that the user has named, or else
    /// the whole store, has patterns but no facts.
    pub fn starts_with_patterns(&self, named: Option<&str>) -> Result<bool> {
        let named = named.or(self.preferred_space.as_deref());
        if named.is_none() && self.stores.attached().has_shared() {
            return Ok(false);
        }

        let mut has_patterns = false;
        for space in self.stores.open_served()?.spaces()? {
            if named.is_none_or(|name| name == space.name()) && !space.is_empty()? {
                if !has_only_patterns(&space)? {
                    return Ok(false);
                }
                has_patterns = true;
            }
        }
        Ok(has_patterns)
    }

    /// Returns the replicated spaces with their sizes, and the one to show first.
    pub fn spaces(&self) -> Result<Value> {
        let mut spaces = self
            .stores
            .open_served()?
            .store
            .status_without_roots()?
            .spaces;
        spaces.retain(|space| !space.name.is_local());
        let rows = spaces
            .iter()
            .map(|space| json!({ "name": space.name, "patterns": space.patterns }));
        Ok(
            json!({ "node": self.node, "spaces": rows.collect::<Value>(), "preferred": self.preferred_space }),
        )
    }

    /// Returns one page, or `None` if the space or the pattern does not exist. The field `loss`
    /// says so if the space has lost patterns.
    pub fn patterns_page(&self, request: &PageRequest) -> Result<Option<Value>> {
        let PageRequest {
            list,
            space,
            pattern: id,
            offset,
        } = request;
        let store = self.stores.open_served()?.store;
        if !shared_spaces(&store)?
            .iter()
            .any(|name| name.as_str() == space)
        {
            return Ok(None);
        }
        let space = store.existing_space(space)?;
        let writers = Writers::read(&store)?.with_default_name(&self.node);

        let mut page = match list {
            List::Beliefs => {
                let mut beliefs = beliefs_of(&space)?;
                keep_matches(&mut beliefs, &space, id.trim())?;
                Some(page(beliefs.iter(), *offset, PAGE_ROWS, |belief| {
                    belief_row(belief, &writers)
                }))
            }
            List::Members => {
                let has_pattern = |belief: &RankedBelief| {
                    belief.members.iter().any(|member| member.id.as_str() == id)
                };
                let belief = beliefs_of(&space)?.into_iter().find(has_pattern);
                belief.map(|belief| {
                    page(belief.members.iter(), *offset, PAGE_ROWS, |member| {
                        pattern_row(member, &writers)
                    })
                })
            }
            List::Episodes => space
                .readable()
                .snapshot()?
                .get(id.as_str())
                .map(|pattern| page(pattern.episodes.iter(), *offset, PAGE_EPISODES, |id| id)),
            // The history of a removed pattern has its deleted texts.
            List::History if !space.readable().snapshot()?.contains_key(id.as_str()) => None,
            List::History => Some(history(&space, id, *offset, &writers)?),
        };
        match (&mut page, space.check_complete()) {
            (_, Ok(())) => {}
            (Some(page), Err(loss)) => page["loss"] = loss.to_string().into(),
            (None, Err(loss)) => return Err(loss.into()),
        }
        Ok(page)
    }
}

/// Like [`limited`], for the items from `offset` on. Converts only those that are shown.
fn page<T, R: Serialize>(
    items: impl ExactSizeIterator<Item = T>,
    offset: usize,
    size: usize,
    convert: impl Fn(T) -> R,
) -> Value {
    let omitted = items.len().saturating_sub(offset).saturating_sub(size);
    let shown: Vec<R> = items.skip(offset).take(size).map(convert).collect();
    json!({ "shown": shown, "omitted": omitted })
}

/// Keeps the beliefs that a search for `words` finds, and those that have a part of each word in
/// an id, or in any node's label or text.
fn keep_matches(beliefs: &mut Vec<RankedBelief>, space: &Space, words: &str) -> Result<()> {
    if words.is_empty() {
        return Ok(());
    }
    let memory = Memory::new(space.clone());
    let found = memory
        .searcher()
        .search_patterns(words, space.len()?, None)?;
    let found: BTreeSet<_> = found.iter().map(|result| &result.pattern.id).collect();
    let is_match = |pattern: &Pattern| {
        let values = pattern.values().into_iter().map(|each| each.value);
        let texts = values.filter(|value| matches!(value.field(), Field::Label | Field::Text));
        let all = format!("{} {}", pattern.id, texts.format(" "));
        found.contains(&pattern.id) || contains_fragments(&all, words)
    };
    beliefs.retain(|belief| belief.members.iter().any(|member| is_match(member)));
    Ok(())
}

fn belief_row(belief: &RankedBelief, writers: &Writers) -> Value {
    let RankedBelief { combined, members } = belief;
    let first = &members[0];
    json!({
        "id": first.id,
        "label": first.label,
        "text": first.text.as_ref().map(|text| excerpt(text.as_str(), "", EXCERPT_CHARS)),
        "patterns": members.len(),
        "episodes": combined.episodes.len(),
        "is_conflict": combined.is_conflict,
        "confidence": confidence(combined, writers),
    })
}

fn pattern_row(pattern: &Pattern, writers: &Writers) -> Value {
    let values = pattern.values();
    let versions = |field| {
        let rows = distinct_values(&values, field).into_iter().map(|value| {
            let equal = values.iter().filter(|each| each.value == *value);
            let nodes = equal.map(|each| writers.describe(each.replica.as_deref()));
            json!({ "text": value_text(value), "nodes": limited(nodes, MAX_NODES) })
        });
        limited(rows, MAX_NODES)
    };
    json!({
        "id": pattern.id,
        "label": pattern.label,
        "labels": versions(Field::Label),
        "texts": versions(Field::Text),
        "embeddings": versions(Field::Embedding),
        "metadata_objects": versions(Field::Metadata),
        "strengths": versions(Field::Strength),
        "metadata": pattern.metadata.clone().map(|fields| value_text(&FieldValue::Metadata(fields))),
        "dimensions": pattern.embedding.as_ref().map(Vec::len),
        "strength": pattern.strength.map(|strength| strength.mean),
        "observed": pattern.last_observed().map(seconds),
        "episodes": pattern.episodes.len(),
        "confidence": confidence(pattern, writers),
    })
}

/// Values are sent as text, because JavaScript would round large integers.
fn value_text(value: &FieldValue) -> String {
    match value.field() {
        Field::Metadata => format!("{:#}", value_json(value)),
        _ => value.to_string(),
    }
}

/// Returns the mean confidence and that of each node.
fn confidence(pattern: &Pattern, writers: &Writers) -> Option<Value> {
    let nodes = pattern.values().into_iter().filter_map(|each| {
        let FieldValue::Confidence(value) = each.value else {
            return None;
        };
        Some(json!({ "node": writers.describe(each.replica.as_deref()), "value": value }))
    });
    Some(json!({ "mean": pattern.confidence?.mean, "nodes": limited(nodes, MAX_NODES) }))
}

fn history(space: &Space, id: &str, offset: usize, writers: &Writers) -> Result<Value> {
    let changes = space.inspect().history(id)?;
    Ok(page(changes.iter().rev(), offset, PAGE_ROWS, |change| {
        let values = change.values().into_iter();
        let values =
            values.map(|WrittenValue { value, .. }| (value.field().name(), value.to_string()));
        json!({
            "time": change.at.map(seconds),
            "node": writers.describe(change.replica.as_deref()),
            "cited": limited(&change.episodes, CHANGE_EPISODES),
            "retracted": limited(&change.removed, CHANGE_EPISODES),
            "confidence": change.confidence,
            "label": change.label,
            "text": change.text.as_ref().map(|text| excerpt(text.as_str(), "", EXCERPT_CHARS)),
            "values": values.collect::<Value>(),
            "has_embedding": change.has_embedding,
            "is_removal": change.is_removal,
            "is_partial": change.is_partial,
        })
    }))
}

#[cfg(test)]
mod tests {
    use consilience::{Observation, Store};

    use super::*;

    #[test]
    fn only_patterns_with_an_embedding_count_toward_the_limit() {
        let space = Store::in_memory().unwrap().space("s").unwrap();
        space.cite("without", ["e"]).unwrap();
        let embedded = |id| Observation::new(id).vector(&[1.0, 0.0]);
        space.observe_all(["a", "b"].map(embedded)).unwrap();
        check_embeddings(&space, 2).unwrap();

        space.observe(embedded("c")).unwrap();
        let message = check_embeddings(&space, 2).unwrap_err().to_string();
        assert!(message.contains("at most 2 patterns"), "{message}");
    }
}
