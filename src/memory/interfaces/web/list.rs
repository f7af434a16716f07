//! The list on the memories page: search results or the latest facts, with topics and sources.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ptr;
use std::time::{Instant, SystemTime};

use consilience::{Pattern, Snapshot, Space, excerpt};
use itertools::Itertools;
use serde::Serialize;
use serde_json::{Value, json};

use super::api::{
    EXCERPT_CHARS, MAX_RELATIONS, Memories, is_fact, is_relation, relations, seconds, sources,
    with_shared_memories,
};
use super::filter::{Filter, first_recorded_at, has_versions, source_names};
use super::paging::{Paging, limited};
use super::scope::{has_only_patterns, labelled};
use super::topic::topic_revision;
use crate::error::{Result, ensure};
use crate::graph::group::fact_key;
use crate::graph::ids::entity_id;
use crate::graph::pattern::{Kind, is_memory, label, statement, text};
use crate::graph::pins::Pins;
use crate::graph::provenance::current_episodes;
use crate::interfaces::reader::Source;
use crate::search::searcher::{CATCH_UP_TIME, SearchResult, Searcher, into_facts};

/// Maximum query length, in characters. The web UI enforces the same limit.
const QUERY_MAX: usize = 200;
/// The number of search results per space to start with. A filter may reject most of them.
const SEARCH_RESULTS: usize = 200;
/// Default number of facts in a response.
const MEMORIES: usize = 50;
/// The number of topics that are shown, until the user asks for all.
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
    paging: Paging,
    filter: Filter,
    /// Whether to leave out the spaces that the patterns page shows.
    skips_patterns: bool,
}

impl ListRequest {
    /// Reads the request from the parameters of a URL. Fails if the query is too long or the filter
    /// is invalid.
    pub fn parse(parameter: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let query = parameter("query").unwrap_or_default();
        let length = query.chars().count();
        let why = format!("the query has {length} characters, but the limit is {QUERY_MAX}");
        ensure(length <= QUERY_MAX, why)?;

        Ok(Self {
            query: query.trim().into(),
            about: parameter("about"),
            memory: parameter("memory"),
            space: parameter("space"),
            paging: Paging::parse(&parameter, MEMORIES),
            skips_patterns: parameter("only_facts").is_some(),
            filter: Filter::parse(parameter)?,
        })
    }
}

/// One space that a request covers, with its patterns.
type Listing<'a> = (&'a Source, Snapshot);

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
        let paging = request.paging;

        let served = self.stores.open_served()?;
        let spaces = served.spaces()?;
        let default_memory = request.space.as_ref().map(|_| served.id());
        let mut reader = self
            .stores
            .reader(request.memory.as_deref().or(default_memory))?;
        if let Some(name) = &request.space {
            let sources = &mut reader.sources;
            sources.retain(|source| name == source.memory.space().name());
        }
        if request.skips_patterns {
            // The search reports a space that cannot be read.
            reader.sources.retain(|source| {
                source.shared.is_some()
                    || !matches!(has_only_patterns(source.memory.space()), Ok(true))
            });
        }

        // All spaces share the time for embedding, so that the request does not time out.
        let deadline = Instant::now() + CATCH_UP_TIME;
        let mut listings = Vec::new();
        let mut warnings = Vec::new();
        let mut results = reader.search(query, |source| {
            let searcher = source.memory.searcher();
            if !query.is_empty() {
                let time_left = deadline.saturating_duration_since(Instant::now());
                warnings.extend(searcher.catch_up(time_left));
            }
            let patterns = source.memory.space().readable().snapshot()?;
            let matches = matches(searcher, &patterns, request)?;
            listings.push((source, patterns));
            Ok(matches)
        })?;
        if query.is_empty() {
            results.sort_by_key(|(_, result)| Reverse(result.pattern.last_observed()));
        }

        // The facts can be shown even if the pins are damaged.
        let pins = Pins::read(&served.store).ok();
        let memories = paging
            .select(results.iter())
            .map(|(source, result)| list_entry(source, result, query, pins.as_ref()));
        let relations = about.map(|name| list_relations(&listings, name, paging));
        // The page offers to delete a topic only if all its facts are in one place.
        let topic_revision = about.zip(results.first()).and_then(|(name, (first, _))| {
            let (source, patterns) = listings.iter().find(|(it, _)| ptr::eq(*it, *first))?;
            Some(topic_revision(source.shared.as_deref(), patterns, name))
        });
        let is_start_page = query.is_empty() && about.is_none() && !request.filter.is_set();
        let topics = is_start_page.then(|| list_topics(&listings, paging));

        let conflicts = listings.iter().flat_map(|(_, patterns)| {
            let conflicts = patterns.values().filter(|pattern| has_versions(pattern));
            into_facts(conflicts.cloned().map(SearchResult::unranked))
        });

        let body = json!({
            "node": self.node,
            "topics": topics,
            "spaces": spaces.len(),
            "space_names": spaces.iter().map(Space::name).collect_vec(),
            "space_for_additions": self.space_for_additions(&spaces),
            "conflicts": conflicts.count(),
            "memories": memories.collect::<Value>(),
            "has_more": results.len() > paging.end(),
            "topic_revision": topic_revision,
            "relations": relations,
            "warnings": warnings.iter().dedup().collect_vec(),
            "overdue": self.stores.overdue(),
            "unsent": self.stores.unsent(),
        });
        Ok(with_shared_memories(body, &served, &reader))
    }

    /// Returns the names that the source filter accepts, those with the most facts first.
    pub fn sources(&self) -> Result<Value> {
        let reader = self.stores.reader(None)?;
        let mut counts = BTreeMap::<String, usize>::new();
        for (_, patterns) in
            reader.read(|source| Ok(source.memory.space().readable().snapshot()?))?
        {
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
        paging,
        ..
    } = request;
    let is_wanted = |pattern: &Pattern| match about {
        // The entity's relations are listed separately.
        Some(about) => label(pattern) == about && !is_relation(pattern),
        // An entity is no fact, and is among the topics.
        None => !query.is_empty() || Kind::of(pattern) != Some(Kind::Entity),
    };
    let select = |mut matches: Vec<SearchResult>| {
        matches.retain(|SearchResult { pattern, .. }| {
            is_memory(pattern) && is_wanted(pattern) && filter.matches(pattern)
        });
        into_facts(matches)
    };
    if query.is_empty() {
        let all = patterns.values().cloned().map(SearchResult::unranked);
        return Ok(select(all.collect()));
    }

    let mut limit = SEARCH_RESULTS;
    loop {
        let found = searcher.search_patterns(query, limit, None)?;
        let is_exhausted = found.len() < limit;
        let matches = select(found);
        if is_exhausted || matches.len() > paging.end() {
            return Ok(matches);
        }
        limit *= 4;
    }
}

/// Renders the relations of the entity `name` in all listed spaces.
fn list_relations(listings: &[Listing], name: &str, paging: Paging) -> Value {
    let rows = listings.iter().flat_map(|(source, patterns)| {
        relations(patterns, name)
            .map(|(relation, pattern)| labelled(source, json!(relation), Some(pattern)))
    });
    paging.beside(rows, MAX_RELATIONS)
}

/// Renders the topics of all listed spaces, most recently confirmed first.
fn list_topics(listings: &[Listing], paging: Paging) -> Value {
    let topics = listings.iter().flat_map(|(source, patterns)| {
        topics(source.memory.space().name(), patterns).map(|topic| (*source, topic))
    });
    let rows = topics
        .sorted_by_key(|(_, topic)| Reverse(topic.last_confirmed))
        .map(|(source, topic)| labelled(source, json!(topic), None));
    paging.beside(rows, MAX_TOPICS)
}

/// The topics of one space, by name.
fn topics<'a>(space: &'a str, patterns: &'a Snapshot) -> impl Iterator<Item = Topic<'a>> {
    let mut topics = BTreeMap::new();
    let mut seen = BTreeSet::new();
    let patterns = patterns.values().filter(|pattern| is_memory(pattern));
    for pattern in patterns.filter(|pattern| !is_relation(pattern)) {
        let name = label(pattern);
        let is_entity = Kind::of(pattern) == Some(Kind::Entity);
        let topic = topics.entry(name).or_insert(Topic {
            name,
            space,
            ..Topic::default()
        });
        topic.last_confirmed = topic.last_confirmed.max(pattern.last_observed());
        let is_new = fact_key(pattern).is_none_or(|key| seen.insert(key));
        topic.memories += usize::from(is_new && !is_entity);
        topic.is_entity |= is_entity;
    }

    // A label counts as a topic only if it names an entity or is shared by several facts.
    topics
        .into_values()
        .filter(|topic| !topic.name.is_empty() && (topic.is_entity || topic.memories > 1))
}

/// Renders a search result as a list entry.
fn list_entry(source: &Source, result: &SearchResult, query: &str, pins: Option<&Pins>) -> Value {
    let space = source.memory.space();
    let pattern = &result.pattern;
    let about = label(pattern);
    let text = statement(pattern);
    let entity = space.find(entity_id(about)).ok().flatten();
    let pins = pins.and_then(|pins| pins.of(space).ok());
    let row = json!({
        "space": space.name(),
        "pattern": pattern.id,
        "text": result.excerpt(query, EXCERPT_CHARS),
        "about": (!about.is_empty() && about != text).then_some(about),
        "type": entity.map(|entity| excerpt(self::text(&entity), "", EXCERPT_CHARS)),
        "sources": sources(current_episodes(pattern)),
        "first_said": first_recorded_at(pattern).map(seconds),
        "last_confirmed": pattern.last_observed().map(seconds),
        "confidence": pattern.confidence.map(|confidence| confidence.mean),
        "is_conflict": pattern.is_conflict,
        "is_fact": is_fact(pattern),
        "is_entity": Kind::of(pattern) == Some(Kind::Entity),
        "is_pinned": pins.is_some_and(|pins| pins.contains(pattern)),
        "has_corrected_copy": source.has_corrected_copy(pattern),
    });
    labelled(source, row, Some(pattern))
}
