//! Reads which spaces of a store have changed.

use std::sync::{Arc, MutexGuard, Weak};

use consilience_crdt::model::SpaceName;

use super::journal::Journal;
use crate::concurrency::lock;
use crate::writer::handle::Writer;
use crate::writer::shared::Shared;

/// A position in the journal of a writer. The default is before every change.
#[derive(Default)]
pub struct JournalCursor {
    /// A process has another writer each time that it takes a store over.
    writer: Weak<Shared>,
    next: u64,
}

impl Writer {
    /// The journal of all spaces, including internal ones. Opening, creating, fencing, dropping or
    /// adding a space counts as a change, and so does a commit to it.
    pub fn journal(&self) -> MutexGuard<'_, Journal> {
        lock(&self.shared.journal)
    }

    /// Returns the spaces that have changed after `cursor`, and moves that to the end. A new cursor
    /// yields every space that is stored or dropped.
    pub fn changed_spaces(&self, cursor: &mut JournalCursor) -> Vec<SpaceName> {
        if cursor.writer.as_ptr() != Arc::as_ptr(&self.shared) {
            cursor.writer = Arc::downgrade(&self.shared);
            cursor.next = 0;
        }
        self.journal().read(&mut cursor.next)
    }
}
