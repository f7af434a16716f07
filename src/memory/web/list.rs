//! The list on the memories page: search results or the latest facts, with topics and sources.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use consilience::{Pattern, Snapshot, Space, excerpt};
use itertools::Itertools;
use serde::Serialize;
use serde_json::{Value, json};

use super::api::{
    EXCERPT_CHARS, MAX_RELATIONS, Memories, is_fact, is_relation, limited, relations, seconds,
    sources, with_shared_memories,
};
use super::filter::{Filter, first_recorded_at, has_versions, source_names};
use super::scope::{Scope, Scopes};
use crate::error::{Result, ensure};
use crate::facts::entity_id;
use crate::graph::provenance::current_episodes;
use crate::graph::view::{Kind, is_memory, label, statement, text};
use crate::retrieval::fusion::rescore;
use crate::retrieval::search::{CATCH_UP_TIME, SearchResult, Searcher};

/// Maximum query length, in characters. The web UI enforces the same limit.
const QUERY_MAX: usize = 200;
/// Maximum number of search results per space, counted before patterns that are not facts are
/// filtered out.
const MAX_SEARCH_RESULTS: usize = 200;
/// Replaces [`MAX_SEARCH_RESULTS`] if a filter is set, which may reject most of the results.
const MAX_FILTERED_SEARCH_RESULTS: usize = 10_000;
/// Default number of facts in a response.
const MEMORIES: usize = 50;
/// Maximum number of facts in a response.
const MEMORIES_MAX: usize = 2_000;
/// Maximum number of topics in a response.
const MAX_TOPICS: usize = 60;
/// Maximum number of sources that the source filter offers.
const MAX_SOURCE_NAMES: usize = 200;

/// The parameters of [`Memories::find`].
pub struct ListRequest {
    /// The search words. Empty to list all facts.
    query: String,
    /// Restricts the list to this exact label.
    about: Option<String>,
    /// Restricts the list to the personal memory or to a shared one, by name or id.
    memory: Option<String>,
    /// Restricts the list to this space of `memory`, or else of the served store.
    space: Option<String>,
    /// The maximum number of facts.
    count: usize,
    filter: Filter,
}

impl ListRequest {
    /// Reads the request from the parameters of a URL. Fails if the query is too long or the filter
    /// is invalid.
    pub fn parse(parameter: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let query = parameter("query").unwrap_or_default();
        let length = query.chars().count();
        let why = format!("the query has {length} characters, but the limit is {QUERY_MAX}");
        ensure(length <= QUERY_MAX, why)?;

        let count = parameter("count").and_then(|count| count.parse().ok());
        Ok(Self {
            query: query.trim().into(),
            about: parameter("about"),
            memory: parameter("memory"),
            space: parameter("space"),
            count: count.unwrap_or(MEMORIES).clamp(1, MEMORIES_MAX),
            filter: Filter::parse(parameter)?,
        })
    }
}

/// One space that a request covers.
struct Listing<'a> {
    scope: &'a Scope,
    space: Space,
    patterns: Snapshot,
    /// The facts that match the request, with their scores.
    matches: Vec<SearchResult>,
    /// Why some facts were only matched by their words.
    warning: Option<String>,
}

/// A search result of [`Memories::find`].
struct Hit<'a> {
    listing: &'a Listing<'a>,
    pattern: &'a Arc<Pattern>,
    result: &'a SearchResult,
}

/// A label that groups facts in one space.
#[derive(Default, Serialize)]
struct Topic<'a> {
    name: &'a str,
    space: &'a str,
    memories: usize,
    #[serde(skip)]
    last_confirmed: Option<SystemTime>,
    #[serde(skip)]
    is_entity: bool,
}

impl Memories {
    /// Returns the facts that match a request, best first. An empty query lists all facts,
    /// most recently confirmed first.
    pub fn find(&self, request: &ListRequest) -> Result<Value> {
        let query = request.query.as_str();
        let about = request.about.as_deref();
        let count = request.count;

        let scopes = self.stores.open_all()?;
        let spaces = scopes.served.spaces()?;
        let mut listings = listings(&scopes, request)?;
        if !query.is_empty() {
            rescore(
                query,
                listings.iter_mut().map(|listing| &mut listing.matches),
            );
        }

        let mut results = Vec::new();
        for listing in &listings {
            results.extend(listing.matches.iter().map(|result| Hit {
                listing,
                pattern: &result.pattern,
                result,
            }));
        }
        results.sort_by(|a, b| {
            let by_time = || b.pattern.last_observed().cmp(&a.pattern.last_observed());
            let by_space = || a.listing.space.name().cmp(b.listing.space.name());
            b.result
                .score
                .total_cmp(&a.result.score)
                .then_with(by_time)
                .then_with(by_space)
                .then_with(|| a.pattern.id.cmp(&b.pattern.id))
        });

        let memories = results
            .iter()
            .take(count)
            .map(|hit| scopes.label(hit.listing.scope, list_entry(hit, query), Some(hit.pattern)));
        let relations = about.map(|name| list_relations(&scopes, &listings, name));
        let is_start_page = query.is_empty() && about.is_none() && !request.filter.is_set();
        let topics = is_start_page.then(|| list_topics(&scopes, &listings));

        let conflicts = listings
            .iter()
            .flat_map(|listing| listing.patterns.values())
            .filter(|pattern| has_versions(pattern));

        let body = json!({
            "node": self.node,
            "topics": topics,
            "spaces": spaces.len(),
            "space_names": spaces.iter().map(Space::name).collect_vec(),
            "space_for_additions": self.space_for_additions(&spaces),
            "conflicts": conflicts.count(),
            "memories": memories.collect::<Value>(),
            "has_more": results.len() > count,
            // Always false. Earlier versions could end a search early.
            "is_late": false,
            "relations": relations,
            "warnings": listings.iter().flat_map(|listing| &listing.warning).dedup().collect_vec(),
            "overdue": self.stores.overdue(),
        });
        Ok(with_shared_memories(body, &scopes))
    }

    /// Returns the names that the source filter accepts, those with the most facts first.
    pub fn sources(&self) -> Result<Value> {
        let scopes = self.stores.open_all()?;
        let snapshots = scopes.read(&scopes.select(None), |scope| {
            let spaces = scope.spaces()?;
            spaces.iter().map(|space| Ok(space.snapshot()?)).collect()
        })?;

        let mut counts = BTreeMap::<String, usize>::new();
        for patterns in &snapshots {
            for pattern in patterns.values().filter(|pattern| is_memory(pattern)) {
                for name in source_names(pattern).sorted().dedup() {
                    *counts.entry(name.into()).or_default() += 1;
                }
            }
        }

        let names = counts
            .iter()
            .sorted_by_key(|(_, count)| Reverse(**count))
            .map(|(name, _)| name);
        Ok(json!({ "sources": limited(names, MAX_SOURCE_NAMES) }))
    }
}

/// Reads and searches the spaces that a request covers.
fn listings<'a>(scopes: &'a Scopes, request: &ListRequest) -> Result<Vec<Listing<'a>>> {
    let selected = match (request.memory.as_deref(), &request.space) {
        (None, Some(_)) => vec![&scopes.served],
        (memory, _) => scopes.select(memory),
    };
    // All spaces share the time for embedding, so that the request does not time out.
    let deadline = Instant::now() + CATCH_UP_TIME;

    scopes.read(&selected, |scope| {
        let mut listings = Vec::new();
        for space in scope.spaces()? {
            if request
                .space
                .as_ref()
                .is_none_or(|name| name == space.name())
            {
                let patterns = space.snapshot()?;
                let searcher = Searcher::new(space.clone());
                let time_left = deadline.saturating_duration_since(Instant::now());
                let warning = (!request.query.is_empty())
                    .then(|| searcher.catch_up(time_left))
                    .flatten();
                listings.push(Listing {
                    scope,
                    matches: matches(&searcher, &patterns, request)?,
                    warning,
                    space,
                    patterns,
                });
            }
        }
        Ok(listings)
    })
}

/// Searches one space for [`Memories::find`].
fn matches(
    searcher: &Searcher,
    patterns: &Snapshot,
    request: &ListRequest,
) -> Result<Vec<SearchResult>> {
    let ListRequest {
        query,
        about,
        filter,
        ..
    } = request;
    let is_detail = |pattern: &Pattern| Kind::of(pattern).is_some_and(|kind| kind != Kind::Entity);
    let details = patterns.values().filter(|pattern| is_detail(pattern));
    let described: BTreeSet<&str> = details.map(|pattern| label(pattern)).collect();
    let is_wanted = |pattern: &Pattern| match about {
        // The entity's relations are listed separately.
        Some(about) => label(pattern) == about && !is_relation(pattern),
        // Skip an entity if its facts or relations already represent it.
        None if query.is_empty() && Kind::of(pattern) == Some(Kind::Entity) => {
            !described.contains(label(pattern))
        }
        None => true,
    };

    let mut matches: Vec<_> = if query.is_empty() {
        patterns
            .values()
            .map(|pattern| SearchResult::unranked(pattern.clone()))
            .collect()
    } else {
        let limit = if filter.is_set() {
            MAX_FILTERED_SEARCH_RESULTS
        } else {
            MAX_SEARCH_RESULTS
        };
        searcher.search(query, limit, None)?
    };
    matches.retain(|SearchResult { pattern, .. }| {
        is_memory(pattern) && is_wanted(pattern) && filter.matches(pattern)
    });
    Ok(matches)
}

/// Renders the relations of the entity `name` in all listed spaces.
fn list_relations(scopes: &Scopes, listings: &[Listing], name: &str) -> Value {
    let rows = listings.iter().flat_map(|listing| {
        relations(&listing.patterns, name)
            .map(|(relation, pattern)| scopes.label(listing.scope, json!(relation), Some(pattern)))
    });
    limited(rows, MAX_RELATIONS)
}

/// Renders the topics of all listed spaces, most recently confirmed first.
fn list_topics(scopes: &Scopes, listings: &[Listing]) -> Value {
    let topics = listings.iter().flat_map(|listing| {
        topics(listing.space.name(), &listing.patterns).map(|topic| (listing.scope, topic))
    });
    let rows = topics
        .sorted_by_key(|(_, topic)| Reverse(topic.last_confirmed))
        .map(|(scope, topic)| scopes.label(scope, json!(topic), None));
    limited(rows, MAX_TOPICS)
}

/// The topics of one space, by name.
fn topics<'a>(space: &'a str, patterns: &'a Snapshot) -> impl Iterator<Item = Topic<'a>> {
    let mut topics = BTreeMap::new();
    for pattern in patterns.values().filter(|pattern| !is_relation(pattern)) {
        let name = label(pattern);
        let is_entity = Kind::of(pattern) == Some(Kind::Entity);
        let topic = topics.entry(name).or_insert(Topic {
            name,
            space,
            ..Topic::default()
        });
        topic.last_confirmed = topic.last_confirmed.max(pattern.last_observed());
        topic.memories += usize::from(!is_entity);
        topic.is_entity |= is_entity;
    }

    // A label counts as a topic only if it names an entity or is shared by several facts.
    topics
        .into_values()
        .filter(|topic| !topic.name.is_empty() && (topic.is_entity || topic.memories > 1))
}

/// Renders a search result as a list entry.
fn list_entry(hit: &Hit, query: &str) -> Value {
    let Hit {
        listing, pattern, ..
    } = *hit;
    let about = label(pattern);
    let text = statement(pattern);
    let entity = listing.patterns.get(entity_id(about).as_str());
    json!({
        "space": listing.space.name(),
        "pattern": pattern.id,
        "text": hit.result.excerpt(query, EXCERPT_CHARS),
        "about": (!about.is_empty() && about != text).then_some(about),
        "type": entity.map(|entity| excerpt(self::text(entity), "", EXCERPT_CHARS)),
        "sources": sources(current_episodes(pattern)),
        "first_said": first_recorded_at(pattern).map(seconds),
        "last_confirmed": pattern.last_observed().map(seconds),
        "confidence": pattern.confidence.map(|confidence| confidence.mean),
        "is_conflict": pattern.is_conflict,
        "is_fact": is_fact(pattern),
    })
}
