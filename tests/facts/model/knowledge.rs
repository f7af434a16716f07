//! The model: what a replica has heard of, recorded apart from its store.

use std::collections::{BTreeMap, BTreeSet};

use consilience::PatternId;

use crate::history::{Action, Edit, Fact, TEXTS, smell};
use crate::notes::{has_followed_source, is_import};
use crate::view::{Row, Rows, Sources, View, is_correction};

/// The record of earlier steps, which only grows, and travels with the facts.
#[derive(Clone, Default)]
pub struct Knowledge {
    /// Every pattern that has held a fact.
    pub ids: BTreeSet<PatternId>,
    pub erased_ids: BTreeSet<PatternId>,
    /// The facts that the user has deleted, moved, erased or corrected.
    pub removed: BTreeSet<Fact>,
    /// The texts of the removed facts that came from a followed note.
    pub removed_lines: BTreeSet<&'static str>,
    /// The texts that the user has begun to remove from any entity. Imports may skip only these.
    pub unwanted: BTreeSet<&'static str>,
    /// The statements that the user has begun to correct. Only these may be refused.
    pub doubted: BTreeSet<&'static str>,
    /// The texts with search words that the user has begun to reword. These may be refused too.
    pub reworded: BTreeSet<&'static str>,
    /// The patterns that corrections have put in the place of a statement about an entity.
    pub replacements: BTreeSet<(&'static str, &'static str, PatternId)>,
    /// The sources that an undo has brought back.
    pub restored: Sources,
    /// The `writes` that the user has deleted.
    pub deleted_writes: BTreeSet<(PatternId, usize)>,
    /// The steps that have written each pattern, except for renames of its note.
    pub writes: BTreeSet<(PatternId, usize)>,
    /// The sources that their files no longer state. A concurrent correction writes them again.
    pub retracted: Sources,
    /// For the episode of each correction, the user's statements that the pattern had by then.
    pub corrections: BTreeMap<String, Vec<String>>,
}

impl Knowledge {
    pub fn merge(&mut self, other: Self) {
        self.ids.extend(other.ids);
        self.erased_ids.extend(other.erased_ids);
        self.removed.extend(other.removed);
        self.removed_lines.extend(other.removed_lines);
        self.unwanted.extend(other.unwanted);
        self.doubted.extend(other.doubted);
        self.reworded.extend(other.reworded);
        self.replacements.extend(other.replacements);
        self.restored.extend(other.restored);
        self.writes.extend(other.writes);
        self.deleted_writes.extend(other.deleted_writes);
        self.retracted.extend(other.retracted);
        self.corrections.extend(other.corrections);
    }

    pub fn record_ids(&mut self, view: &View) {
        self.ids
            .extend(view.live.iter().map(|row| row.id().clone()));
    }

    /// Records the local step with this number, which may have stated or deleted texts.
    pub fn record_writes(
        &mut self,
        number: usize,
        action: Option<Action>,
        before: &View,
        after: &View,
    ) {
        for new in after.live.iter() {
            let is_stated = before.live.get(new.id()).is_none_or(|old| {
                let is_renamed = old.fact.entity != new.fact.entity && old.texts() == new.texts();
                old.pattern != new.pattern
                    && !(is_renamed && matches!(action, Some(Action::Import(..))))
            });
            self.writes
                .extend(is_stated.then(|| (new.id().clone(), number)));
        }
        if let Some(Action::Edit(Edit::Delete, _)) = action {
            let deleted = self
                .writes
                .iter()
                .filter(|(id, _)| before.live.get(id).is_some() && after.live.get(id).is_none());
            self.deleted_writes.extend(deleted.cloned());
        }
    }

    /// Whether the user has deleted a pattern, and had seen every statement of it.
    pub fn is_deleted(&self, id: &PatternId) -> bool {
        !self
            .writes
            .difference(&self.deleted_writes)
            .any(|(written, _)| written == id)
    }

    pub fn record_edit(&mut self, edit: Edit, fact: Fact, before: &View, after: &View) {
        let (rows, remaining) = match edit {
            Edit::Erase => (before.held().of(fact), after.held()),
            Edit::Delete | Edit::Move | Edit::CorrectTo(_) => {
                (before.live.of(fact), after.live.clone())
            }
            Edit::Restore => {
                self.restored
                    .extend(&after.live.sources() - &before.live.sources());
                return;
            }
            _ => return,
        };

        self.unwanted
            .extend(TEXTS.iter().filter(|text| rows.texts().contains(*text)));
        if let Edit::CorrectTo(text) = edit {
            self.record_correction(fact, text, &rows, after);
        }
        if !remaining.has(fact) {
            self.removed.insert(fact);
            if rows.iter().any(|row| has_followed_source(&row.pattern)) {
                self.removed_lines.insert(fact.text);
            }
        }
        if edit == Edit::Erase {
            self.erased_ids
                .extend(rows.iter().map(|row| row.id().clone()));
        }
        for old in rows.iter() {
            let statements = old.episodes().filter(|episode| !is_import(episode));
            let episodes = after.live.get(old.id()).into_iter().flat_map(Row::episodes);
            for episode in episodes.filter(|episode| is_correction(episode)) {
                let entry = self.corrections.entry(episode.into());
                entry.or_insert_with(|| statements.clone().map(Into::into).collect());
            }
        }
    }

    fn record_correction(&mut self, fact: Fact, text: &'static str, rows: &Rows, after: &View) {
        let mut replaced: BTreeSet<_> = rows.texts().into_iter().map(smell).collect();
        replaced.remove(smell(text));
        let wordings = TEXTS.iter().filter(|text| replaced.contains(smell(text)));
        self.unwanted.extend(wordings);
        self.doubted.extend(&replaced);
        let lists = TEXTS.iter().filter(|it| it.ends_with(')') && **it != text);
        self.reworded
            .extend(lists.filter(|it| rows.texts().contains(*it)));
        if replaced.contains(smell(fact.text)) && !after.live.has(fact) {
            for holder in after.live.of(Fact { text, ..fact }).iter() {
                self.replacements
                    .insert((fact.entity, smell(fact.text), holder.id().clone()));
            }
        }
    }

    /// Whether a live fact has replaced what `fact` states.
    pub fn is_replaced(&self, fact: Fact, view: &View) -> bool {
        view.live.iter().any(|row| {
            let replacement = (fact.entity, smell(fact.text), row.id().clone());
            row.fact.entity == fact.entity
                && smell(row.fact.text) != smell(fact.text)
                && self.replacements.contains(&replacement)
        })
    }

    pub fn record_import(&mut self, before: &View, after: &View) {
        self.retracted
            .extend(&before.live.sources() - &after.live.sources());
    }

    pub fn is_restored(&self, row: &Row) -> bool {
        row.sources().any(|source| self.restored.contains(&source))
    }
}
