//! The tools that only read. Entities with the same name in two memories stay separate results.

use std::cmp::Reverse;

use consilience::Forgotten;
use itertools::Itertools;
use serde_json::{Value, json};

use super::arguments::{field, memory_name};
use super::graph::ShownGraph;
use super::matches::{EntityMatch, Matches, rank_entities};
use super::output::{DATA_BYTES, ToolOutput, as_text, deleted_fact, fact};
use super::routing::{ClientMemories, Source};
use crate::error::Result;
use crate::graph::deleter::Deleter;
use crate::graph::secrets::has_secret;
use crate::search::searcher::CATCH_UP_TIME;
use crate::support::time;

/// Default number of facts that `recent_memories` returns.
const DEFAULT_RECENT_LIMIT: usize = 100;
/// Default number of entities that `search_nodes` returns.
const DEFAULT_SEARCH_LIMIT: usize = 10;
/// Approximate size budget per entity in a search result, in bytes.
const BYTES_PER_ENTITY: usize = 1_500;
/// The most members that `list_memories` names for one memory.
const MAX_LISTED_MEMBERS: usize = 20;

/// The result of looking up names in several memories.
#[derive(Default)]
struct Lookup<'a> {
    entities: Vec<EntityMatch<'a>>,
    /// A message for each name that is ambiguous in a memory, or is in none of them.
    warnings: Vec<String>,
    /// Whether a warning suggests a name from a shared memory.
    has_shared_text: bool,
}

/// Runs `read` on the memories that the call covers, and warns about those that failed.
fn with_sources(
    memories: &ClientMemories,
    arguments: &Value,
    read: impl FnOnce(&[Source]) -> Result<ToolOutput>,
) -> Result<ToolOutput> {
    let reader = memories.to_read(memory_name(arguments)?)?;
    let mut output = read(reader.sources())?;
    output.warnings.splice(0..0, reader.notices());
    Ok(output)
}

/// Returns the whole graph, or only the newest entities if it exceeds `limit` or the size budget.
pub fn read_graph(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let limit: Option<usize> = field(arguments, "limit")?;
    with_sources(memories, arguments, |sources| {
        let mut entities = Vec::new();
        for source in sources {
            let stored = source.view.entities.iter();
            entities.extend(stored.map(|(name, entity)| EntityMatch::whole(source, name, entity)));
        }
        entities.sort_by_key(|found| found.entity.sort_keys().next());

        let graph = ShownGraph::whole(sources, &entities);
        let fits = limit.map_or_else(
            || as_text(&graph).len() <= DATA_BYTES,
            |limit| limit >= entities.len(),
        );
        if fits {
            return Ok(graph.to_output(sources, ""));
        }

        entities.reverse();
        let (limit, bytes) = limit.map_or((usize::MAX, DATA_BYTES), |limit| (limit, usize::MAX));
        let mut newest = ShownGraph::within_budget(sources, &entities, limit, bytes, None);
        newest.entities.reverse();
        let hint = "Use search_nodes to find them, or pass a limit to read more";
        Ok(newest.to_output(sources, hint))
    })
}

pub fn search(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let query: String = field(arguments, "query")?;
    let limit = field::<Option<usize>>(arguments, "limit")?.unwrap_or(DEFAULT_SEARCH_LIMIT);
    let bytes = limit
        .max(DEFAULT_SEARCH_LIMIT)
        .saturating_mul(BYTES_PER_ENTITY);

    let reader = memories.to_search(memory_name(arguments)?)?;
    let count = u32::try_from(reader.sources().len()).unwrap_or(u32::MAX);
    let mut warnings = Vec::new();
    let found = reader.read(|source| {
        warnings.extend(source.memory.searcher().catch_up(CATCH_UP_TIME / count));
        Matches::find(&source.memory, &query, limit, bytes)
    })?;
    let (searched, results): (Vec<_>, _) = found
        .into_iter()
        .map(|(source, (matches, view))| (source.with_view(view.into()), matches))
        .unzip();

    let matches = rank_entities(&searched, results, &query);
    let graph = ShownGraph::within_budget(&searched, &matches, limit, bytes, Some(&query));
    let mut output = graph.to_output(&searched, "The best matches are listed first");
    output.warnings.splice(0..0, reader.notices());
    output.warnings.extend(warnings.into_iter().dedup());
    Ok(output)
}

pub fn open(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let names: Vec<String> = field(arguments, "names")?;
    with_sources(memories, arguments, |sources| {
        let mut lookup = Lookup::of(&names, sources);
        let entities = &mut lookup.entities;
        entities.sort_by_key(|found| (found.entity.sort_keys().next(), &found.source.name));
        entities.dedup_by_key(|found| (&found.source.name, found.name));

        let within = |bytes| ShownGraph::within_budget(sources, entities, usize::MAX, bytes, None);
        let mut graph = within(usize::MAX);
        if as_text(&graph).len() > DATA_BYTES {
            graph = within(DATA_BYTES);
        }
        Ok(lookup.annotate(graph.to_output(sources, "Open them one at a time")))
    })
}

pub fn explain(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let names: Vec<String> = field(arguments, "names")?;
    with_sources(memories, arguments, |sources| {
        let lookup = Lookup::of(&names, sources);
        let mut facts = Vec::new();
        for found in &lookup.entities {
            let observations = found.entity.observations();
            facts.extend(observations.map(|pattern| fact(found.source, pattern)));
        }
        Ok(lookup.annotate(ToolOutput::facts(facts)))
    })
}

pub fn recent(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let since = time::parse(&field::<String>(arguments, "since")?)?;
    let limit = field::<Option<usize>>(arguments, "limit")?.unwrap_or(DEFAULT_RECENT_LIMIT);
    with_sources(memories, arguments, |sources| {
        let mut patterns = Vec::new();
        for source in sources {
            patterns.extend(source.view.observations().map(|pattern| (source, pattern)));
        }
        patterns.retain(|(_, pattern)| pattern.last_observed() >= Some(since));
        patterns.sort_by_key(|(_, pattern)| Reverse(pattern.last_observed()));

        let newest = patterns.iter().take(limit);
        let facts = newest.map(|(source, pattern)| fact(source, pattern));
        Ok(ToolOutput::first_facts(facts, patterns.len()))
    })
}

/// Lists the deleted facts of one memory, which is the one that `restore_memories` would change.
pub fn deleted(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let words = arguments["query"].as_str().unwrap_or_default();
    let name = memory_name(arguments)?;
    let source = memories.named(name)?;

    let mut deletions = source.in_context(source.memory.readable_forgotten(words))?;
    deletions.retain(is_offered);
    let facts = deletions
        .iter()
        .map(|deletion| deleted_fact(&source, deletion));
    let mut output = ToolOutput::facts(facts.collect());
    let has_matches = |other: &Source| {
        Ok(other
            .memory
            .readable_forgotten(words)?
            .iter()
            .any(is_offered))
    };
    let elsewhere = memories.matches_elsewhere(name, has_matches);
    output.warnings.extend(elsewhere);
    let loss = source.memory.space().trash().check_complete().err();
    output.warnings.extend(loss.map(|error| error.to_string()));
    Ok(output)
}

/// Returns whether an assistant may see a deleted fact: any but a secret that came from a note.
pub(super) fn is_offered(deletion: &Forgotten) -> bool {
    Deleter::of(deletion) != Deleter::Import || !has_secret(&deletion.pattern)
}

pub fn list_memories(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    with_sources(memories, arguments, |sources| {
        let mut data = json!({ "memories": sources.iter().map(describe).collect_vec() });
        let mut warnings = Vec::new();
        match memories.default_destination() {
            Ok(name) => data["writesTo"] = name.into(),
            Err(error) => warnings.push(error.to_string()),
        }
        let text = as_text(&data);
        Ok(ToolOutput::new(data, text, warnings))
    })
}

fn describe(source: &Source) -> Value {
    let mut description = json!({ "name": source.name, "isShared": source.is_shared() });
    if let Some(shared) = &source.shared {
        let members = shared
            .membership
            .list()
            .iter()
            .filter(|member| !member.is_removed);
        let names = members.map(|member| member.name.as_str());
        description["members"] = names.take(MAX_LISTED_MEMBERS).collect();
    }
    description
}

impl<'a> Lookup<'a> {
    fn of(names: &[String], sources: &'a [Source]) -> Self {
        let mut lookup = Self::default();
        for name in names {
            let mut failures = Vec::new();
            for source in sources {
                match source.view.resolve_leniently(name) {
                    Ok((name, entity)) => {
                        let found = EntityMatch::whole(source, name, entity);
                        lookup.entities.push(found);
                    }
                    Err(unresolved) => failures.push((source, unresolved)),
                }
            }

            let is_missing = failures.len() == sources.len();
            if is_missing
                && failures
                    .iter()
                    .all(|(_, error)| error.candidates.is_empty())
            {
                let message = failures.first().map(|(_, error)| error.to_string());
                lookup.warnings.extend(message);
            }
            for (source, error) in failures {
                if error.is_ambiguous || is_missing && !error.candidates.is_empty() {
                    lookup.has_shared_text |= source.is_shared();
                    lookup.warnings.push(match source.label() {
                        Some(memory) => format!("memory \"{memory}\": {error}"),
                        None => error.to_string(),
                    });
                }
            }
        }
        lookup
    }

    /// Adds the warnings of this lookup to a result.
    fn annotate(self, mut output: ToolOutput) -> ToolOutput {
        output.warnings.extend(self.warnings);
        output.has_shared_text |= self.has_shared_text;
        output
    }
}
