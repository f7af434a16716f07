//! The hash of each actor's newest event, in memory.
//!
//! Peers compare version vectors together with these hashes. Reading them from the index would take
//! one lookup for every actor that has ever written to a space.
//!
//! An entry always equals the index, including its staged rows. An event without an entry is looked
//! up there.

use std::collections::BTreeMap;

use consilience_crdt::model::{Actor, Dot, Hash4, Versions};

/// The sequence number and the hash of the newest applied event of each actor in one space.
#[derive(Default)]
pub(super) struct NewestHashes(BTreeMap<Actor, (u64, Hash4)>);

impl NewestHashes {
    /// The hash of an event, if it is the newest of its actor.
    pub fn get(&self, dot: &Dot) -> Option<Hash4> {
        let (counter, hash) = self.0.get(&dot.actor)?;
        (*counter == dot.counter).then_some(*hash)
    }

    /// Records the last applied event of an index row. Call this whenever a row is loaded or
    /// changed.
    pub fn update(&mut self, actor: Actor, counter: u64, hash: Hash4) {
        let newest = self.0.entry(actor).or_insert((counter, hash));
        if newest.0 <= counter {
            *newest = (counter, hash);
        }
    }

    /// Forgets the events that `versions` does not include, after their rows were discarded.
    pub fn truncate(&mut self, versions: &Versions) {
        self.0
            .retain(|actor, (counter, _)| *counter <= versions.get(actor));
    }
}
