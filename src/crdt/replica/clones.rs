//! Preserves opinions when a store is cloned or restored from a backup.
//!
//! A clone or restored store keeps the replica id of the original, so a replica can receive
//! opinions under its own id that it did not write. It marks these as **foreign**. A foreign
//! opinion may be the other clone's latest, so only that clone may replace it. Foreign opinions
//! hide older ones but never delete them. The same protection covers opinions that a store wrote
//! before its current incarnation, which begins when it is opened on another disk or after a
//! reboot: see [`Author`].
//!
//! When two clones meet, one takes a new id and moves to it the opinions that only it wrote: see
//! [`Replica::separate`]. Opinions they have in common stay with the clone that keeps the id.
//!
//! A store with a replica name treats its predecessors as clones that it never meets.

use std::collections::BTreeSet;

use crdts::CmRDT;

use super::error::Result;
use super::pull::message::VersionRow;
use super::state::{Batch, Replica};
use super::storage::{EventHashes, IndexChange, Record, Storage};
use crate::model::{
    Actor, Author, Dot, Entries, Entry, Event, Opinion, PatternId, Planned, ReplicaId, Versions,
};

impl<S: Storage + ?Sized> Replica<S> {
    /// Changes the author of later writes. Unlike a separation, this moves no opinion.
    pub fn set_author(&mut self, author: Author) {
        self.author = author;
    }

    /// Whether the event `dot`, which carries an opinion under this replica's id, was written
    /// elsewhere.
    pub(super) fn is_foreign(&self, dot: &Dot) -> bool {
        self.foreign
            .get(&dot.actor)
            .is_some_and(|own| dot.counter > *own)
    }

    /// Marks a remote entry as foreign if it carries an opinion under this replica's id. Must be
    /// called before the entry is stored.
    pub(super) fn mark_if_foreign(&mut self, dot: &Dot, entry: &Entry) -> Result<()> {
        let is_own = |opinion: Opinion| {
            [Some(self.author.id), self.clone_id].contains(&Some(opinion.replica))
        };
        // An existing record of foreign events already decides for all events of the actor.
        let is_decided = self.has_applied(dot) || self.foreign.contains_key(&dot.actor);
        if !entry.opinion.is_some_and(is_own) || is_decided {
            return Ok(());
        }
        // Later events of this actor are foreign too, so this process must not write them.
        self.retire_actor(dot.actor);
        self.record(foreign(dot.actor, self.versions.get(&dot.actor)))
            .map(drop)
    }

    /// Applies a record written by [`Replica::mark_if_foreign`]: events of `actor` after the
    /// counter `own` are foreign.
    pub(super) fn set_foreign(&mut self, actor: Actor, own: u64, rows: &mut Batch) {
        self.foreign.insert(actor, own);
        rows.push(IndexChange::Foreign(actor, own));
    }

    /// Returns, for each actor, the last non-foreign event that carries an opinion under `id`.
    /// Another clone uses that id, so such opinions that arrive from now on are marked as foreign.
    pub fn opinions_written_as(&mut self, id: ReplicaId) -> Result<Versions> {
        self.clone_id = Some(id);
        self.own_opinions(id)
    }

    /// Declares that this store wrote the opinions in `events` before it dropped the space, so that
    /// they do not count as foreign when peers send them back. Call it on the new, empty replica.
    pub fn expect_own(&mut self, events: &Versions) -> Result<()> {
        for (actor, last) in &events.dots {
            self.record(foreign(*actor, *last))?;
        }
        Ok(())
    }

    /// Returns, for each actor, the last non-foreign event that carries an opinion under `id`, and
    /// includes the own events that [`Replica::expect_own`] still awaits. Reads all patterns.
    pub fn own_events(&self, id: ReplicaId) -> Result<Versions> {
        let mut own = self.own_opinions(id)?;
        for (&actor, &counter) in &self.foreign {
            let last = Dot { actor, counter };
            if !self.has_applied(&last) {
                own.apply(last.into());
            }
        }
        Ok(own)
    }

    fn own_opinions(&self, id: ReplicaId) -> Result<Versions> {
        let mut written = Versions::new();
        for key in self.keys() {
            let entries = self.stored(&key)?.map_or_default(|stored| stored.entries);
            for (dot, entry) in entries.iter() {
                if entry.opinion.is_some_and(|opinion| opinion.replica == id)
                    && !self.is_foreign(dot)
                {
                    written.apply(dot.clone().into());
                }
            }
        }
        Ok(written)
    }

    /// The prefix of each actor's `events` that this replica also has, excluding foreign events.
    pub fn in_common(&self, events: &Versions) -> Result<Vec<VersionRow>> {
        let row = |(&actor, &last): (&Actor, &u64)| {
            let own = self.foreign.get(&actor).copied().unwrap_or(u64::MAX);
            self.row(&Dot {
                actor,
                counter: last.min(self.versions.get(&actor)).min(own),
            })
        };
        events.dots.iter().map(row).collect()
    }

    /// Switches to the replica id `id`, and moves to it the opinions written locally under `from`
    /// that are not shared with the other clone. Reads all patterns.
    pub fn separate(
        &mut self,
        from: ReplicaId,
        id: ReplicaId,
        in_common: &[VersionRow],
    ) -> Result<Vec<Event>> {
        let mut common = Versions::new();
        for row in in_common {
            // Clones of a running process can write different events with the same dots.
            if !self.storage.hash(&row.dot())?.differs(row.hash) {
                common.apply(row.dot().into());
            }
        }
        self.move_opinions(from, id, |dot, _| common.get(&dot.actor) < dot.counter)
    }

    /// Like [`Replica::separate`], for when the other clone is unreachable. `since` is the time of
    /// cloning, in milliseconds since the Unix epoch.
    pub fn separate_since(
        &mut self,
        from: ReplicaId,
        id: ReplicaId,
        since: u64,
    ) -> Result<Vec<Event>> {
        self.move_opinions(from, id, |_, opinion| opinion.at >= since)
    }

    fn move_opinions(
        &mut self,
        from: ReplicaId,
        id: ReplicaId,
        is_new: impl Fn(&Dot, &Opinion) -> bool,
    ) -> Result<Vec<Event>> {
        self.merge_all()?;
        // Retire the actor too, because the other clone may keep using it.
        self.author = id.into();
        self.actor = None;

        self.outranked_foreign = 0;
        if id.is_named() && id != from {
            // Whatever this replica has under the name was written by its predecessors.
            for actor in self.own_opinions(id)?.dots.into_keys() {
                self.record(foreign(actor, 0))?;
            }
        }

        self.rewrite_opinions(|replica, entries| {
            let is_moved = |dot: &Dot, old: &Opinion| {
                old.replica == from && !replica.is_foreign(dot) && is_new(dot, old)
            };
            let newest = entries.newest_opinion(is_moved)?;
            let rival = entries.newest_opinion(|_, old| old.replica == id);
            let moved = Opinion {
                replica: id,
                at: newest.at.max(rival.map_or(0, Opinion::next_time)),
                ..*newest
            };
            Some((*newest, Planned::replace_opinions(entries, moved, is_moved)))
        })
    }

    /// Rewrites local opinions that are hidden by foreign ones. A live clone's opinions stop hiding
    /// them once the clones meet and separate, but after a restore from backup there may be no
    /// clone to meet. Reads all patterns if there are any foreign opinions.
    pub fn rewrite_hidden_opinions(&mut self) -> Result<Vec<Event>> {
        if self.foreign.is_empty() {
            return Ok(Vec::new());
        }
        self.merge_all()?;
        self.outranked_foreign = self.foreign_events();
        self.rewrite_opinions(|replica, entries| {
            let Author { id, since, .. } = replica.author;
            let is_own = |dot: &Dot, old: &Opinion| old.replica == id && !replica.is_foreign(dot);
            let own = entries.newest_opinion(is_own)?;
            let newest = entries.newest_opinion(|_, old| old.replica == id)?;
            let manual =
                entries.newest_opinion(|dot, old| is_own(dot, old) && !dot.actor.is_engine());
            if manual.is_none() && entries.shows_manual_opinion_of_name(id) {
                return None;
            }

            let opinion = Opinion {
                at: newest.next_time(),
                ..*own
            };
            let is_replaced = |dot: &Dot, old: &Opinion| is_own(dot, old) && old.at >= since;
            let is_hidden = newest.order() > own.order();
            is_hidden.then(|| {
                (
                    *own,
                    Planned::replace_opinions(entries, opinion, is_replaced),
                )
            })
        })
    }

    /// Whether foreign events have arrived since [`Replica::rewrite_hidden_opinions`] last ran.
    pub fn may_have_hidden_opinions(&self) -> bool {
        !self.is_merging() && self.foreign_events() != self.outranked_foreign
    }

    fn foreign_events(&self) -> u64 {
        let counts = self.foreign.keys().map(|actor| self.versions.get(actor));
        counts.fold(0, u64::wrapping_add)
    }

    /// Removes the opinions of `replicas` from a pattern. If no other would remain, the newest one
    /// stays.
    pub fn remove_opinions(
        &mut self,
        pattern: &PatternId,
        replicas: &BTreeSet<ReplicaId>,
    ) -> Result<Vec<Event>> {
        match Planned::remove_opinions(&self.entries(pattern)?, replicas) {
            Some(planned) => self.write_plan(pattern, planned, false),
            None => Ok(Vec::new()),
        }
    }

    /// Calls `plan` for every pattern, which returns an opinion and the change that rewrites it.
    fn rewrite_opinions(
        &mut self,
        plan: impl Fn(&Self, &Entries) -> Option<(Opinion, Planned)>,
    ) -> Result<Vec<Event>> {
        let mut events = Vec::new();
        for key in self.keys() {
            if let Some(stored) = self.stored(&key)?
                && let Some((original, planned)) = plan(self, &stored.entries)
            {
                // As a manual opinion, that of an engine would block the engine's later ones.
                let mut entries = stored.entries.iter();
                let is_engine = entries
                    .all(|(dot, entry)| entry.opinion != Some(original) || dot.actor.is_engine());
                events.extend(self.write_plan(&stored.pattern, planned, is_engine)?);
            }
        }
        Ok(events)
    }
}

/// Builds the record that makes the events of `actor` after `own` foreign. Logs store that as an
/// empty hash list.
pub(super) fn foreign(actor: Actor, own: u64) -> Record {
    Record::OldHashes(vec![EventHashes {
        actor,
        after: own,
        hashes: Vec::new(),
    }])
}
