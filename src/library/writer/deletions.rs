//! Retracts deleted episodes, so that reads need no filter.
//!
//! **After every commit, no pattern cites or quotes a deleted episode.** The two can meet through a
//! local write, a peer's event, a merge or a restore. Before each commit, the writer therefore
//! looks up the new citations among the deletions, and the new deletions among the citations. It
//! retracts what it finds with ordinary events, which the log stores in the same write.
//!
//! A space that has changed without this check is searched as a whole before readers enter: see
//! `storage/disk/unchecked.rs`. If its retractions cannot be written, it cannot be read.
//!
//! A pattern that has lost its last episode is not removed here, but by `deletion/retractor.rs`. A
//! node that catches up passes through earlier states, in which a pattern has only the episodes
//! that were deleted later.

mod directory;
pub(super) mod state;
mod suspects;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use consilience_crdt::model::{EpisodeId, Event, PatternId, SpaceName};
use consilience_crdt::replica::{self, Rule};

use self::state::{NewDeletions, Recorded};
use self::suspects::{Deleted, Suspects, find_retractions};
use super::changes::Cursor;
use super::handle::Writer;
use super::shared::Commit;
use super::system::random;
use super::thread::WriterThread;
use super::thread::job::OWN_COMMIT;
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result, closed};
use crate::storage::{ChangedPattern, SpaceReplica};
use crate::tombstone::{Erased, Retraction, space_of, tombstones_of};

/// The changed patterns of the spaces that share one tombstone space.
type Changes = BTreeMap<SpaceName, Vec<ChangedPattern>>;

impl Writer {
    /// Records `episodes` as deleted and retracts them, in one commit.
    pub fn delete_episodes(&self, space: SpaceName, episodes: BTreeSet<EpisodeId>) -> Result<()> {
        self.wait(OWN_COMMIT, move |writer| {
            let tombstones = space_of(&space);
            writer.check_not_fenced(&space)?;
            writer.create_space(&tombstones)?;

            writer.load_deletions(&tombstones)?;
            let replica = &writer.replicas[&tombstones];
            let none = Recorded::new(&tombstones);
            let recorded = writer.deletions.recorded(&tombstones).unwrap_or(&none);
            let updates = recorded.updates(&episodes, replica, random()?)?;
            let write = |replica: &mut SpaceReplica, update| replica.write(update, 0);
            writer.write_each(&tombstones, updates.iter(), write)?;
            Ok(())
        })
    }

    /// Fails if a space has deleted episodes whose retraction could not be written.
    pub fn check_retracted(&self, space: &SpaceName) -> Result<()> {
        if !matches!(lock(&self.shared.spaces).get(space), Some(view) if view.is_unchecked) {
            return Ok(());
        }
        let message = format!(
            "space \"{space}\" has deleted episodes that must be retracted before it is read, but \
             the store cannot be written: free some disk space, or open a writable copy"
        );
        Err(Error::new(ErrorKind::Busy, message))
    }

    /// Repeats the retractions whose failure [`Writer::check_retracted`] reports.
    pub fn retry_retractions(&self, space: &SpaceName) -> Result<()> {
        if self.check_retracted(space).is_err() {
            self.wait(OWN_COMMIT, |writer| {
                writer.recover();
                Ok(())
            })?;
        }
        self.check_retracted(space)
    }

    /// Spares the writer thread from decoding the sentinels that a reader has just decoded.
    pub fn share_erased(&self, tombstones: &SpaceName, at: Cursor, erased: &Arc<Erased>) {
        let shared = (at.position(), Arc::downgrade(erased));
        lock(&self.shared.erased).insert(tombstones.clone(), shared);
    }
}

impl WriterThread {
    /// Stages the retractions that the staged changes call for. After an error, no commit succeeds
    /// until the thread has recovered.
    pub(super) fn retract_deleted(&mut self) -> Result<()> {
        let result = self.retract_from_changes();
        if let Err(error) = &result {
            lock(&self.disk).fail_commit(&io::Error::other(error.clone()));
        }
        result
    }

    fn retract_from_changes(&mut self) -> Result<()> {
        let announced = self.pending_commits.len();
        let is_local = |commit: &Commit| !commit.events.is_empty();
        if !Rule::RetractForPeers.holds() && !self.pending_commits.iter().any(is_local) {
            lock(&self.disk).take_changes();
        }

        // A retraction is a change too, and can add a sentinel.
        loop {
            let mut by_tombstones = BTreeMap::<SpaceName, Changes>::new();
            for (space, changed) in lock(&self.disk).take_changes() {
                let changes = by_tombstones.entry(tombstones_of(&space)).or_default();
                changes.insert(space, changed);
            }
            if by_tombstones.is_empty() {
                break;
            }
            for (tombstones, changes) in by_tombstones {
                self.retract_from(&tombstones, changes)?;
            }
        }

        // A peer that gets a marker before its retractions would write them again.
        if self.pending_commits.len() > announced {
            let commits = &mut self.pending_commits;
            commits.sort_by_key(|commit| commit.space.is_of_removed());
        }
        Ok(())
    }

    fn retract_from(&mut self, tombstones: &SpaceName, mut changes: Changes) -> Result<()> {
        self.load_deletions(tombstones)?;
        let mut new = NewDeletions::default();
        if let Some((replica, changed)) = self.replicas.get(tombstones).zip(changes.get(tombstones))
        {
            new = self.deletions.update(tombstones, replica, changed)?;
        }
        if !new.is_empty() {
            for space in self.deletions.spaces_of(tombstones) {
                changes.entry(space.clone()).or_default();
            }
        }

        for (space, changed) in changes {
            let found = self.find_deleted(&space, tombstones, changed, &new)?;
            self.retract(&space, tombstones, found)?;
        }
        Ok(())
    }

    /// Searches the unchecked spaces, and commits their retractions. After an error, undo the
    /// staged changes. Only the spaces that need a retraction then remain unchecked.
    pub(super) fn retract_from_unchecked(&mut self) -> Result<()> {
        let mut unchecked: BTreeSet<_> = lock(&self.disk)
            .unchecked_spaces()
            .map(|(_, name)| name.clone())
            .collect();
        if unchecked.is_empty() {
            return Ok(());
        }

        // The deletions in unchecked tombstones may be new.
        for tombstones in unchecked.clone() {
            for space in self.deletions.spaces_of(&tombstones) {
                if let Some(replica) = self.replicas.get(space) {
                    lock(&self.disk).mark_unchecked(replica.storage().number());
                    unchecked.insert(space.clone());
                }
            }
        }

        let mut affected = Vec::new();
        for space in unchecked {
            let tombstones = tombstones_of(&space);
            if let Some(replica) = self.replicas.get(&tombstones) {
                // The views are older than the replay.
                self.deletions.load(&tombstones, replica, || None)?;
            }
            let new = NewDeletions::default();
            let found = self.find_deleted(&space, &tombstones, Vec::new(), &new)?;
            if found.is_empty() {
                self.retract(&space, &tombstones, found)?;
            } else {
                affected.push((space, tombstones, found));
            }
        }
        lock(&self.disk).commit()?;

        for (space, tombstones, found) in affected {
            self.retract(&space, &tombstones, found)?;
            self.retract_deleted()?;
        }
        // Most spaces are not written to soon.
        self.deletions.unload();
        Ok(lock(&self.disk).commit()?)
    }

    /// Reads the committed deletions of a tombstone space, unless they are in memory.
    fn load_deletions(&mut self, tombstones: &SpaceName) -> Result<()> {
        let Some(replica) = self.replicas.get(tombstones) else {
            return Ok(());
        };
        let decoded = || {
            let (at, erased) = lock(&self.shared.erased).get(tombstones)?.clone();
            let view = lock(&self.shared.spaces).get(tombstones)?.clone();
            let is_current = at >= view.unchanged_since && !view.is_merging;
            erased.upgrade().filter(|_| is_current)
        };
        self.deletions.load(tombstones, replica, decoded)
    }

    /// Returns what has to be retracted from a space because of the `changed` patterns and the
    /// `new` deletions. Searches all patterns of an unchecked space.
    fn find_deleted(
        &mut self,
        space: &SpaceName,
        tombstones: &SpaceName,
        changed: Vec<ChangedPattern>,
        new: &NewDeletions,
    ) -> Result<Vec<(PatternId, Retraction)>> {
        let (recorded, directories) = self.deletions.parts(tombstones);
        let (Some(recorded), Some(replica)) = (recorded, self.replicas.get(space)) else {
            return Ok(Vec::new());
        };
        let mut suspects = Suspects::new(changed);
        let mut found = Vec::new();
        let is_unchecked = lock(&self.disk).is_unchecked(replica.storage().number());
        if is_unchecked && Rule::SearchUnchecked.holds() {
            suspects.add_all(replica)?;
        } else {
            if !new.digests.is_empty() {
                suspects.add_cited(replica.storage().cited_by_digest(&new.digests)?);
                suspects.add_cited(directories.find(space, replica, &new.digests)?);
            }
            if let Some(erased) = &new.by_sentinel {
                let mut all = suspects.clone();
                all.add_all(replica)?;
                let deleted = Deleted {
                    table: None,
                    erased,
                };
                found = find_retractions(space, replica, all, &deleted, |_, _| {})?;
            }
        }

        let deleted = recorded.deleted(&self.replicas[tombstones]);
        let note = |key, mentions: &_| directories.note(space, key, mentions);
        let mut more = find_retractions(space, replica, suspects, &deleted, note)?;
        found.append(&mut more);
        Ok(found)
    }

    /// Stages retractions, after which the space counts as checked.
    fn retract(
        &mut self,
        space: &SpaceName,
        tombstones: &SpaceName,
        found: Vec<(PatternId, Retraction)>,
    ) -> Result<()> {
        let Some(replica) = self.replicas.get(space) else {
            return Ok(());
        };
        lock(&self.disk).mark_checked(replica.storage().number());
        if found.is_empty() {
            return Ok(());
        }

        let mut changed = BTreeSet::new();
        self.stage_events(space, |replica| {
            let mut events = Vec::new();
            for (id, found) in found {
                let entries = replica.entries_with(&id, &found.sought())?;
                for plan in found.plans(&id, &entries) {
                    events.extend(replica.write_plan(&id, plan, false)?);
                    changed.insert(id.clone());
                }
            }
            Ok(events)
        })?;

        if let Some(recorded) = self.deletions.recorded(tombstones)
            && space_of(space) == *tombstones
        {
            let erased = &recorded.erased;
            for update in erased.record_episode_deletions(changed.iter(), random()?)? {
                match self.stage_events(tombstones, |replica| replica.write(&update, 0)) {
                    Err(error) if error.is_about_one_pattern() => {
                        tracing::warn!(%error, "a pattern may outlast its deleted episodes");
                    }
                    result => result?,
                }
            }
        }
        Ok(())
    }

    /// Unlike [`WriterThread::write_each`], this ignores fences and never rolls back, so it also
    /// works while the replicas are being opened.
    fn stage_events(
        &mut self,
        space: &SpaceName,
        write: impl FnOnce(&mut SpaceReplica) -> Result<Vec<Event>, replica::Error>,
    ) -> Result<()> {
        let replica = self.replicas.get_mut(space).ok_or_else(closed)?;
        self.touched_spaces.insert(space.clone());
        let events = write(replica)?;
        if events.is_empty() {
            return Ok(());
        }
        if replica.is_merging() {
            self.written_during_merge.insert(space.clone());
        }
        let space = space.clone();
        self.pending_commits.push(Commit { space, events });
        Ok(())
    }
}
