//! Finds the spaces that have changed since they were last pulled on a sync stream.
//!
//! The writer records changed spaces in one [`Journal`], which each end of a stream reads through a
//! [`Tracker`]. Reading takes time only for the spaces that have changed. A tracker knows only the
//! spaces that were pulled on its stream, so it cannot reveal any other.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::SpaceName;

use crate::net::proto::wire::CHANGED_MAX;
use crate::writer::Journal;

/// The changes at one end of a sync stream.
#[derive(Default)]
pub struct Tracker {
    /// The first commit that has not been read from the journal.
    cursor: u64,
    /// For each space, the first commit that its last pull may have missed.
    pulled: BTreeMap<SpaceName, u64>,
    changed: BTreeSet<SpaceName>,
}

impl Tracker {
    /// Call this before a pull reads the replica of `space`.
    pub fn on_pull(&mut self, space: &SpaceName, journal: &Journal) {
        self.pulled.insert(space.clone(), journal.end());
        self.changed.remove(space);
    }

    /// Counts `space` as changed until its next pull.
    pub fn mark_changed(&mut self, space: SpaceName) {
        self.changed.insert(space);
    }

    /// The spaces that have changed since their last pull.
    pub fn changed(&mut self, journal: &Journal) -> &BTreeSet<SpaceName> {
        for (number, space) in journal.since(self.cursor) {
            if self.pulled.get(space).is_some_and(|first| *first <= number) {
                self.changed.insert(space.clone());
            }
        }
        self.cursor = journal.end();
        &self.changed
    }

    /// The answer to a poll: the changed spaces that both nodes offer. The others are reported once
    /// that is so again. An answer with [`CHANGED_MAX`] names is incomplete.
    pub fn answer(
        &mut self,
        journal: &Journal,
        is_common: impl Fn(&SpaceName) -> bool,
    ) -> Vec<SpaceName> {
        let changed = self
            .changed(journal)
            .iter()
            .filter(|space| is_common(space));
        changed.take(CHANGED_MAX).cloned().collect()
    }

    /// Combines the `answer` to a poll with the changes at this end. Returns `None` if any space
    /// may have changed.
    pub fn on_answer(
        &mut self,
        journal: &Journal,
        mut answer: Vec<SpaceName>,
    ) -> Option<Vec<SpaceName>> {
        if answer.len() >= CHANGED_MAX {
            return None;
        }
        answer.extend(self.changed(journal).iter().cloned());
        Some(answer)
    }
}
