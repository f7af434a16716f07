//! Writes what a backup has and a replica is missing. That takes new events, because a CRDT merge
//! would honor the removals.
//!
//! Each entry becomes an event of its own, and keeps its author and its time. The history
//! attributes an entry without an author to the replica behind its actor, so each author gets a new
//! actor.
//!
//! Restored episodes and descriptions are manual writes, which no tombstone hides. An engine's
//! opinion remains the engine's, so that its next report can replace it.

use std::collections::BTreeMap;
use std::mem;

use crate::model::codec::content_digest;
use crate::model::{Actor, Dot, Entries, Entry, Event, Planned, ReplicaId};
use crate::replica::error::Result;
use crate::replica::state::Replica;
use crate::replica::storage::{State, Storage};

/// The actors of one batch of a restore.
#[derive(Debug, Default)]
pub struct RestoreActors {
    /// The replica behind each actor of the backup. `None` if its entries name several.
    authors: BTreeMap<Actor, Option<ReplicaId>>,
    /// The new actor for each author, and for the entries whose author is unknown.
    new: BTreeMap<Option<ReplicaId>, Option<Actor>>,
}

impl RestoreActors {
    /// Finds the authors in a batch.
    pub fn of(states: &[State]) -> Self {
        let mut actors = Self::default();
        for (dot, entry) in states.iter().flat_map(|state| state.entries.iter()) {
            if let Some((_, author)) = entry.signature() {
                let known = actors.authors.entry(dot.actor).or_insert(Some(author));
                known.take_if(|known| *known != author);
            }
        }
        actors
    }

    fn author(&self, dot: &Dot, backup: &Entries) -> Option<ReplicaId> {
        match backup.get(dot)?.signature() {
            Some((_, author)) => Some(author),
            None => *self.authors.get(&dot.actor)?,
        }
    }
}

impl<S: Storage + ?Sized> Replica<S> {
    /// Restores the parts of a backed-up pattern that this replica is missing. Like a merge, this
    /// can take the pattern past the limit on episodes.
    pub fn bring_back(&mut self, state: &State, actors: &mut RestoreActors) -> Result<Vec<Event>> {
        let entries = self.entries(&state.pattern)?;
        let mut events = Vec::new();
        for (dot, part) in entries.entries_to_restore(&state.entries).iter() {
            let author = actors.author(dot, &state.entries);
            let restore = |replica: &mut Self| replica.restore_entry(state, dot, part);
            events.extend(self.write_for(author, actors, restore)?);
        }
        Ok(events)
    }

    /// Calls `write` with the new actor of `author` in place of this process's own.
    fn write_for(
        &mut self,
        author: Option<ReplicaId>,
        actors: &mut RestoreActors,
        write: impl FnOnce(&mut Self) -> Result<Vec<Event>>,
    ) -> Result<Vec<Event>> {
        let new_actor = || Some(Actor::restoring(author?, (self.random)()));
        let actor = actors.new.entry(author).or_insert_with(new_actor);

        mem::swap(&mut self.actor, actor);
        let written = write(self);
        mem::swap(&mut self.actor, actor);
        written
    }

    /// Writes `part` of the entry that has this dot in `state`.
    fn restore_entry(&mut self, state: &State, dot: &Dot, part: &Entry) -> Result<Vec<Event>> {
        let id = &state.pattern;
        let contents = state.contents.iter().filter(|content| {
            part.contents()
                .any(|digest| digest == content_digest(id, content))
        });
        let planned = Planned {
            writes: part.clone(),
            contents: contents.cloned().collect(),
            ..Planned::default()
        };
        let mut events = self.write_plan(id, planned, false)?;

        // The first event has the opinion too, which names the author of its episodes.
        if let Some(opinion) = part.opinion
            && dot.actor.is_engine()
        {
            let written = Entries::from_iter([(events[0].dot.clone(), part.clone())]);
            let moved = Planned::replace_opinions(&written, opinion, |_, _| true);
            events.extend(self.write_plan(id, moved, true)?);
        }
        Ok(events)
    }
}
