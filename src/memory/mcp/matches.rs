//! Groups search results by entity for `search_nodes`, merges those of several memories, and finds
//! the existing facts that resemble a new one.

use std::collections::BTreeMap;

use consilience::{Keywords, Pattern, PatternId};
use itertools::Itertools;

use super::routing::Source;
use crate::error::Result;
use crate::graph::matcher::search_key;
use crate::graph::view::{EntityView, GraphView, entity_name, searchable_text, text};
use crate::memory::Memory;
use crate::retrieval::search::{SearchResult, keyword_overlap};

/// Maximum number of search results. Several results can belong to the same entity.
const MAX_SEARCH_RESULTS: usize = 200;
/// With a model, most memories are somewhat similar to any question. Those that score below this
/// fraction of the best result are left out.
const MIN_RELATIVE_SCORE: f32 = 0.5;
/// A search that finds fewer entities than this also tries substring matching.
const SUBSTRING_FALLBACK_BELOW: usize = 10;
/// The most existing facts that are named for a new one.
const MAX_SIMILAR_FACTS: usize = 2;
/// The minimum cosine similarity, or without a model the keyword overlap, of a similar fact.
const MIN_FACT_SIMILARITY: f32 = 0.25;

/// An entity that a request asks for.
pub struct EntityMatch<'a> {
    pub source: &'a Source,
    pub name: &'a str,
    pub entity: &'a EntityView,
    /// The ids of the entity's patterns that match a query, best first.
    pub ids: Vec<PatternId>,
}

/// The result of a search in one memory.
pub struct Matches<'a> {
    /// Best first.
    entities: Vec<EntityMatch<'a>>,
    hits: Vec<SearchResult>,
}

/// An entity name and the ids of its matching patterns.
type NamedIds<'a> = (&'a str, Vec<PatternId>);

impl<'a> EntityMatch<'a> {
    /// Selects an entity without preferring any of its facts.
    pub fn whole(source: &'a Source, name: &'a str, entity: &'a EntityView) -> Self {
        Self {
            source,
            name,
            entity,
            ids: Vec::new(),
        }
    }
}

/// Returns the entities that match a query, best first, each with its matching patterns. If the
/// search finds few entities, substring matches are appended.
pub fn matching_entities<'a>(source: &'a Source, query: &str) -> Result<Matches<'a>> {
    let Source { memory, view, .. } = source;
    let mut hits = memory.searcher().search(query, MAX_SEARCH_RESULTS, None)?;
    let min_score = hits
        .first()
        .map_or(0.0, |best| MIN_RELATIVE_SCORE * best.score);
    hits.retain(|hit| hit.has_keyword || hit.score >= min_score);
    let is_by_words = hits.iter().all(|hit| hit.similarity.is_none());

    let mut results = Vec::<(&str, f32, Vec<PatternId>)>::new();
    for SearchResult { pattern, score, .. } in &hits {
        let name = entity_name(pattern);
        if let Some((_, _, ids)) = results.iter_mut().find(|(other, ..)| *other == name) {
            ids.push(pattern.id.clone());
        } else if let Some((name, _)) = view.entities.get_key_value(name) {
            results.push((name, *score, vec![pattern.id.clone()]));
        }
    }
    // Embeddings already include the entity name.
    if is_by_words {
        boost_name_matches(query, &mut results);
    }

    let results = results.into_iter().map(|(name, _, ids)| (name, ids));
    let mut results = results.collect_vec();
    if results.len() < SUBSTRING_FALLBACK_BELOW {
        add_substring_matches(view, query, &mut results);
    }

    let entities = results.into_iter().map(|(name, ids)| EntityMatch {
        ids,
        ..EntityMatch::whole(source, name, &view.entities[name])
    });
    Ok(Matches {
        entities: entities.collect(),
        hits,
    })
}

/// Merges the results of several memories into one ranking, which keeps the order within each.
///
/// Their own scores are not comparable, because IDF depends on the size of a memory. Hits are
/// therefore scored again: by their cosine similarity, plus the fraction of the query's keywords
/// that they contain, weighted by an IDF over the hits of all memories.
pub fn merge_rankings<'a>(mut results: Vec<Matches<'a>>, query: &str) -> Vec<EntityMatch<'a>> {
    if results.len() == 1 {
        return results.remove(0).entities;
    }

    let keywords = Keywords::new(query);
    let mut hits = Vec::new();
    for (index, matches) in results.iter().enumerate() {
        for hit in &matches.hits {
            hits.push((
                index,
                hit,
                keywords.found_in(&searchable_text(&hit.pattern)),
            ));
        }
    }
    let to_float = |count: usize| f32::from(u16::try_from(count).unwrap_or(u16::MAX));
    let mut frequencies = BTreeMap::<&str, usize>::new();
    for word in hits.iter().flat_map(|(_, _, words)| words) {
        *frequencies.entry(word).or_default() += 1;
    }
    let idf = |frequency: usize| (to_float(hits.len()) / to_float(frequency)).ln_1p();
    let total: f32 = frequencies.values().copied().map(idf).sum();

    let mut scores = BTreeMap::new();
    for (index, hit, words) in &hits {
        let coverage: f32 = words
            .iter()
            .map(|word| idf(frequencies[word]) / total)
            .sum();
        let similarity = hit.similarity.unwrap_or_default().max(0.0);
        scores.insert((*index, hit.pattern.id.clone()), coverage + similarity);
    }

    let mut ranked = Vec::new();
    for (index, matches) in results.into_iter().enumerate() {
        // An entity scores at least as much as those that its own memory ranks below it.
        let mut score = 0.0;
        for (rank, entity) in matches.entities.into_iter().enumerate().rev() {
            let own = entity
                .ids
                .iter()
                .filter_map(|id| scores.get(&(index, id.clone())));
            score = own.copied().fold(score, f32::max);
            ranked.push((score, rank, entity));
        }
    }
    // Memories take turns among equal scores.
    ranked.sort_by(|(a, a_rank, _), (b, b_rank, _)| b.total_cmp(a).then(a_rank.cmp(b_rank)));
    ranked.into_iter().map(|(_, _, entity)| entity).collect()
}

fn add_substring_matches<'a>(view: &'a GraphView, query: &str, results: &mut Vec<NamedIds<'a>>) {
    let query = query.to_lowercase();
    let contains_query = |text: &str| text.to_lowercase().contains(&query);
    let ranked_count = results.len();
    for (name, entity) in &view.entities {
        let texts = entity
            .observations()
            .filter(|pattern| contains_query(text(pattern)));
        let ids: Vec<PatternId> = texts.map(|pattern| pattern.id.clone()).collect();
        let is_new = results[..ranked_count]
            .iter()
            .all(|(ranked, _)| *ranked != name.as_str());
        if is_new && (!ids.is_empty() || contains_query(name) || contains_query(entity.kind())) {
            results.push((name, ids));
        }
    }
}

/// Boosts entities whose name contains a query word, then sorts by score. The fewer names contain
/// the word, the larger the boost.
fn boost_name_matches(query: &str, results: &mut [(&str, f32, Vec<PatternId>)]) {
    let query = search_key(query);
    let names: Vec<String> = results.iter().map(|(name, ..)| search_key(name)).collect();
    let mut counts = BTreeMap::<&str, f32>::new();
    let words = names
        .iter()
        .flat_map(|name| name.split(' ').sorted().dedup());
    for word in words {
        *counts.entry(word).or_default() += 1.0;
    }

    for ((_, score, _), name) in results.iter_mut().zip(&names) {
        let query_words = name
            .split(' ')
            .filter(|word| query.split(' ').contains(word));
        *score *= 1.0
            + query_words
                .map(|word| 1.0 / counts[word])
                .fold(0.0, f32::max);
    }
    results.sort_by(|(_, a, _), (_, b, _)| b.total_cmp(a));
}

/// Returns the facts of `entity` that are most similar to `new`, the most similar one first.
///
/// No threshold separates an outdated fact from a merely related one, so the assistant decides.
pub fn similar_facts<'a>(memory: &Memory, entity: &'a EntityView, new: &str) -> Vec<&'a str> {
    let cosines = memory.searcher().similarities(new).unwrap_or_default();
    let cosines: BTreeMap<&PatternId, f32> = cosines
        .iter()
        .map(|(pattern, cosine)| (&pattern.id, *cosine))
        .collect();
    let similarity = |fact: &Pattern| match cosines.get(&fact.id) {
        Some(cosine) => *cosine,
        None => keyword_overlap(new, text(fact)),
    };

    entity
        .observations()
        .rev()
        .map(|fact| (similarity(fact), text(fact)))
        .filter(|(similarity, text)| *similarity >= MIN_FACT_SIMILARITY && *text != new)
        .sorted_by(|(a, _), (b, _)| b.total_cmp(a))
        .take(MAX_SIMILAR_FACTS)
        .map(|(_, text)| text)
        .collect()
}
