//! Takes back local events whose records the storage discards before they are committed.

use super::error::Result;
use super::state::Replica;
use super::storage::{Position, Record, Storage};
use crate::model::{Dot, Key};

impl<S: Storage + ?Sized> Replica<S> {
    /// Returns the dot and the pattern of each event from `position` on. Returns `None` if the
    /// replica has failed or has other records there, so that only reopening it can undo them.
    pub fn events_to_take_back(&self, position: Position) -> Result<Option<Vec<(Dot, Key)>>> {
        if self.has_failed {
            return Ok(None);
        }

        let mut events = Vec::new();
        for record in self.records(position, self.storage.log_end()) {
            match record?.as_deref() {
                Some(Record::Event { event, .. }) => {
                    events.push((event.dot.clone(), self.key(&event.pattern)));
                }
                Some(Record::Unrelated) => {}
                _ => return Ok(None),
            }
        }
        Ok(Some(events))
    }

    /// Forgets the result of [`Replica::events_to_take_back`], which the storage has discarded.
    pub fn take_back(&mut self, events: &[(Dot, Key)]) -> Result<()> {
        self.vector_digest.set(None);
        let mut keys = Vec::new();
        for (dot, key) in events.iter().rev() {
            debug_assert!(self.newest(dot.actor) == *dot && !self.lost.contains_key(key));
            if dot.counter > 1 {
                self.versions.dots.insert(dot.actor, dot.counter - 1);
            } else {
                self.versions.dots.remove(&dot.actor);
            }
            keys.push(*key);
        }

        keys.sort_unstable();
        keys.dedup();
        for key in keys {
            self.digests.set(key, self.storage.leaf(&key)?);
        }
        Ok(())
    }
}
