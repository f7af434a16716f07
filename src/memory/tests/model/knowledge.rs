//! The model: what a replica has heard of, recorded apart from its store.

use std::collections::{BTreeMap, BTreeSet};

use consilience::PatternId;

use crate::history::{Edit, Fact, TEXTS};
use crate::notes::{has_followed_source, is_import};
use crate::view::{Row, Sources, View, is_correction};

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
    /// The sources that an undo has brought back.
    pub restored: Sources,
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
        self.restored.extend(other.restored);
        self.retracted.extend(other.retracted);
        self.corrections.extend(other.corrections);
    }

    pub fn record_ids(&mut self, view: &View) {
        self.ids
            .extend(view.live.iter().map(|row| row.id().clone()));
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

    pub fn record_import(&mut self, before: &View, after: &View) {
        self.retracted
            .extend(&before.live.sources() - &after.live.sources());
    }

    pub fn is_restored(&self, row: &Row) -> bool {
        row.sources().any(|source| self.restored.contains(&source))
    }
}
