//! Groups search results by entity for `search_nodes`, merges those of several memories, and finds
//! the existing facts that resemble a new one.

use std::collections::{BTreeMap, BTreeSet};

use consilience::{Pattern, PatternId};
use itertools::Itertools;

use super::routing::Source;
use crate::error::Result;
use crate::facts::Memory;
use crate::graph::matcher::{Phrase, search_key};
use crate::graph::pattern::{entity_name, text};
use crate::graph::view::{EntityView, GraphView};
use crate::search::catalog::{EntityOutline, Outline, content_key, group_entries};
use crate::search::fusion::{interleave, rescore};
use crate::search::searcher::{SearchResult, keyword_overlap};

/// A search returns an entity whole if it has at most this many facts. Of a larger one, it returns
/// at most this many matching facts.
pub const FACTS_PER_ENTITY: usize = 8;
/// A long fact takes at least this many bytes of a result, even as an excerpt.
const EXCERPT_BYTES_MIN: usize = 200;
/// Maximum number of search results. Several results can belong to the same entity.
const MAX_SEARCH_RESULTS: usize = 200;
/// With a model, most facts are somewhat similar to any question. Those that score below this
/// fraction of the best result are left out.
const MIN_RELATIVE_SCORE: f32 = 0.5;
/// A search that finds fewer entities than this also tries substring matching.
const SUBSTRING_FALLBACK_BELOW: usize = 10;
/// The most existing facts that are named for a new one.
const MAX_SIMILAR_FACTS: usize = 2;
/// A new fact is compared with this many of its entity's newest facts. Older ones are found through
/// the full-text index, so that a write does not read them all.
const MAX_RECENT_FACTS: usize = 200;
/// The minimum evidence from a model, or else the keyword overlap, of a similar fact.
const MIN_FACT_SIMILARITY: f32 = 0.25;

/// An entity that a request asks for.
pub struct EntityMatch<'a> {
    pub source: &'a Source,
    pub name: &'a str,
    pub entity: &'a EntityView,
    /// The ids of the entity's patterns that match a query, best first.
    pub ids: Vec<PatternId>,
    /// The passages by which long facts have matched.
    pub passages: BTreeMap<PatternId, String>,
}

/// The result of a search in one memory.
pub struct Matches {
    /// The name of each entity and the ids of its matching patterns, best first.
    entities: Vec<(String, Vec<PatternId>)>,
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
            passages: BTreeMap::new(),
        }
    }
}

impl Matches {
    /// Searches a memory. Also returns a view with all matching entities, and with the facts and
    /// relations that a result of `limit` entities and `bytes` bytes can show.
    pub fn find(
        memory: &Memory,
        query: &str,
        limit: usize,
        bytes: usize,
    ) -> Result<(Self, GraphView)> {
        let mut hits = memory
            .searcher()
            .search_readable(query, MAX_SEARCH_RESULTS, None)?;
        let meaning =
            |hit: &SearchResult| hit.meaning.as_ref().map_or(0.0, |meaning| meaning.score);
        let min_score = MIN_RELATIVE_SCORE * hits.iter().map(meaning).fold(0.0, f32::max);
        hits.retain(|hit| hit.has_keyword || hit.score >= min_score);

        let table = memory.searcher().table()?;
        let outline = Outline::of(&table);
        let mut view = GraphView::default();
        let mut entities = Vec::new();
        for (name, ids) in matching_entities(&outline, &hits, query) {
            let entity = &outline.entities[name];
            view.add_name(name);
            if entities.len() < limit {
                let budget = if asks_for_all(query, name, &entity.kind()) {
                    bytes
                } else {
                    0
                };
                let unread = read_entity(entity, &ids, budget, &mut view)?;
                view.add_name(name).unread = unread;
            }
            entities.push((name.into(), ids));
        }
        Ok((Self { entities, hits }, view))
    }
}

/// A search for the name or type of an entity asks for all its facts.
pub fn asks_for_all(query: &str, name: &str, kind: &str) -> bool {
    let query = Phrase::new(query);
    query.occurs_in(name) || query.equals(kind)
}

/// Adds an entity and its relations to `view`, with the `matching` facts and then the newest ones,
/// until there are more than [`FACTS_PER_ENTITY`] and they fill `bytes`. Returns how many are left.
fn read_entity(
    entity: &EntityOutline,
    matching: &[PatternId],
    mut bytes: usize,
    view: &mut GraphView,
) -> Result<usize> {
    let ranks: foldhash::HashMap<&str, usize> =
        matching.iter().map(PatternId::as_str).zip(0..).collect();
    let mut facts = entity.facts.iter().rev().copied().collect_vec();
    facts.sort_by_cached_key(|fact| ranks.get(fact.id()).copied().unwrap_or(usize::MAX));

    let facts = group_entries(facts);
    let mut count = 0;
    while count < facts.len() && (count <= FACTS_PER_ENTITY || bytes > 0) {
        bytes = bytes.saturating_sub(facts[count][0].text_len().min(EXCERPT_BYTES_MIN));
        count += 1;
    }
    for entry in facts[..count].iter().flatten().chain(&entity.own) {
        if let Some(pattern) = entry.read()? {
            view.insert(&pattern);
        }
    }
    view.relations.extend(
        entity
            .relations
            .iter()
            .filter_map(|entry| entry.sort_key().zip(entry.relation())),
    );
    Ok(facts.len() - count)
}

/// Returns the entities that match a query, best first, each with its matching patterns. If the
/// search finds few entities, substring matches are appended.
fn matching_entities<'a>(
    outline: &Outline<'a>,
    hits: &[SearchResult],
    query: &str,
) -> Vec<NamedIds<'a>> {
    let is_by_words = hits.iter().all(|hit| hit.similarity.is_none());

    let mut results = Vec::<(&str, f32, Vec<PatternId>)>::new();
    for SearchResult { pattern, score, .. } in hits {
        let name = entity_name(pattern);
        if let Some((_, _, ids)) = results.iter_mut().find(|(other, ..)| *other == name) {
            ids.push(pattern.id.clone());
        } else if let Some((name, _)) = outline.entities.get_key_value(name) {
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
        add_substring_matches(outline, query, &mut results);
    }
    results
}

/// Ranks the entities of several memories by their best facts. Each source must have the view that
/// [`Matches::find`] has returned.
pub fn rank_entities<'a>(
    sources: &'a [Source],
    mut results: Vec<Matches>,
    query: &str,
) -> Vec<EntityMatch<'a>> {
    rescore(query, results.iter_mut().map(|matches| &mut matches.hits));

    let lists = sources.iter().zip(results).map(|(source, matches)| {
        let hits = matches.hits.iter().map(|hit| (&hit.pattern.id, hit));
        let hits: BTreeMap<_, _> = hits.collect();
        let scored = matches.entities.into_iter().filter_map(|(name, ids)| {
            let (name, entity) = source.view.entities.get_key_value(&name)?;
            let own = ids.iter().filter_map(|id| hits.get(id));
            let score = own.clone().map(|hit| hit.score).fold(0.0, f32::max);
            let passages = own.filter_map(|hit| Some((hit.pattern.id.clone(), hit.passage()?)));
            let mut found = EntityMatch::whole(source, name, entity);
            found.passages = passages.collect();
            found.ids = ids;
            Some((score, found))
        });
        scored.collect()
    });
    interleave(lists).map(|(_, found)| found).collect()
}

fn add_substring_matches<'a>(outline: &Outline<'a>, query: &str, results: &mut Vec<NamedIds<'a>>) {
    let query = query.to_lowercase();
    let contains_query = |text: &str| text.to_lowercase().contains(&query);
    let ranked_count = results.len();
    for (name, entity) in &outline.entities {
        if results[..ranked_count]
            .iter()
            .any(|(ranked, _)| ranked == name)
        {
            continue;
        }
        let facts = entity
            .facts
            .iter()
            .filter(|fact| contains_query(&fact.text()));
        let ids: Vec<PatternId> = facts.flat_map(|fact| PatternId::new(fact.id())).collect();
        if !ids.is_empty() || contains_query(name) || contains_query(&entity.kind()) {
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
    let comparison = memory.searcher().compare(new);
    let similarity = |fact: &Pattern| match comparison
        .as_ref()
        .and_then(|comparison| comparison.meaning(content_key(fact)))
    {
        Some(meaning) if meaning.evidence.is_informed => meaning.evidence.strength,
        _ => keyword_overlap(new, text(fact)),
    };

    let mut facts = entity.observations().rev();
    let mut candidates = facts.by_ref().take(MAX_RECENT_FACTS).collect_vec();
    if let Some(older) = facts.next() {
        let words = format!("{} {new}", entity_name(older));
        let space = memory.space().readable();
        let query = space.query().text(words).limit(MAX_SEARCH_RESULTS);
        let hits = query.run().unwrap_or_default().into_iter();
        candidates.extend(hits.filter_map(|hit| entity.find(text(&hit.pattern))));
    }

    let mut seen = BTreeSet::new();
    candidates
        .into_iter()
        .filter(|fact| seen.insert(text(fact)))
        .map(|fact| (similarity(fact), text(fact)))
        .filter(|(similarity, text)| *similarity >= MIN_FACT_SIMILARITY && *text != new)
        .sorted_by(|(a, _), (b, _)| b.total_cmp(a))
        .take(MAX_SIMILAR_FACTS)
        .map(|(_, text)| text)
        .collect()
}
