//! The tools that change a memory.
//!
//! Each call resolves names and finds similar facts only in the memory that it writes to. Only
//! `share_memories` takes anything from one memory to another.

use itertools::Itertools;
use serde::Deserialize;
use serde_json::{Value, json};

use super::arguments::{check_item_memories, field, memory_name};
use super::destination::{Destinations, Part};
use super::output::{ToolOutput, deleted_fact};
use super::reads::is_offered;
use super::routing::{ClientMemories, Source};
use crate::error::{Context, Error, ErrorKind, Result, ensure};
use crate::facts::apply::{Batch, HOW_TO_CORRECT};
use crate::facts::copy::{CopyMode, FactCopy};
use crate::facts::requests::{Addition, Deletion};
use crate::graph::matcher::resolve;
use crate::graph::pattern::{Relation, text};
use crate::graph::view::{Entity, GraphView};

/// The facts of one entity that `share_memories` is asked to copy.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NamedFacts {
    entity_name: String,
    observations: Vec<String>,
}

pub fn create_entities(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let entities: Vec<Entity> = field(arguments, "entities")?;
    let destinations = Destinations::new(memories, arguments, entities)?;
    let (added, warnings) = write(&destinations, |Part { target, items }| {
        target.in_context(target.memory.prepare_entities(items.clone()))
    })?;

    let mut output = ToolOutput::list("entities", &added.concat(), warnings);
    for (part, added) in destinations.parts.iter().zip(&added) {
        let facts = added.iter().map(|added| (&added.name, &added.observations));
        output = output.with_similar(&part.target, facts);
    }
    Ok(destinations.describe(output))
}

pub fn create_relations(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let relations: Vec<Relation> = field(arguments, "relations")?;
    let destinations = Destinations::new(memories, arguments, relations)?;
    let (created, mut warnings) = write(&destinations, |Part { target, items }| {
        target.in_context(target.memory.prepare_relations(items.clone()))
    })?;

    // A relation that stays personal can point to an entity of the shared memory.
    let views = destinations.parts.iter().map(|part| &part.target.view);
    let views = views.chain(destinations.overridden().map(|bound| &bound.view));
    let endpoints = created
        .iter()
        .flatten()
        .flat_map(|relation| [&relation.from, &relation.to]);
    let unknown = endpoints
        .filter(|name| !views.clone().any(|view| view.entities.contains_key(*name)))
        .sorted()
        .dedup();
    warnings.extend(unknown.map(|name| format!("entity \"{name}\" does not exist yet")));

    let output = ToolOutput::list("relations", &created.concat(), warnings);
    Ok(destinations.describe(output))
}

pub fn add_observations(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let additions: Vec<Addition> = field(arguments, "observations")?;
    let name = memory_name(arguments)?;
    let corrections = additions
        .iter()
        .filter(|addition| !addition.replaces.is_empty())
        .cloned()
        .collect_vec();
    if !corrections.is_empty() {
        memories.refuse_binding(name, "\"replaces\" overwrites or deletes a fact")?;
    }

    let destinations = Destinations::new(memories, arguments, additions)?;
    let (added, mut warnings) = write(&destinations, |Part { target, items }| {
        let mut additions = items.clone();
        if let Some(bound) = destinations.overridden().filter(|_| !target.is_shared()) {
            allow_entities_of(bound, &mut additions);
        }
        let result = target.in_context(target.memory.prepare_additions(additions));
        result.map_err(|error| with_hints(error, &locate(memories, target, items)))
    })?;
    if !corrections.is_empty() {
        warnings.extend(memories.matches_elsewhere(name, |other| {
            Ok(corrections.iter().any(|addition| {
                let mut outdated = addition.replaces.iter();
                outdated.any(|old| has_fact(&other.view, &addition.entity_name, old))
            }))
        }));
    }

    let results = added.iter().flatten().collect_vec();
    let mut output = ToolOutput::list("results", &results, warnings);
    for (part, added) in destinations.parts.iter().zip(&added) {
        let facts = added
            .iter()
            .filter(|added| !added.is_correction)
            .map(|added| (&added.entity_name, &added.observations));
        output = output.with_similar(&part.target, facts);
    }
    Ok(destinations.describe(output))
}

/// Lets additions that stay personal create the entities that the assistant has seen in `bound`.
fn allow_entities_of(bound: &Source, additions: &mut [Addition]) {
    for addition in additions {
        if let Ok((_, entity)) = bound.view.resolve_leniently(&addition.entity_name) {
            // The type is a colleague's text, which must not enter the personal memory.
            addition.new_entity_type = Some(if entity.is_person() { "person" } else { "" });
        }
    }
}

/// Validates all parts of a call with `prepare`, and only then writes them. Returns the result of
/// each part, and all warnings.
fn write<T, R>(
    destinations: &Destinations<T>,
    prepare: impl Fn(&Part<T>) -> Result<(R, Batch)>,
) -> Result<(Vec<R>, Vec<String>)> {
    let prepared: Vec<_> = destinations.parts.iter().map(prepare).try_collect()?;

    let mut results = Vec::new();
    let mut warnings: Vec<String> = Vec::new();
    for (Part { target, .. }, (result, batch)) in destinations.parts.iter().zip(prepared) {
        let mut committed = target.in_context(batch.commit());
        if !results.is_empty() {
            committed = committed.context("only the personal part of this call was saved");
        }
        warnings.extend(committed?.warnings);
        results.push(result);
    }
    for warning in warnings
        .iter_mut()
        .filter(|it| it.ends_with(HOW_TO_CORRECT))
    {
        warning.push_str(": use add_observations with \"replaces\"");
    }
    Ok((results, warnings))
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
    let loss = target.memory.space().check_deletion_complete().err();
    output.warnings.extend(loss.map(|error| error.to_string()));
    Ok(output)
}

pub fn restore(memories: &ClientMemories, arguments: &Value) -> Result<ToolOutput> {
    let words: String = field(arguments, "query")?;
    let name = memory_name(arguments)?;
    let target = memories.named(name)?;
    let mut selection = target.in_context(target.memory.select_deleted(&words))?;
    selection.memories.retain(is_offered);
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
        let message = format!("no fact deleted in the last 90 days matches \"{words}\"");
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

/// Appends `hints` to the message of a rejected request.
fn with_hints(error: Error, hints: &[String]) -> Error {
    if hints.is_empty() || error.kind() != ErrorKind::Rejected {
        return error;
    }
    format!("{error}\n{}", hints.join("\n")).into()
}
