//! Selects the facts that a request to correct or remove refers to, without changing them.

use std::collections::BTreeSet;

use consilience::{Forgotten, Metadata, Pattern, PatternId, Text};
use itertools::Itertools;
use serde_json::Value;

use super::apply::has_outlived;
use super::restore::all_entity_names;
use crate::error::{Result, ensure};
use crate::facts::{Memory, belongs_to, entity_pattern_ids, mentions};
use crate::graph::group::fact_key;
use crate::graph::matcher::{
    MAX_SUGGESTIONS, Phrase, Query, Unresolved, resolve, resolve_leniently, suggestions,
};
use crate::graph::pattern::{Kind, entity_name, is_memory, searchable_text, text};
use crate::graph::view::GraphView;
use crate::support::text::preview;

/// Words that say too little to identify a fact, even if only one fact contains them.
const STOP_WORDS: [&str; 13] = [
    "a", "an", "and", "are", "at", "has", "in", "is", "of", "on", "the", "to", "was",
];

/// The result of [`Memory::find_fact`].
#[derive(Debug)]
#[non_exhaustive]
pub struct FoundFact {
    /// The pattern of the fact.
    pub pattern: Pattern,
    /// Whether the words are the whole text of the fact, so that there is nothing to confirm.
    pub is_exact: bool,
    /// Whether the words match a conflicting version of the text, and not the one that is shown.
    pub is_other_version: bool,
}

/// Options for [`Memory::select_about`], which state how the selection will be used.
#[derive(Clone, Copy, Debug, Default)]
pub struct AboutOptions {
    /// The facts will be erased, so deleted facts are selected too, and the name is sought in
    /// every field.
    pub is_erasure: bool,
    /// The user will not confirm the selection, so the name must match more closely.
    pub is_unattended: bool,
}

/// The result of [`Memory::select_about`].
#[derive(Debug)]
#[non_exhaustive]
pub struct About {
    /// The name that the facts are about.
    pub name: String,
    /// Whether no entity has the requested name, and `name` is the only similar one.
    pub is_substitute: bool,
    /// The entity, its facts and relations, and the facts that mention it.
    pub memories: Vec<Pattern>,
    /// For an erasure that selects no fact, the replaced or removed texts in this node's history
    /// that mention the name.
    pub old_texts: Vec<String>,
    /// The number of unselected facts that contain the name only as part of a longer word, such
    /// as an inflected form.
    pub partial_matches: usize,
    /// A few similar entity names, if `memories` is empty.
    pub suggestions: Vec<String>,
}

/// The name that a request resolves to.
enum Subject {
    Named(String),
    Similar(String),
}

impl Memory {
    /// Returns the only fact whose id or text is `words`, or else the only one that contains all of
    /// them. Each version of a fact with a conflict counts.
    ///
    /// Fails if there is no such fact, or more than one.
    pub fn find_fact(&self, words: &str) -> Result<FoundFact> {
        let view = self.view()?;
        let fact = only_fact(words, &select(words, &view, &self.deleted()?)?)?;
        let phrase = Phrase::new(words);
        let is_exact = phrase.equals(text(fact));
        let is_shown = Kind::of_id(words).is_some()
            || Query::new(words, &view.entity_names()).matches(&searchable_text(fact))
                && !fact
                    .other_texts
                    .iter()
                    .any(|other| phrase.equals(other.as_str()));
        Ok(FoundFact {
            pattern: fact.clone(),
            is_exact,
            is_other_version: !(fact.other_texts.is_empty() || is_exact || is_shown),
        })
    }

    /// Returns whether `words` match at least one fact by the rules of [`Memory::find_fact`].
    pub fn has_fact(&self, words: &str) -> Result<bool> {
        let view = self.view()?;
        let facts = select(words, &view, &self.deleted()?);
        Ok(facts.is_ok_and(|facts| !facts.is_empty()))
    }

    /// Returns all live and deleted facts that contain `words` by the rules of
    /// [`Memory::find_fact`], or in another field that an erasure deletes.
    pub fn facts_containing(&self, words: &str) -> Result<Vec<Pattern>> {
        let view = self.view()?;
        let deleted = self.deleted()?;
        let Ok(query) = query(words, &view, &deleted) else {
            return Ok(Vec::new());
        };
        let phrase = Phrase::new(words);
        let hiding = self.hiding(&phrase)?;
        let live = view.statements().map(|fact| &**fact);
        let facts = live.chain(deleted.iter().map(|deletion| &deletion.pattern));
        Ok(facts
            .filter(|fact| {
                contains(fact, &query) || holds(fact, &phrase) || hiding.contains(&fact.id)
            })
            .cloned()
            .collect())
    }

    /// Returns the live facts that have `phrase` in a version which another machine has deleted.
    /// The trash does not list such a version, and it is only erased with its fact.
    fn hiding(&self, phrase: &Phrase) -> Result<BTreeSet<PatternId>> {
        let mut ids = BTreeSet::new();
        let Some(tombstones) = self.space().replication().tombstones()? else {
            return Ok(ids);
        };
        let view = self.view()?;
        for tombstone in tombstones.readable().snapshot()?.values() {
            if let Some(fact) = view.get(tombstone.id.as_str())
                && fact_key(fact).is_some()
                && holds(tombstone, phrase)
                && !has_outlived(fact, tombstone)
            {
                ids.extend(
                    view.merged(fact.id.as_str())
                        .map(|merged| merged.id.clone()),
                );
            }
        }
        Ok(ids)
    }

    /// Returns the texts in this node's history that contain `words` as a phrase. Scans the log.
    pub fn logged_texts_containing(&self, words: &str) -> Result<BTreeSet<String>> {
        self.logged_texts(&Phrase::new(words))
    }

    fn logged_texts(&self, phrase: &Phrase) -> Result<BTreeSet<String>> {
        let mut texts = BTreeSet::new();
        self.space().inspect().for_each_logged_text(|text| {
            if occurs_in_value(phrase, text) {
                texts.insert(text.to_owned());
            }
        })?;
        Ok(texts)
    }

    fn deleted(&self) -> Result<Vec<Forgotten>> {
        Ok(self.space().readable().trash().list()?)
    }

    /// Selects every fact that is about `name` or mentions it as whole words.
    ///
    /// Fails if `name` could refer to several entities, or if an unattended erasure names an entity
    /// only in part.
    pub fn select_about(&self, name: &str, options: AboutOptions) -> Result<About> {
        let view = self.view()?;
        let deleted = self.space().readable().trash().list()?;
        let subject = subject(name, &view, &deleted, options)?;
        let is_substitute = matches!(subject, Subject::Similar(_));
        let (Subject::Named(name) | Subject::Similar(name)) = subject;
        let phrase = Phrase::new(&name).distinct_from(&all_entity_names(&view, &deleted));

        let own = entity_pattern_ids(&view, &name);
        let patterns = self.space().readable().snapshot()?;
        let merged = own
            .iter()
            .filter_map(|id| view.merged(id.as_str()))
            .collect_vec();
        let mut selected: Vec<&Pattern> = merged.iter().map(AsRef::as_ref).collect();
        let mut unrelated = Vec::new();
        let mut old_texts = BTreeSet::new();
        if options.is_erasure {
            let own: BTreeSet<&PatternId> = own.iter().collect();
            let others = patterns.values().map(|pattern| &**pattern);
            // A rename that was concurrent with a deletion leaves a label without a text.
            let others = others.filter(|other| {
                (is_memory(other) || other.label.is_some()) && !own.contains(&other.id)
            });
            for pattern in others.chain(deleted.iter().map(|memory| &memory.pattern)) {
                if belongs_to(pattern, |owner| phrase.equals(owner)) || holds(pattern, &phrase) {
                    selected.push(pattern);
                } else {
                    unrelated.push(pattern);
                }
            }

            let hiding = self.hiding(&phrase)?;
            let ids = unrelated.iter().map(|pattern| &pattern.id);
            let ids = ids.filter(|id| hiding.contains(*id)).join(", ");
            let why = format!(
                "a deleted version of another fact mentions \"{name}\": first correct or erase {ids}"
            );
            ensure(ids.is_empty(), why)?;

            if selected.is_empty() {
                old_texts = self.logged_texts(&phrase)?;
            }
        } else {
            let others = view.observations().filter(|fact| entity_name(fact) != name);
            let mentioning: Vec<_>;
            (mentioning, unrelated) = others.partition(|fact| mentions(fact, &phrase));
            selected.extend(mentioning);
        }

        let lowercase = name.to_lowercase();
        let partial_matches = unrelated
            .iter()
            .filter(|fact| text(fact).to_lowercase().contains(&lowercase))
            .count();
        let mut similar = Vec::new();
        if selected.is_empty() {
            similar = suggestions(&name, view.entities.keys().map(String::as_str));
            similar.truncate(MAX_SUGGESTIONS);
        }
        Ok(About {
            name,
            is_substitute,
            memories: selected.into_iter().cloned().collect(),
            old_texts: old_texts.into_iter().collect(),
            partial_matches,
            suggestions: similar,
        })
    }

    /// Returns whether `name` could refer to a current or deleted entity, or to the endpoint of a
    /// relation. Letter case, accents and most punctuation are ignored.
    pub fn is_entity_name(&self, name: &str) -> Result<bool> {
        let view = self.view()?;
        let deleted = self.space().readable().trash().list()?;

        let mut names: Vec<&str> = view.entities.keys().map(String::as_str).collect();
        for relation in view.relations.values() {
            names.extend([relation.from.as_str(), relation.to.as_str()]);
        }
        names.extend(deleted.iter().map(|memory| entity_name(&memory.pattern)));

        let candidates = names.into_iter().map(|name| (name, ()));
        Ok(match resolve_leniently(name, candidates) {
            Ok(_) => true,
            Err(unresolved) => unresolved.is_ambiguous,
        })
    }
}

/// Returns whether `name` occurs in a field that erasing the pattern would delete: its text or
/// type, a conflicting version of that, or its metadata.
fn holds(pattern: &Pattern, name: &Phrase) -> bool {
    let other_texts = pattern.other_texts.iter().map(Text::as_str);
    let mut texts = [text(pattern)].into_iter().chain(other_texts);
    let mut metadata = pattern.metadata.iter().map(Metadata::as_str);
    texts.any(|text| name.occurs_in(text) || occurs_in_value(name, text))
        || metadata.any(|json| occurs_in_value(name, json))
}

/// Returns whether `name` occurs in a field. In JSON, which is how relations and metadata are
/// stored, only the string values count.
fn occurs_in_value(name: &Phrase, field: &str) -> bool {
    fn occurs_in_json(name: &Phrase, value: &Value) -> bool {
        match value {
            Value::String(text) => name.occurs_in(text),
            Value::Array(items) => items.iter().any(|item| occurs_in_json(name, item)),
            Value::Object(fields) => fields.values().any(|item| occurs_in_json(name, item)),
            _ => false,
        }
    }

    match serde_json::from_str(field) {
        Ok(value @ (Value::Array(_) | Value::Object(_))) => occurs_in_json(name, &value),
        _ => name.occurs_in(field),
    }
}

/// Returns the facts that `words` stand for: see [`Memory::find_fact`].
fn select<'a>(words: &str, view: &'a GraphView, deleted: &[Forgotten]) -> Result<Vec<&'a Pattern>> {
    // The id of another program's pattern can be an ordinary word.
    if Kind::of_id(words).is_some()
        && let Some(named) = view.merged(words)
    {
        return Ok(view
            .observations()
            .filter(|fact| fact.id == named.id)
            .collect());
    }

    let texts = view.observations().map(|fact| (text(fact), fact));
    let other_texts = view.observations().flat_map(|fact| {
        fact.other_texts
            .iter()
            .map(move |text| (text.as_str(), fact))
    });
    if let Ok(facts) = resolve(words, texts).or_else(|_| resolve(words, other_texts)) {
        return Ok(facts);
    }
    let query = query(words, view, deleted)?;
    Ok(view
        .observations()
        .filter(|fact| contains(fact, &query))
        .collect())
}

/// Fails if `words` say too little to identify a fact.
fn query(words: &str, view: &GraphView, deleted: &[Forgotten]) -> Result<Query> {
    let is_specific = words
        .split_whitespace()
        .any(|word| !STOP_WORDS.contains(&word.to_lowercase().as_str()));
    ensure(
        is_specific,
        format!("\"{words}\" does not identify a fact: add a word"),
    )?;
    Ok(Query::new(words, &all_entity_names(view, deleted)))
}

/// Whether any version of a fact has all the words.
fn contains(fact: &Pattern, words: &Query) -> bool {
    let is_match = |text: &Text| words.matches(&format!("{} {text}", entity_name(fact)));
    words.matches(&searchable_text(fact)) || fact.other_texts.iter().any(is_match)
}

fn only_fact<'a>(words: &str, candidates: &[&'a Pattern]) -> Result<&'a Pattern> {
    match *candidates {
        [only] => Ok(only),
        [] => Err(format!("no fact contains all of these words: {words}").into()),
        _ => {
            let shown = candidates.iter().take(MAX_SUGGESTIONS);
            let shown =
                shown.map(|fact| format!("\"{}: {}\"", entity_name(fact), preview(text(fact))));
            let shown = shown.format(", ");
            let more = if candidates.len() > MAX_SUGGESTIONS {
                " and others"
            } else {
                ""
            };
            let hint = "Add a word to select one";
            Err(format!("several facts contain these words: {shown}{more}. {hint}").into())
        }
    }
}

/// Returns the name to act on: that of an entity, or else `name` itself.
///
/// If no entity is called `name`, falls back to the only entity whose name contains it as whole
/// words. If there is none and the user will confirm the selection, tries a match that ignores
/// accents and most punctuation.
fn subject(
    name: &str,
    view: &GraphView,
    deleted: &[Forgotten],
    options: AboutOptions,
) -> Result<Subject> {
    match view.resolve(name) {
        Ok((name, _)) => return Ok(Subject::Named(name.into())),
        Err(unresolved) if unresolved.is_ambiguous => return Err(unresolved.into()),
        Err(_) => {}
    }

    // If `name` was already deleted, repeating the command must not delete a similar name instead.
    let phrase = Phrase::new(name);
    if deleted
        .iter()
        .any(|memory| phrase.equals(entity_name(&memory.pattern)))
    {
        return Ok(Subject::Named(name.into()));
    }

    let entities = all_entity_names(view, deleted);
    let mut names: Vec<&str> = view.entities.keys().map(String::as_str).collect();
    if options.is_erasure {
        names.extend(deleted.iter().map(|memory| entity_name(&memory.pattern)));
    }
    let phrase = phrase.distinct_from(&entities);
    let longer = names.into_iter().filter(|other| phrase.occurs_in(other));
    let mut candidates: Vec<String> = longer.sorted().dedup().map(Into::into).collect();
    if candidates.is_empty() && !options.is_unattended {
        candidates.extend(
            view.resolve_leniently(name)
                .ok()
                .map(|(name, _)| name.to_owned()),
        );
    }

    // Erasure cannot be undone, so a partial entity name needs the user's confirmation.
    let needs_exact_name = options.is_erasure && options.is_unattended;
    match &candidates[..] {
        [] => Ok(Subject::Named(name.into())),
        [only] if !(needs_exact_name && entities.contains(&only.as_str())) => {
            Ok(Subject::Similar(only.clone()))
        }
        _ => Err(Unresolved::new(name, candidates, false).into()),
    }
}
