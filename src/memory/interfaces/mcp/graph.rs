//! Builds the entities and relations in the results of `read_graph`, `search_nodes` and
//! `open_nodes`, from any number of memories and within one size budget.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

use consilience::{Pattern, PatternId};
use itertools::Itertools;
use serde::Serialize;
use serde_json::json;

use super::matches::{EntityMatch, FACTS_PER_ENTITY, asks_for_all};
use super::output::{EXCERPT_CHARS, ToolOutput, as_text, item_size, reserve_bytes};
use super::routing::Source;
use crate::graph::pattern::{Relation, SortKey, text};
use crate::graph::provenance::fact_date;
use crate::graph::view::{Entity, EntityView};
use crate::support::lead_in::excerpt;

/// Entities and relations, each labelled with its memory if the user has shared memories.
#[derive(Serialize)]
pub struct ShownGraph<'a> {
    pub entities: Vec<ShownEntity<'a>>,
    relations: Vec<ShownRelation<'a>>,
    /// The number of entities left out to keep the response within its size budget.
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted: Option<NonZeroUsize>,
}

#[derive(Serialize)]
pub struct ShownEntity<'a> {
    #[serde(flatten)]
    entity: Entity,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory: Option<&'a str>,
    /// In a shared memory, the author of each observation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    authors: Vec<String>,
    #[serde(skip)]
    source: &'a Source,
}

#[derive(Serialize)]
struct ShownRelation<'a> {
    #[serde(flatten)]
    relation: &'a Relation,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    author: Option<String>,
    #[serde(skip)]
    source: &'a Source,
}

/// A relation in the view of a memory.
type StoredRelation<'a> = (&'a Source, &'a SortKey, &'a Relation);

impl<'a> ShownGraph<'a> {
    /// Shows `entities` whole, and all relations of `sources`, even if their endpoints are missing.
    pub fn whole(sources: &'a [Source], entities: &[EntityMatch<'a>]) -> Self {
        Self {
            entities: entities.iter().map(ShownEntity::whole).collect(),
            relations: relations(sources).map(ShownRelation::new).collect(),
            omitted: None,
        }
    }

    /// Shows up to `limit` of the matching entities within a budget of `bytes`. Each entity gets
    /// about half of the remaining budget at most. `query` is `None` if this is not a search.
    pub fn within_budget(
        sources: &'a [Source],
        matches: &[EntityMatch<'a>],
        limit: usize,
        bytes: usize,
        query: Option<&str>,
    ) -> Self {
        let mut entities = Vec::new();
        let mut remaining = bytes;
        for entity_match in matches.iter().take(limit) {
            let shown = ShownEntity::within_budget(entity_match, remaining / 2, query);
            if !reserve_bytes(&mut remaining, item_size(&shown), entities.is_empty()) {
                break;
            }
            entities.push(shown);
        }

        let relations = relations_of(sources, &entities)
            .into_iter()
            .map(ShownRelation::new)
            .take_while(|relation| reserve_bytes(&mut remaining, item_size(relation), false));
        Self {
            relations: relations.collect(),
            omitted: NonZeroUsize::new(matches.len() - entities.len()),
            entities,
        }
    }

    /// Builds the result, with warnings about what it omits. `hint` says how to get more entities.
    pub fn to_output(&self, sources: &[Source], hint: &str) -> ToolOutput {
        let mut warnings = Vec::new();
        if let Some(count) = self.omitted {
            warnings.push(format!("{count} more entities were omitted. {hint}"));
        }
        let relations = relations_of(sources, &self.entities).len();
        if relations > self.relations.len() {
            let count = relations - self.relations.len();
            warnings.push(format!(
                "{count} more relations of these entities were omitted"
            ));
        }
        warnings.extend(self.entities.iter().flat_map(ShownEntity::conflicts));

        let mut output = ToolOutput::new(json!(self), as_text(self), warnings);
        output.has_shared_text = self.entities.iter().any(|shown| shown.source.is_shared())
            || self.relations.iter().any(|shown| shown.source.is_shared());
        output
    }
}

impl<'a> ShownEntity<'a> {
    fn new(source: &'a Source, entity: Entity) -> Self {
        Self {
            entity,
            memory: source.label(),
            authors: Vec::new(),
            source,
        }
    }

    fn whole(entity_match: &EntityMatch<'a>) -> Self {
        let EntityMatch {
            source,
            name,
            entity,
            ..
        } = *entity_match;
        let mut shown = Self::new(source, entity.to_entity(name));
        let authors = entity.observations().filter_map(|fact| source.author(fact));
        shown.authors = authors.collect();
        shown
    }

    /// Trims an entity to about `bytes`, preferring the observations that matched the query, then
    /// the newest ones. They are listed oldest first, except that a search reduces a large entity
    /// to its matching observations, best first.
    fn within_budget(entity_match: &EntityMatch<'a>, bytes: usize, query: Option<&str>) -> Self {
        let EntityMatch {
            source,
            name,
            entity,
            ..
        } = *entity_match;
        let observations: Vec<&Pattern> = entity.observations().collect();
        let ranks: BTreeMap<&PatternId, usize> = entity_match.ids.iter().zip(0..).collect();
        let rank = |index: &usize| ranks.get(&observations[*index].id).copied();
        let mut by_rank = (0..observations.len()).rev().collect_vec();
        by_rank.sort_by_key(|index| rank(index).unwrap_or(usize::MAX));

        let is_reduced = observations.len() > FACTS_PER_ENTITY
            && query.is_some_and(|query| !asks_for_all(query, name, entity.kind()));
        if is_reduced {
            if by_rank.first().and_then(rank).is_some() {
                by_rank.retain(|index| rank(index).is_some());
            }
            by_rank.truncate(FACTS_PER_ENTITY);
        }

        let is_whole = !is_reduced && as_text(&Self::whole(entity_match)).len() <= bytes;
        let shorten = |text: &str, passage: Option<&String>| {
            if !is_whole && text.len() > 2 * EXCERPT_CHARS {
                passage
                    .cloned()
                    .unwrap_or_else(|| excerpt(text, query.unwrap_or_default(), EXCERPT_CHARS))
            } else {
                text.into()
            }
        };
        let mut remaining = if is_whole { usize::MAX } else { bytes };
        let mut kept = Vec::new();
        for index in by_rank {
            let fact = observations[index];
            let observation = shorten(text(fact), entity_match.passages.get(&fact.id));
            let author = source.author(observations[index]);
            let size = item_size(&observation) + author.as_ref().map_or(0, item_size);
            if !reserve_bytes(&mut remaining, size, kept.is_empty()) {
                break;
            }
            kept.push((index, observation, author));
        }
        if !is_reduced {
            kept.sort_unstable();
        }

        // An oversized type from a colleague must not crowd out the user's own results.
        let kind = if source.is_shared() {
            shorten(entity.kind(), None)
        } else {
            entity.kind().into()
        };
        let mut shown = Self::new(source, Entity::new(name.into(), kind, Vec::new()));
        shown.entity.omitted = NonZeroUsize::new(entity.unread + observations.len() - kept.len());
        for (index, observation, author) in kept {
            shown.entity.observations.push(observation);
            shown.authors.extend(author);
            if query.is_some() {
                let date = fact_date(observations[index]).map(|date| date.to_string());
                shown.entity.dates.push(date.unwrap_or_default());
            }
        }
        shown
    }

    /// Returns a warning for each shown fact that machines have corrected concurrently, or whose
    /// shared copy was corrected.
    fn conflicts(&self) -> Vec<String> {
        let shown = &self.entity;
        let place = self.memory.map(|name| format!(" in the memory \"{name}\""));
        let place = place.unwrap_or_default();

        let mut warnings = Vec::new();
        let facts = self.source.view.entities.get(&shown.name).into_iter();
        for fact in facts.flat_map(EntityView::observations) {
            let is_shown = || {
                shown.omitted.is_none()
                    || shown.observations.iter().any(|shown| shown == text(fact))
            };
            if is_shown() && self.source.has_corrected_copy(fact) {
                warnings.push(format!(
                    "a fact about \"{}\"{place} may be outdated, because its shared copy was \
                     corrected: {}. Change it only if the user agrees",
                    shown.name,
                    as_text(&excerpt(text(fact), "", EXCERPT_CHARS))
                ));
            }
            if !fact.other_texts.is_empty() && is_shown() {
                let others = fact.other_texts.iter().map(AsRef::as_ref);
                let versions = [text(fact)].into_iter().chain(others);
                let versions = versions.map(|text| excerpt(text, "", EXCERPT_CHARS));
                warnings.push(format!(
                    "a fact about \"{}\"{place} has conflicting versions: {}. Ask the user which \
                     is right, and save it with \"replaces\"",
                    shown.name,
                    as_text(&versions.collect_vec())
                ));
            }
        }
        warnings
    }
}

impl<'a> ShownRelation<'a> {
    fn new((source, (_, id), relation): StoredRelation<'a>) -> Self {
        Self {
            relation,
            memory: source.label(),
            author: source.author_of(id),
            source,
        }
    }
}

/// Returns the relations of all memories, oldest first.
fn relations(sources: &[Source]) -> impl Iterator<Item = StoredRelation<'_>> {
    let per_source = sources.iter().map(|source| {
        let relations = source.view.relations.iter();
        relations.map(move |(key, relation)| (source, key, relation))
    });
    per_source.kmerge_by(|(_, a, _), (_, b, _)| a < b)
}

/// Returns the relations that start or end at one of these entities, in the entity's own memory.
fn relations_of<'a>(sources: &'a [Source], entities: &[ShownEntity]) -> Vec<StoredRelation<'a>> {
    let names: BTreeSet<(&str, &str)> = entities
        .iter()
        .map(|shown| (&*shown.source.name, &*shown.entity.name))
        .collect();
    let is_connected = |(source, _, relation): &StoredRelation| {
        let mut endpoints = [&relation.from, &relation.to].into_iter();
        endpoints.any(|name| names.contains(&(&*source.name, &**name)))
    };
    relations(sources).filter(is_connected).collect()
}
