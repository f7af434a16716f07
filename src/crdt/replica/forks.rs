//! Detects and resolves forks, where two processes have used the same actor.
//!
//! A process that is resumed or cloned from a memory snapshot keeps its actor, so different events
//! can share a dot. Replicas detect this by comparing event hashes. From then on, every event of
//! the actor gets a unique dot: see [`unique_dot`]. All replicas
//! derive the same dots, so the events merge as if different actors had written them.
//!
//! The forked actors form a grow-only set, which two replicas reconcile at the start of a pull
//! before exchanging anything else. The log is not rewritten: replay renames the events at the same
//! position, and peers receive earlier events as part of pattern states.
//!
//! Renamed events are never sent from the log, because a node that is unaware of the fork could
//! apply one twice and resurrect removed data.
//!
//! A store keeps a 4-byte hash of every event ever written, and dumps carry these hashes. A node
//! that was rolled back reuses old dots, so its new write would otherwise be mistaken for an event
//! that is already applied. The version vectors of a custom transport have no hashes: if they are
//! equal but the roots differ, the application has to exchange dumps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crdts::{CmRDT, CvRDT};

use super::error::Result;
use super::pull::message::VersionRow;
use super::pull::server::FORKS_MAX;
use super::state::{Batch, Replica};
use super::storage::{EventHashes, IndexChange, Lost, Position, Record, Storage, Stored};
use crate::model::codec::unique_dot;
use crate::model::{Actor, Dot, Entries, Entry, Versions};

impl<S: Storage + ?Sized> Replica<S> {
    /// Records that `actor` is forked. If this process uses the actor, it switches to a new one.
    /// Reads all patterns if this replica has events of the actor.
    pub(super) fn record_fork(&mut self, actor: Actor) -> Result<()> {
        if self.forks.contains(&actor) {
            return Ok(());
        }
        // The merge may bring events of this actor.
        self.merge_all()?;
        let events = self.hashes(actor, 0, self.versions.get(&actor))?;
        self.record(Record::Fork(events)).map(drop)
    }

    /// Records that each of `actors` is forked.
    pub fn add_forks(&mut self, actors: impl IntoIterator<Item = Actor>) -> Result<()> {
        for actor in actors {
            self.record_fork(actor)?;
        }
        Ok(())
    }

    /// Records any forks revealed by the version vector rows of other replicas, and returns the
    /// local rows sorted by actor. A forked actor is encoded as a row with zero events.
    pub fn compare(&mut self, theirs: &[VersionRow]) -> Result<Vec<VersionRow>> {
        self.merge_all()?;
        let own = self.rows()?;
        let mut forks = BTreeSet::new();
        for row @ VersionRow {
            actor,
            events,
            hash,
        } in theirs
        {
            let index = own.binary_search_by_key(actor, |row| row.actor);
            let local_events = index.map_or(0, |index| own[index].events);
            let is_fork = match index {
                Ok(_) if local_events == 0 => false,
                _ if *events == 0 => true,
                Ok(index) if local_events == *events => own[index].hash.differs(*hash),
                _ if local_events > *events => self.storage.hash(&row.dot())?.differs(*hash),
                _ => {
                    // If this is the local actor, the process was rolled back and has forgotten
                    // events.
                    self.retire_actor(*actor);
                    false
                }
            };
            if is_fork {
                forks.insert(*actor);
            }
        }

        if forks.is_empty() {
            return Ok(own);
        }
        // Forks beyond the limit are recorded by the next call.
        self.add_forks(forks.into_iter().take(FORKS_MAX))?;
        self.rows()
    }

    /// Whether every event in the version vector of another replica has been applied. An event with
    /// the same dot but a different hash does not count. Unlike [`Replica::compare`], this records
    /// no forks.
    pub fn has_events(&self, theirs: &[VersionRow]) -> Result<bool> {
        // A row without events marks a fork. The events of that actor have rows of their own.
        for row in theirs.iter().filter(|row| row.events > 0) {
            let dot = if self.forks.contains(&row.actor) {
                unique_dot(&row.dot(), row.hash)
            } else {
                row.dot()
            };
            if !self.has_applied(&dot) || self.storage.hash(&dot)?.differs(row.hash) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Applies a `Fork` record by giving each of its events a unique dot.
    pub(super) fn rename_events(&mut self, events: &EventHashes, at: Position) -> Result<Batch> {
        self.merge_all()?;
        self.retire_actor(events.actor);
        self.forks.insert(events.actor);
        let mut rows = vec![IndexChange::Fork(events.actor, at)];
        if events.hashes.is_empty() {
            // After a crash, the index may still have the old dots next to the new ones.
            self.versions.dots.remove(&events.actor);
            return Ok(rows);
        }

        let renamed: BTreeMap<Dot, Dot> =
            events.renamed().map(|(old, new, _)| (old, new)).collect();
        for (_, new) in renamed
            .iter()
            .filter(|(old, _)| self.is_foreign(old))
            .collect::<Vec<_>>()
        {
            self.set_foreign(new.actor, 0, &mut rows);
        }

        let mut remaining = Versions::new();
        for key in self.keys() {
            let Some(Stored {
                pattern,
                entries,
                contents,
                ..
            }) = self.stored(&key)?
            else {
                continue;
            };
            let (old, mut kept) = entries.split(events.actor);
            if old.is_empty() {
                continue;
            }

            let rename =
                |(dot, entry): (&Dot, &Entry)| Some((renamed.get(dot)?.clone(), entry.clone()));
            let old: Entries = old.iter().filter_map(rename).collect();
            for (dot, _) in old.iter() {
                remaining.apply(dot.clone().into());
            }
            // After a crash, or because of a dump, some events can have their new dots already.
            kept.merge(&old, |dot| self.has_applied(dot), |_| false);
            let stored = Stored::new(&pattern, kept, contents);
            let lacking = stored.as_ref().and_then(Stored::missing_contents);
            self.set_pattern(key, stored, &mut rows);
            if self.lost.get(&key).is_some_and(Lost::lacks_only_contents) {
                self.set_lost(key, lacking, &mut rows);
            }
        }

        for (key, mut lost) in self.lost.clone() {
            if lost.versions.get(&events.actor) > 0 {
                // The digest covers the old dots.
                let mut versions = (*lost.versions).clone();
                events.rename_in(&mut versions);
                if let Some(intact) = &mut lost.intact {
                    events.rename_in(Arc::make_mut(intact));
                }
                lost = Lost {
                    intact: lost.intact,
                    ..self.lost_with_random_digest(lost.pattern, versions)
                };
            }
            self.set_lost(key, Some(lost), &mut rows);
        }

        events.rename_in(&mut self.versions);
        // Events with surviving entries count as applied even if their hashes are unknown.
        self.versions.merge(remaining);
        rows.extend(
            events
                .with_unique_dots()
                .into_iter()
                .map(IndexChange::Hashes),
        );
        // The log has these events only under their old dots.
        rows.push(IndexChange::Versions(self.versions.clone()));
        rows.push(self.take_fetched());
        Ok(rows)
    }
}
