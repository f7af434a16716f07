//! Notes the changes that the writer has to check for deleted episodes: see `unchecked.rs`.

use std::io;

use consilience_crdt::model::codec::read;
use consilience_crdt::model::{Actor, Key, PatternId, SpaceName};

use super::Disk;
use super::unchecked::{Added, ChangedPattern, Unchecked};
use crate::storage::index::Batch;
use crate::storage::index::rows::{UNCHECKED, damaged};

impl Disk {
    /// Returns the patterns that have changed since the last call, by space.
    pub fn take_changes(&mut self) -> Vec<(SpaceName, Vec<ChangedPattern>)> {
        let changes = std::mem::take(&mut self.unchecked.changes).into_iter();
        let with_name = |(number, changes)| Some((self.spaces.get(&number)?.name.clone(), changes));
        changes.filter_map(with_name).collect()
    }

    /// Whether any pattern of a space may have a deleted episode.
    pub fn is_unchecked(&self, space: u16) -> bool {
        self.unchecked.spaces.contains(&space)
    }

    /// Iterates over the numbers and names of the unchecked spaces.
    pub fn unchecked_spaces(&self) -> impl Iterator<Item = (u16, &SpaceName)> {
        let numbers = self.unchecked.spaces.iter();
        numbers.filter_map(|number| Some((*number, &self.spaces.get(number)?.name)))
    }

    /// Records with the next commit that a space has no deleted episode.
    pub fn mark_checked(&mut self, space: u16) {
        self.unchecked.is_unsaved |= self.unchecked.spaces.remove(&space);
    }

    /// Records with the next commit that any pattern of a space may have a deleted episode.
    pub fn mark_unchecked(&mut self, space: u16) {
        self.unchecked.is_unsaved |= self.unchecked.spaces.insert(space);
    }

    /// Call this before a commit that the writer has not checked.
    pub(in crate::storage) fn mark_changes_unchecked(&mut self) {
        for space in Vec::from_iter(self.unchecked.changes.keys().copied()) {
            self.mark_unchecked(space);
        }
    }

    pub(in crate::storage) fn note_change(&mut self, space: u16, key: Key, added: Added) {
        if self.replayed_from.is_none() {
            let changes = self.unchecked.changes.entry(space).or_default();
            changes.push((key, added));
        } else if self.log.files().has_earlier_format() {
            // The version that wrote the record may have left the retraction for later.
            self.mark_unchecked(space);
        }
    }

    /// A replayed retraction is not noted, because an earlier process has seen it.
    pub(in crate::storage) fn note_retraction(
        &self,
        space: u16,
        pattern: &PatternId,
        actor: Actor,
    ) {
        if self.replayed_from.is_none() {
            self.reader.retractions.note(space, pattern, actor);
        }
    }

    pub(in crate::storage) fn mark_unchecked_if_replayed(&mut self, space: u16) {
        if self.replayed_from.is_some() {
            self.mark_unchecked(space);
        }
    }

    pub(super) fn load_unchecked(&mut self) -> io::Result<()> {
        let row = self.reader.index.get(UNCHECKED)?;
        let spaces = row.map(|row| read(&row).map_err(damaged)).transpose()?;
        self.unchecked = Unchecked {
            spaces: spaces.unwrap_or_default(),
            ..Unchecked::default()
        };
        Ok(())
    }

    /// Writes to the index right away that all spaces are unchecked.
    pub(super) fn mark_all_unchecked(&mut self) -> io::Result<()> {
        self.unchecked.spaces = self.spaces.keys().copied().collect();
        let Some(row) = self.unchecked.row() else {
            return Ok(());
        };
        let batch = Batch::from([(UNCHECKED.into(), Some(row.into()))]);
        self.reader.index.apply(&batch)
    }
}
