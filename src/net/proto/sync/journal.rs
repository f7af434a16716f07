//! Finds the spaces that have changed since they were last pulled on a sync stream.
//!
//! A node records its commits in one [`Journal`], and each end of a stream reads that through a
//! [`Tracker`]. Reading takes time only for the spaces that have changed. A tracker knows only the
//! spaces that were pulled on its stream, so it cannot reveal any other.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::SpaceName;

/// The last commit of each space. Commits are numbered in order.
#[derive(Default)]
pub struct Journal {
    next: u64,
    by_space: BTreeMap<SpaceName, u64>,
    by_number: BTreeMap<u64, SpaceName>,
}

impl Journal {
    /// Records a commit. Call this before the commit is acknowledged to anyone.
    pub fn record(&mut self, space: &SpaceName) {
        if let Some(previous) = self.by_space.insert(space.clone(), self.next) {
            self.by_number.remove(&previous);
        }
        self.by_number.insert(self.next, space.clone());
        self.next += 1;
    }
}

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
        self.pulled.insert(space.clone(), journal.next);
        self.changed.remove(space);
    }

    /// Counts `space` as changed until its next pull.
    pub fn mark_changed(&mut self, space: SpaceName) {
        self.changed.insert(space);
    }

    /// The spaces that have changed since their last pull.
    pub fn changed(&mut self, journal: &Journal) -> &BTreeSet<SpaceName> {
        for (number, space) in journal.by_number.range(self.cursor..) {
            if self.pulled.get(space).is_some_and(|first| first <= number) {
                self.changed.insert(space.clone());
            }
        }
        self.cursor = journal.next;
        &self.changed
    }

    /// The answer to a poll: the changed spaces that are in both nodes' sorted lists of offered
    /// spaces. The others are reported once both nodes offer them again.
    pub fn answer(&mut self, journal: &Journal, offers: [&[SpaceName]; 2]) -> Vec<SpaceName> {
        let is_common = |space: &&_| offers.iter().all(|list| list.binary_search(space).is_ok());
        let changed = self.changed(journal).iter();
        changed.filter(is_common).cloned().collect()
    }
}
