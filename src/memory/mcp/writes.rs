//! The tools that change a memory.
//!
//! Each call resolves names and finds similar facts only in the memory that it writes to. Only
//! `share_memories` takes anything from one memory to another.

use itertools::Itertools;
use serde::Deserialize;
use serde_json::{Value, json};

use super::arguments::{field, memory_name};
use super::output::{ToolOutput, deleted_fact};
use super::routing::{ClientMemories, Source};
use crate::copy::{CopyMode, FactCopy};
use crate::error::{Error, ErrorKind, Result, ensure};
use crate::matcher::resolve;
use crate::memory::{Addition, Deletion};
use crate::remember::is_user;
use crate::view::{GraphView, Relation, text};

/// The facts of one entity that `share_memories` is asked to copy.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NamedFacts {
    entity_name: String,
    observations: Vec<String>,
}

pub fn create_entities(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let entities = field(arguments, "entities")?;
    let target = destination(memories, arguments)?;
    let (added, warnings) = target.in_context(target.memory.create_entities(entities))?;

    let facts = added.iter().map(|added| (&added.name, &added.observations));
    let output = ToolOutput::list("entities", &added, warnings);
    Ok(output.with_similar(&target, facts).written_to(&target))
}

pub fn create_relations(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let relations = field(arguments, "relations")?;
    let target = destination(memories, arguments)?;
    let created = target.in_context(target.memory.create_relations(relations))?;

    let view = target.memory.view()?;
    let endpoints = created
        .iter()
        .flat_map(|relation| [&relation.from, &relation.to]);
    let unknown = endpoints
        .filter(|name| !view.entities.contains_key(*name))
        .sorted()
        .dedup();
    let warnings = unknown.map(|name| format!("entity \"{name}\" does not exist yet"));
    Ok(ToolOutput::list("relations", &created, warnings.collect()).written_to(&target))
}

pub fn add_observations(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let additions: Vec<Addition> = field(arguments, "observations")?;
    let name = memory_name(arguments)?;
    let is_correction = additions
        .iter()
        .any(|addition| !addition.replaces.is_empty());
    if is_correction {
        memories.refuse_binding(name, "\"replaces\" overwrites or deletes a fact")?;
    }

    let target = destination(memories, arguments)?;
    let result = target.in_context(target.memory.add_observations(additions.clone()));
    let (added, mut warnings) =
        result.map_err(|error| with_hints(error, &locate(memories, &target, &additions)))?;
    if is_correction {
        warnings.extend(memories.matches_elsewhere(name, |other| {
            Ok(additions.iter().any(|addition| {
                let mut outdated = addition.replaces.iter();
                outdated.any(|old| has_fact(&other.view, &addition.entity_name, old))
            }))
        }));
    }

    let facts = added
        .iter()
        .filter(|added| !added.is_correction)
        .map(|added| (&added.entity_name, &added.observations));
    let output = ToolOutput::list("results", &added, warnings);
    Ok(output.with_similar(&target, facts).written_to(&target))
}

/// Says which other memories have the entities and outdated facts that `target` is missing. The
/// hints repeat no argument, because the call may have been refused for a secret.
fn locate(memories: &ClientMemories, target: &Source, additions: &[Addition]) -> Vec<String> {
    let has_entity = |view: &GraphView, name: &str| view.resolve_leniently(name).is_ok();

    let mut hints = Vec::new();
    for other in memories.to_read(None).unwrap_or_default().sources {
        let has_missing_fact = additions.iter().any(|addition| {
            let name = &addition.entity_name;
            let mut outdated = addition.replaces.iter();
            outdated
                .any(|old| !has_fact(&target.view, name, old) && has_fact(&other.view, name, old))
        });
        let has_missing_entity = additions.iter().any(|addition| {
            let name = &addition.entity_name;
            !has_entity(&target.view, name) && has_entity(&other.view, name)
        });

        let name = &other.name;
        if has_missing_fact {
            hints.push(format!(
                "The fact to replace is in the memory \"{name}\". To correct it there, pass \
                 \"memory\": \"{name}\""
            ));
        } else if has_missing_entity {
            hints.push(format!(
                "The entity is in the memory \"{name}\". Pass \"memory\": \"{name}\" to add to it \
                 there, or use create_entities to create it in \"{}\"",
                target.name
            ));
        }
    }
    hints
}

fn has_fact(view: &GraphView, name: &str, text: &str) -> bool {
    let entity = view.resolve(name);
    entity.is_ok_and(|(_, entity)| entity.with_text(text).is_ok())
}

pub fn delete_entities(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let names: Vec<String> = field(arguments, "entityNames")?;
    let has_matches = |view: &GraphView| names.iter().any(|name| view.resolve(name).is_ok());
    delete(memories, arguments, has_matches, |target| {
        let problems = target.memory.delete_entities(&names)?;
        Ok(ToolOutput::deleted("Entities", names.len(), &problems))
    })
}

pub fn delete_observations(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let deletions: Vec<Deletion> = field(arguments, "deletions")?;
    let has_matches = |view: &GraphView| {
        deletions.iter().any(|deletion| {
            let mut texts = deletion.observations.iter();
            texts.any(|text| has_fact(view, &deletion.entity_name, text))
        })
    };
    delete(memories, arguments, has_matches, |target| {
        let counts = deletions.iter().map(|deletion| deletion.observations.len());
        let problems = target.memory.delete_observations(&deletions)?;
        Ok(ToolOutput::deleted("Observations", counts.sum(), &problems))
    })
}

pub fn delete_relations(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let relations: Vec<Relation> = field(arguments, "relations")?;
    let has_matches = |view: &GraphView| {
        let mut relations = relations.iter();
        relations.any(|relation| view.relation_ids(relation).is_ok())
    };
    delete(memories, arguments, has_matches, |target| {
        let problems = target.memory.delete_relations(&relations)?;
        Ok(ToolOutput::deleted("Relations", relations.len(), &problems))
    })
}

/// Runs a deletion in the named memory. If none is named, runs it in the personal one, and reports
/// the shared memories that have matches.
fn delete(
    memories: &ClientMemories,
    arguments: &Value,
    has_matches: impl Fn(&GraphView) -> bool,
    run: impl FnOnce(&Source) -> Result<ToolOutput>,
) -> Result<ToolOutput> {
    let name = memory_name(arguments)?;
    let target = memories.named(name)?;
    check_item_memories(arguments, &target)?;

    let mut output = target.in_context(run(&target))?.written_to(&target);
    let elsewhere = memories.matches_elsewhere(name, |other| Ok(has_matches(&other.view)));
    output.warnings.extend(elsewhere);
    Ok(output)
}

pub fn restore(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let words: String = field(arguments, "query")?;
    let name = memory_name(arguments)?;
    let target = memories.named(name)?;
    let selection = target.in_context(target.memory.select_deleted(&words))?;
    let elsewhere = memories.matches_elsewhere(name, |other| {
        match other.memory.select_deleted(&words) {
            Ok(selection) => Ok(!selection.memories.is_empty()),
            // The words could be the name of several deleted entities.
            Err(error) if error.kind() == ErrorKind::Rejected => Ok(true),
            Err(error) => Err(error),
        }
    });

    let deletions = &selection.memories;
    if deletions.is_empty() {
        let message = format!("no memory deleted in the last 90 days matches \"{words}\"");
        let error = selection.warning().unwrap_or(message).into();
        return target.in_context(Err(with_hints(error, &elsewhere)));
    }

    let ids = deletions.iter().map(|deletion| &deletion.pattern.id);
    target.in_context(target.memory.bring_back(ids))?;
    let facts = deletions
        .iter()
        .map(|deletion| deleted_fact(&target, deletion));
    let mut output = ToolOutput::facts(facts.collect());
    output.warnings.extend(selection.warning());
    output.warnings.extend(elsewhere);
    Ok(output.written_to(&target))
}

/// Copies or moves facts to another memory. Nothing is written unless all of them are found.
pub fn share(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let facts: Vec<NamedFacts> = field(arguments, "facts")?;
    let mode = match field(arguments, "move")? {
        Some(true) => CopyMode::Move,
        _ => CopyMode::Copy,
    };
    let source = memories.named(memory_name(arguments)?)?;
    let target = memories.named(Some(&field::<String>(arguments, "to")?))?;
    check_item_memories(arguments, &source)?;
    let message = format!(
        "the source and the destination are both \"{}\"",
        source.name
    );
    ensure(source.name != target.name, message)?;

    let copies = source.in_context(select_copies(&source, &facts))?;
    let report = source.memory.copy_to(&target.memory, &copies, mode)?;
    let rows = copies.iter().map(|copy| {
        json!({
            "entity": copy.name(),
            "entityType": copy.kind(),
            "observation": copy.text(),
            "copied": report.stored.contains(copy.original()),
            "moved": report.deleted.contains(copy.original()),
        })
    });

    let mut output = ToolOutput::facts(rows.collect());
    output.data["memory"] = json!(target.name);
    output.has_shared_text = source.is_shared();
    output.warnings.extend(report.messages);
    if source.is_shared() && !report.deleted.is_empty() {
        output.warnings.push(format!(
            "the originals were deleted from the shared memory \"{}\" for all its members",
            source.name
        ));
    }
    Ok(output.written_to(&target))
}

fn select_copies(source: &Source, facts: &[NamedFacts]) -> Result<Vec<FactCopy>> {
    let mut copies = Vec::new();
    for named in facts {
        let (_, entity) = source.view.resolve(&named.entity_name)?;
        for wanted in &named.observations {
            // A conflicting version does not select a fact, whose copy would have another text.
            let current = entity.observations().map(|fact| (text(fact), fact));
            copies.push(source.memory.prepare_copy(resolve(wanted, current)?[0])?);
        }
    }
    ensure(!copies.is_empty(), "\"facts\" names no fact to copy")?;
    Ok(copies)
}

/// Returns the memory that a call adds to.
fn destination(memories: &ClientMemories, arguments: &Value) -> Result<Source> {
    let name = memory_name(arguments)?;
    let is_about_user = |item: &Value| {
        let mut names = ["name", "entityName", "from", "to"]
            .iter()
            .filter_map(|key| item[key].as_str());
        names.any(is_user)
    };
    if items(arguments).any(is_about_user) {
        memories.refuse_binding(name, "the call is about the user")?;
    }

    let target = memories.to_add_to(name)?;
    check_item_memories(arguments, &target)?;
    Ok(target)
}

/// Fails if an item of a list names a memory other than `target`. Results have the field `memory`
/// on each item, so assistants put it there too, and ignoring it could publish a private fact.
fn check_item_memories(arguments: &Value, target: &Source) -> Result<()> {
    let mut names = items(arguments).filter_map(|item| item["memory"].as_str());
    ensure(
        target.label().is_none() || names.all(|name| target.is_named(name)),
        "nothing was changed: \"memory\" is an argument of the call, not of an item. Make one call \
         for each memory",
    )
}

/// Returns the items of all lists among the arguments.
fn items(arguments: &Value) -> impl Iterator<Item = &Value> {
    let values = arguments.as_object().into_iter().flatten();
    values.filter_map(|(_, value)| value.as_array()).flatten()
}

/// Appends `hints` to the message of a rejected request.
fn with_hints(error: Error, hints: &[String]) -> Error {
    if hints.is_empty() || error.kind() != ErrorKind::Rejected {
        return error;
    }
    format!("{error}\n{}", hints.join("\n")).into()
}
