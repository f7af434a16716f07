//! [`Journal`]: which spaces have changed, so that background work need not visit the others.

use std::collections::BTreeMap;

use consilience_crdt::model::SpaceName;

/// The last change of each space. Changes are numbered in order, and a reader keeps the number
/// that it expects next as its cursor.
#[derive(Default)]
pub struct Journal {
    end: u64,
    by_space: BTreeMap<SpaceName, u64>,
    by_number: BTreeMap<u64, SpaceName>,
}

impl Journal {
    /// Records a change. Call this after it has become visible, and before it is acknowledged.
    pub fn record(&mut self, space: &SpaceName) {
        if let Some(previous) = self.by_space.insert(space.clone(), self.end) {
            self.by_number.remove(&previous);
        }
        self.by_number.insert(self.end, space.clone());
        self.end += 1;
    }

    /// The number of the next change.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The spaces that have changed at or after `cursor`, each with the number of its last change.
    /// Takes time only for those spaces.
    pub fn since(&self, cursor: u64) -> impl Iterator<Item = (u64, &SpaceName)> {
        let changes = self.by_number.range(cursor..);
        changes.map(|(number, space)| (*number, space))
    }

    /// Like [`Journal::since`], and moves `cursor` to the end.
    pub fn read(&self, cursor: &mut u64) -> Vec<SpaceName> {
        let changes = self.since(std::mem::replace(cursor, self.end));
        changes.map(|(_, space)| space.clone()).collect()
    }
}
