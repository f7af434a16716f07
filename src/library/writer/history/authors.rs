//! Infers the replica behind each actor, for the changes that do not name their author.
//!
//! An actor belongs to one replica, but a stored restore can have the entries of several authors
//! under one actor. Such an entry is no newer than what its author has written before, and is
//! ignored.

use std::collections::BTreeMap;

use consilience_crdt::model::{Actor, Entries, Entry, ReplicaId};

#[derive(Default)]
pub struct Authors {
    /// `None` if the entries of the actor name several replicas.
    by_actor: BTreeMap<Actor, Option<ReplicaId>>,
    /// The time of each replica's latest entry.
    latest: BTreeMap<ReplicaId, u64>,
}

impl Authors {
    pub fn note(&mut self, actor: Actor, entry: &Entry) {
        let Some((at, replica)) = entry.signature() else {
            return;
        };
        if actor.restores(replica) {
            self.by_actor.insert(actor, Some(replica));
        } else if self.latest.get(&replica) < Some(&at) {
            self.latest.insert(replica, at);
            let known = self.by_actor.entry(actor).or_insert(Some(replica));
            known.take_if(|known| *known != replica);
        }
    }

    pub fn note_all(&mut self, entries: &Entries) {
        for (dot, entry) in entries.iter() {
            self.note(dot.actor, entry);
        }
    }

    pub fn of(&self, actor: Actor) -> Option<ReplicaId> {
        *self.by_actor.get(&actor)?
    }
}
