//! Selects the deleted facts that a request to restore refers to.
//!
//! The facts that one command or tool call deleted share a time and an author, and are called a
//! deletion here. Undoing a deletion never restores facts from another one.

use std::collections::BTreeSet;

use consilience::{Forgotten, HeldBack, Pattern};

use crate::error::{ErrorKind, Result, require};
use crate::facts::{Memory, belongs_to, mentions};
use crate::graph::deleter::{Deleter, is_same_deletion};
use crate::graph::group::fact_key;
use crate::graph::matcher::{Phrase, Query, contains_fragments, resolve};
use crate::graph::pattern::{Kind, entity_name, searchable_text, statement};
use crate::graph::view::GraphView;

/// The deleted facts to restore.
#[derive(Debug)]
pub struct Selection {
    /// Most recently deleted first. Empty if nothing matches.
    pub memories: Vec<Forgotten>,
    /// Whether no confirmation is needed, because the request gave a fact's id or full text, or
    /// identified a single delete operation to undo.
    pub is_exact: bool,
    /// The number of other deleted facts that contain the words.
    skipped: usize,
}

impl Selection {
    /// Returns a message about matching facts that stay deleted, if there are any.
    pub fn warning(&self) -> Option<String> {
        let count = self.skipped;
        let hint = "to restore one, pass its full text";
        (count > 0).then(|| format!("other matching facts were not restored ({count}): {hint}"))
    }
}

impl Memory {
    /// Searches the facts deleted in the last 90 days, latest first. Parts of words match too,
    /// so use [`Memory::select_deleted`] to decide what to restore.
    ///
    /// A fact is listed once, and not at all if it has been stated again. Fails if the trash has
    /// lost patterns.
    pub fn forgotten(&self, words: &str) -> Result<Vec<Forgotten>> {
        let deleted = self.readable_forgotten(words)?;
        self.space().trash().check_complete()?;
        Ok(deleted)
    }

    /// Like [`Memory::forgotten`], for callers that show the facts before they report a loss.
    #[doc(hidden)]
    pub fn readable_forgotten(&self, words: &str) -> Result<Vec<Forgotten>> {
        let mut deleted = self.space().readable().trash().list()?;
        deleted.retain(|deletion| contains_fragments(&searchable_text(&deletion.pattern), words));
        if deleted
            .iter()
            .all(|deletion| fact_key(&deletion.pattern).is_none())
        {
            return Ok(deleted);
        }

        let view = self.view()?;
        let mut listed = BTreeSet::new();
        deleted.retain(|Forgotten { pattern, .. }| {
            let Some((entity, text)) = fact_key(pattern) else {
                return true;
            };
            let is_first = listed.insert((entity.to_owned(), text.to_owned()));
            let is_live = view.patterns_with(entity, text).next().is_some();
            is_first && !is_live || !pattern.other_texts.is_empty()
        });
        Ok(deleted)
    }

    /// Selects what `words` should restore, without changing anything. `words` can be a pattern id,
    /// an entity name, the text of a fact, or whole words from it. If nothing else matches, words
    /// can be abbreviated, as long as they identify one fact.
    ///
    /// Fails if `words` is blank, or could be the name of several deleted entities.
    pub fn select_deleted(&self, words: &str) -> Result<Selection> {
        let message = "the query is empty: pass an entity name or words from the fact to restore";
        require(!words.trim().is_empty(), ErrorKind::Usage, message)?;

        // An id can also name an earlier deletion of a fact.
        if let Ok(Some(deletion)) = self.space().trash().get(words)
            && fact_key(&deletion.pattern).is_some()
        {
            return Ok(Selection {
                memories: vec![deletion],
                is_exact: true,
                skipped: 0,
            });
        }

        let deleted = self.readable_forgotten("")?;
        let view = self.view()?;
        let names = all_entity_names(&view, &deleted);
        let query = Query::new(words, &names);

        let subjects = deleted.iter().map(|memory| entity_name(&memory.pattern));
        let name = match resolve(words, subjects.map(|name| (name, name))) {
            Ok(names) => Some(names[0]),
            Err(unresolved) if unresolved.is_ambiguous => return Err(unresolved.into()),
            Err(_) => view.resolve(words).ok().map(|(name, _)| name),
        };
        let phrase = Phrase::new(name.unwrap_or(words)).distinct_from(&names);
        let (selected, is_exact) = if let Some(name) = name {
            select_by_name(name, &phrase, &deleted)
        } else if let Some(memory) = deleted
            .iter()
            .find(|memory| memory.pattern.id.as_str() == words)
        {
            (vec![memory], true)
        } else {
            select_by_words(&phrase, &query, &deleted)
        };

        let ids: BTreeSet<_> = selected.iter().map(|memory| &memory.pattern.id).collect();
        let others = deleted
            .iter()
            .filter(|memory| !ids.contains(&memory.pattern.id));
        let skipped = others
            .filter(|memory| query.matches(&searchable_text(&memory.pattern)))
            .count();
        Ok(Selection {
            memories: selected.into_iter().cloned().collect(),
            is_exact,
            skipped,
        })
    }

    /// Searches the removed patterns that engines still report, by id and label. Parts of words
    /// match too, so use [`Memory::select_suppressed`] to decide what to restore.
    pub fn suppressed(&self, words: &str) -> Result<Vec<HeldBack>> {
        let mut suppressed = self.space().trash().suppressed()?;
        suppressed.retain(|held| contains_fragments(&id_and_label(held), words));
        Ok(suppressed)
    }

    /// Returns the suppressed pattern whose id is `words`, or else those whose id and label contain
    /// all of them as whole words.
    pub fn select_suppressed(&self, words: &str) -> Result<Vec<HeldBack>> {
        let mut suppressed = self.space().trash().suppressed()?;
        let by_id = suppressed.iter().map(|held| (held.pattern.as_str(), held));
        if let Ok(matches) = resolve(words, by_id) {
            return Ok(matches.into_iter().cloned().collect());
        }

        let query = Query::new(words, &[]);
        suppressed.retain(|held| query.matches(&id_and_label(held)));
        Ok(suppressed)
    }
}

fn id_and_label(held: &HeldBack) -> String {
    let label = held.label.as_ref().map_or("", |label| label.as_str());
    format!("{} {label}", held.pattern)
}

/// Selects by an entity name. Returns the facts and the value of [`Selection::is_exact`].
fn select_by_name<'a>(
    name: &str,
    phrase: &Phrase,
    deleted: &'a [Forgotten],
) -> (Vec<&'a Forgotten>, bool) {
    // Restoring a fact also restores its entity, so facts of other deleted entities are left alone.
    let others: BTreeSet<&str> = deleted_entities(deleted)
        .filter(|other| *other != name)
        .collect();
    let mut candidates = filter(deleted, |pattern| {
        belongs_to(pattern, |owner| owner == name)
            || mentions(pattern, phrase) && !others.contains(entity_name(pattern))
    });

    let entity = candidates
        .iter()
        .copied()
        .find(|memory| is_entity(&memory.pattern));
    if let Some(undone) = latest_removal(&candidates, deleted).or(entity) {
        candidates.retain(|memory| is_same_deletion(memory, undone));
        return (candidates, true);
    }

    candidates.retain(|memory| !belongs_to(&memory.pattern, |owner| others.contains(owner)));
    (candidates, false)
}

/// Selects by words. Returns the facts and the value of [`Selection::is_exact`].
fn select_by_words<'a>(
    phrase: &Phrase,
    query: &Query,
    deleted: &'a [Forgotten],
) -> (Vec<&'a Forgotten>, bool) {
    let mut candidates = filter(deleted, |pattern| {
        mentions(pattern, phrase) || query.matches(&searchable_text(pattern))
    });
    if let Some(undone) = latest_removal(&candidates, deleted) {
        candidates.retain(|memory| is_same_deletion(memory, undone));
        return (candidates, true);
    }

    let by_text = filter(deleted, |pattern| phrase.equals(&statement(pattern)));
    if !by_text.is_empty() {
        let is_exact = by_text.len() == 1;
        return (by_text, is_exact);
    }
    if !candidates.is_empty() {
        return (candidates, false);
    }

    // Abbreviations are accepted only if they identify a single fact.
    let mut by_prefix = filter(deleted, |pattern| {
        query.matches_prefixes(&searchable_text(pattern))
    });
    if !matches!(by_prefix[..], [only] if !is_entity(&only.pattern)) {
        by_prefix.clear();
    }
    (by_prefix, false)
}

/// Detects a request to undo a whole CLI deletion, such as the undo command that `remove --about`
/// prints. Returns the most recently deleted candidate if the CLI deleted it and every fact
/// deleted with it is also a candidate.
fn latest_removal<'a>(
    candidates: &[&'a Forgotten],
    deleted: &[Forgotten],
) -> Option<&'a Forgotten> {
    let latest = *candidates.first()?;
    let selected = candidates
        .iter()
        .filter(|memory| is_same_deletion(memory, latest))
        .count();
    let total = deleted
        .iter()
        .filter(|memory| is_same_deletion(memory, latest))
        .count();
    let is_command = matches!(Deleter::of(latest), Deleter::CommandLine(_));
    (is_command && selected == total).then_some(latest)
}

fn filter(deleted: &[Forgotten], is_match: impl Fn(&Pattern) -> bool) -> Vec<&Forgotten> {
    deleted
        .iter()
        .filter(|memory| is_match(&memory.pattern))
        .collect()
}

fn is_entity(pattern: &Pattern) -> bool {
    Kind::of(pattern) == Some(Kind::Entity)
}

/// Returns the names of existing and deleted entities. Facts may still mention the deleted ones.
pub fn all_entity_names<'a>(view: &'a GraphView, deleted: &'a [Forgotten]) -> Vec<&'a str> {
    let mut names = view.entity_names();
    names.extend(deleted_entities(deleted));
    names
}

/// Returns the names of the entities among `deleted`.
fn deleted_entities(deleted: &[Forgotten]) -> impl Iterator<Item = &str> {
    deleted
        .iter()
        .map(|memory| &memory.pattern)
        .filter(|pattern| is_entity(pattern))
        .map(entity_name)
}
