//! The postconditions of each step, given the changes that the machine has received.

use std::collections::BTreeSet;

use consilience::PatternId;

use crate::fault::{Fault, Result, ensure};
use crate::history::{Change, Edit, Fact, Source, smell};
use crate::knowledge::Knowledge;
use crate::notes::{Notes, is_import};
use crate::traces;
use crate::view::{Row, Rows, View};

/// The effect of a step on one memory.
pub struct Effect<'a> {
    pub before: &'a View,
    pub after: &'a View,
    pub known: &'a Knowledge,
    /// Whether the command has run to its end.
    pub is_done: bool,
}

impl Effect<'_> {
    /// Runs a check, and adds both views to its fault.
    pub fn check(&self, check: impl FnOnce(&Self) -> Result) -> Result {
        let views =
            |fault: Fault| fault.with(format_args!("before:{}\nafter:{}", self.before, self.after));
        check(self).map_err(views)
    }

    /// Checks an edit in the memory that has the fact.
    pub fn of_edit(&self, edit: Edit, fact: Fact) -> Result {
        let (old, new) = (self.before.live.of(fact), self.after.live.of(fact));
        match edit {
            Edit::CorrectTo(text) => return self.of_correction(fact, Fact { text, ..fact }),
            Edit::Erase => self.changes_only(&[fact])?,
            _ => {
                self.keeps_trash()?;
                self.changes_only(&[fact])?;
                self.keeps(&old, "a deletion cannot be undone")?;
            }
        }
        if !self.is_done {
            return Ok(());
        }

        match edit {
            Edit::StateIn(_) => {
                self.keeps_corrections()?;
                self.of_statement(fact, &Rows::default(), false)
            }
            Edit::AssignTo(_) => ensure(
                new.projects().len() == 1 && new != old,
                "an assignment has no effect",
            ),
            Edit::Pin => ensure(new.is_pinned(), "pinning has no effect"),
            Edit::Unpin => ensure(!new.is_pinned(), "unpinning has no effect"),
            Edit::Delete => ensure(!new.has(fact), "a removed text stays"),
            Edit::Erase => ensure(!self.after.held().has(fact), "an erased fact stays"),
            Edit::Restore => self.of_undo(fact),
            Edit::Copy => ensure(new == old, "copying changes the original"),
            Edit::Move | Edit::CorrectTo(_) => Ok(()),
        }
    }

    /// Checks the destination of a copy or move.
    pub fn of_copy(&self, edit: Edit, fact: Fact, source: &Effect) -> Result {
        self.keeps_trash()?;
        self.changes_only(&[fact])?;
        let original = source.before.live.of(fact);
        let (stays, has_arrived) = (source.after.live.has(fact), self.after.live.has(fact));
        ensure(stays || has_arrived, "a move loses the fact")?;
        if !self.is_done && stays {
            return Ok(());
        }
        ensure(
            edit == Edit::Copy || stays != has_arrived,
            "a removed text stays",
        )?;
        self.of_statement(fact, &original, edit == Edit::Move && original.is_pinned())
    }

    /// Checks a fact that was stated, or that takes over from `original`.
    fn of_statement(&self, fact: Fact, original: &Rows, inherits_pin: bool) -> Result {
        let (old, new) = (self.before.live.of(fact), self.after.live.of(fact));
        if !new.has(fact) {
            let is_corrected = |row: &Row| {
                row.fact.text != fact.text && traces::ids(fact).any(|id| id == row.id().as_str())
                    || row.fact.entity == fact.entity
                        && smell(row.fact.text) != smell(fact.text)
                        && self.known.doubted.contains(smell(fact.text))
                    || row.fact.entity == fact.entity && self.known.reworded.contains(fact.text)
            };
            return ensure(
                self.before.live.iter().any(is_corrected),
                "a statement is not stored",
            );
        }
        self.keeps(&old, "a statement discards a text or source")?;
        ensure(
            new.projects()
                .is_superset(&(&old.projects() | &original.projects())),
            "a fact loses a project",
        )?;
        ensure(
            old.has(fact) || self.after.entities.contains(fact.entity),
            "a fact loses its entity",
        )?;

        if inherits_pin {
            let is_unpinnable = self.after.is_shared && new.texts().len() > 1;
            return ensure(
                new.is_pinned() || is_unpinnable,
                "a successor loses the pin",
            );
        }
        // A pin can arrive before its fact, so only one for a known pattern is wrong.
        let has_old_pin = new
            .iter()
            .any(|row| row.is_pinned && self.known.ids.contains(row.id()));
        ensure(old.has(fact) || !has_old_pin, "a new fact has an old pin")
    }

    fn of_correction(&self, fact: Fact, corrected: Fact) -> Result {
        self.keeps_trash()?;
        let outdated = fact.outdated_by(corrected.text);
        self.changes_only(&[&[fact, corrected], &*outdated].concat())?;
        for other in &outdated {
            self.keeps(&self.before.live.of(*other), "a deletion cannot be undone")?;
        }
        let (old, new) = (self.before.live.of(fact), self.after.live.of(corrected));
        if !self.is_done && self.after.live.of(fact) == old {
            return Ok(());
        }

        ensure(
            fact == corrected || !self.after.live.has(fact),
            "a removed text stays",
        )?;
        ensure(new.has(corrected), "a correction is not stored")?;
        ensure(
            outdated.iter().all(|other| !self.after.live.has(*other)),
            "a corrected statement stays in other words",
        )?;
        if fact != corrected && self.before.live.has(corrected) {
            self.keeps(&old, "a deletion cannot be undone")?;
            return self.of_statement(corrected, &old, old.is_pinned());
        }
        ensure(new.texts().len() == 1, "a correction leaves a conflict")?;
        ensure(
            new.projects().is_superset(&old.projects()),
            "a fact loses a project",
        )?;
        ensure(
            self.after.is_shared || new.is_pinned() == old.is_pinned(),
            "a correction changes the pin",
        )
    }

    fn of_undo(&self, fact: Fact) -> Result {
        let deleted = self.before.trash.of(fact);
        if self.before.live.has(fact) {
            let has_conflict = deleted.texts().len() > 1;
            return ensure(
                has_conflict || self.after.live == self.before.live,
                "an undo stores a text twice",
            );
        }
        let restored = deleted
            .first()
            .and_then(|latest| self.after.live.get(latest.id()));
        ensure(
            restored.is_some_and(|row| row.fact == fact),
            "an undo has no effect",
        )
    }

    /// Checks any import of a file with these `lines`.
    pub fn of_import(&self, lines: &BTreeSet<Fact>) -> Result {
        let held = self.after.held();
        for old in self.before.held().iter() {
            // A pinned fact follows an edit of its line.
            let may_change =
                old.is_pinned && old.episodes().all(is_import) && !lines.contains(&old.fact);
            let is_kept = held
                .get(old.id())
                .is_some_and(|new| may_change || new.texts() == old.texts());
            ensure(is_kept, "an import loses a text")?;
        }
        for old in self
            .before
            .live
            .iter()
            .filter(|old| self.after.live.get(old.id()).is_none())
        {
            ensure(
                old.episodes().all(is_import),
                "an import removes what the user has stated",
            )?;
            if lines.contains(&old.fact) && !self.after.live.has(old.fact) {
                ensure(!self.known.is_restored(old), "an import reverts an undo")?;
                ensure(
                    self.known.unwanted.contains(old.fact.text),
                    "an import removes its own line",
                )?;
            }
        }
        self.keeps_corrections()?;
        for new in self.created() {
            ensure(lines.contains(&new.fact), "an import invents a fact")?;
            ensure(
                !self.known.removed.contains(&new.fact),
                "an import undoes a removal",
            )?;
        }
        Ok(())
    }

    /// Checks that an import has stored `line`, unless the user has objected to it.
    pub fn of_line(&self, line: Fact) -> Result {
        let may_skip = !self.is_done || self.known.unwanted.contains(line.text);
        ensure(
            may_skip || self.after.live.has(line),
            "an import skips a line",
        )
    }

    pub fn of_notes(&self, notes: &Notes, change: Change) -> Result {
        self.of_import(&notes.lines)?;
        if notes.source == Source::Followed {
            for new in self.created() {
                ensure(
                    !self.known.removed_lines.contains(new.fact.text),
                    "a renamed note undoes a removal",
                )?;
            }
        }
        if !self.is_done {
            return Ok(());
        }

        for fact in self.after.live.facts() {
            let rows = self.after.live.of(fact);
            if rows
                .iter()
                .all(|row| notes.is_only_source_of(&row.pattern) && !self.known.is_restored(row))
            {
                ensure(
                    !self.known.removed.contains(&fact),
                    "an early import outlasts a removal",
                )?;
                // Following reads a note only when it changes.
                ensure(
                    change == Change::Nothing || notes.lines.contains(&fact),
                    "a fact outlasts its line",
                )?;
            }
        }
        match change {
            Change::Add(fact) => self.of_line(notes.line(fact)),
            Change::Rename => self.of_rename(notes),
            Change::Nothing | Change::Remove(_) => Ok(()),
        }
    }

    fn of_rename(&self, notes: &Notes) -> Result {
        for old in self.before.live.iter() {
            let line = notes.line(old.fact);
            if notes.is_source_of_restored(&old.pattern)
                && !self.known.erased_ids.contains(old.id())
                && notes.lines.contains(&line)
                && old.texts().len() == 1
                && self
                    .before
                    .live
                    .iter()
                    .filter(|row| row.texts().contains(line.text))
                    .count()
                    == 1
            {
                ensure(
                    self.after.live.has(line),
                    "a renamed note leaves a restored fact behind",
                )?;
            }
            if notes.is_only_source_of(&old.pattern)
                && notes.lines.contains(&line)
                && !self.known.unwanted.contains(line.text)
            {
                self.of_line(line)?;
                ensure(
                    !old.is_pinned || self.after.live.of(line).is_pinned(),
                    "a renamed note loses a pin",
                )?;
            }
        }
        Ok(())
    }

    pub fn of_sync(&self) -> Result {
        let held = self.after.held();
        // Of an erased pattern, only the concurrent writes survive.
        let is_erased = |id: &PatternId| self.known.erased_ids.contains(id);
        for id in &self.known.ids {
            ensure(
                held.get(id).is_some() || is_erased(id),
                "a sync loses a fact",
            )?;
        }
        for row in self.after.live.iter().filter(|row| !is_erased(row.id())) {
            ensure(
                !self.known.is_deleted(row.id()),
                "a renamed note undoes a deletion",
            )?;
            let corrections = row
                .episodes()
                .filter_map(|episode| self.known.corrections.get(episode));
            for statement in corrections.flatten() {
                ensure(
                    row.pattern.episodes.contains(statement.as_str()),
                    "a corrected fact loses a source",
                )?;
            }
        }
        Ok(())
    }

    /// Returns the rows whose text has become live, unless their fact already was.
    fn created(&self) -> impl Iterator<Item = &Row> {
        let live = &self.before.live;
        self.after.live.iter().filter(|new| {
            live.get(new.id())
                .is_none_or(|old| old.fact.text != new.fact.text)
                && !live.has(new.fact)
        })
    }

    fn keeps_corrections(&self) -> Result {
        let mut created = self.created();
        ensure(
            !created.any(|new| self.known.is_replaced(new.fact, self.before)),
            "a corrected statement returns in other words",
        )
    }

    fn changes_only(&self, named: &[Fact]) -> Result {
        for (old, new) in [
            (&self.before.live, &self.after.live),
            (&self.before.trash, &self.after.trash),
        ] {
            let is_other = |row: &&Row| !named.contains(&row.fact);
            ensure(
                old.iter().filter(is_other).eq(new.iter().filter(is_other)),
                "another fact changes",
            )?;
        }
        Ok(())
    }

    fn keeps_trash(&self) -> Result {
        self.keeps(&self.before.trash, "a deleted fact loses a text or source")
    }

    /// Checks that `rows` are still whole, whether live or deleted.
    fn keeps(&self, rows: &Rows, otherwise: &'static str) -> Result {
        let held = self.after.held();
        for old in rows.iter() {
            let new = held
                .get(old.id())
                .filter(|new| new.fact.entity == old.fact.entity);
            ensure(
                new.is_some_and(|new| new.texts().is_superset(&old.texts())),
                otherwise,
            )?;
        }
        let lost = &rows.sources() - &held.sources();
        ensure(lost.is_subset(&self.known.retracted), otherwise)
    }

    /// Checks that no pattern has lost its pin. That of a shared fact is only for the texts and
    /// projects that the user has accepted.
    pub fn keeps_pins(&self) -> Result {
        let held = self.after.held();
        for old in self.before.held().iter().filter(|old| old.is_pinned) {
            if let Some(new) = held.get(old.id()) {
                let has_changed = (new.texts(), new.projects()) != (old.texts(), old.projects())
                    || new.fact != old.fact;
                ensure(
                    new.is_pinned || self.after.is_shared && has_changed,
                    "a fact loses its pin",
                )?;
            }
        }
        Ok(())
    }
}
