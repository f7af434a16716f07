//! Writes what a backup has and a replica is missing. That takes new events, because a CRDT merge
//! would honor the removals.
//!
//! Each entry becomes an event of its own, and keeps its author and its time. The history
//! attributes an entry without an author to the replica behind its actor, so the entries of
//! different authors never share an actor.
//!
//! Restored episodes and descriptions are manual writes, which no tombstone hides. An engine's
//! opinion remains the engine's, so that its next report can replace it.

use std::collections::BTreeMap;
use std::mem;

use crate::model::codec::content_digest;
use crate::model::{Actor, Dot, EPISODES_MAX, Entries, Entry, Event, Invalid, Planned, ReplicaId};
use crate::replica::error::Result;
use crate::replica::state::Replica;
use crate::replica::storage::{State, Storage};

/// The actor under which one batch of a restore writes for each other or unknown author.
pub type RestoreActors = BTreeMap<Option<ReplicaId>, Option<Actor>>;

impl<S: Storage + ?Sized> Replica<S> {
    /// Restores the parts of a backed-up pattern that this replica is missing.
    pub fn bring_back(&mut self, state: &State, actors: &mut RestoreActors) -> Result<Vec<Event>> {
        let entries = self.entries(&state.pattern)?;
        let count = entries.episodes().union(&state.entries.episodes()).count();
        if count > EPISODES_MAX {
            return Err(Invalid::Episodes(count).into());
        }

        let mut events = Vec::new();
        for (dot, part) in entries.entries_to_restore(&state.entries).iter() {
            let signature = state.entries.get(dot).and_then(Entry::signature);
            let author = signature.map(|(_, author)| author);
            if author == Some(self.author.id) {
                events.extend(self.restore_entry(state, dot, part)?);
            } else {
                let actor = actors.entry(author).or_default();
                mem::swap(&mut self.actor, actor);
                let written = self.restore_entry(state, dot, part);
                mem::swap(&mut self.actor, actor);
                events.extend(written?);
            }
        }
        Ok(events)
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
