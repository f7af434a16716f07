//! [`ChangedSpaces`]: tells background work which spaces of a store need a visit.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::SpaceName;

use super::handle::Store;
use crate::tombstone::space_of;
use crate::writer::JournalCursor;

/// A reader of the store's journal, for which a change of tombstones also counts for their space.
#[derive(Default)]
pub struct ChangedSpaces {
    cursor: JournalCursor,
    /// The space that each tombstone space belongs to.
    owners: BTreeMap<SpaceName, SpaceName>,
    known: BTreeSet<SpaceName>,
}

impl ChangedSpaces {
    /// Returns the spaces that have changed since the last call, which at first are all of them.
    /// Returns `None` if that is unknown, because another process has the store open.
    pub fn read(&mut self, store: &Store) -> Option<BTreeSet<SpaceName>> {
        let mut changed = BTreeSet::new();
        for space in store.local()?.writer.changed_spaces(&mut self.cursor) {
            if !space.is_internal() && self.known.insert(space.clone()) {
                self.owners.insert(space_of(&space), space.clone());
            }
            changed.extend(self.owners.get(&space).cloned());
            changed.insert(space);
        }
        Some(changed)
    }
}
