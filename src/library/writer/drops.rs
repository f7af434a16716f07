//! Dropping the local replica of a space, and adding the space again.
//!
//! A drop has two steps. [`Writer::begin_drop`] sets a write fence and returns the events that the
//! replica has. Once a peer has confirmed that it stores them (see `replica_check.rs`),
//! [`Writer::finish_drop`] deletes the replica. The fence exists only in memory, so a crash between
//! the two steps cancels the drop. A drop writes no events, and so changes nothing on other nodes.
//!
//! The **companions** of a space are its tombstone space and the local state of its feeds. They are
//! fenced, dropped and added together with the space.
//!
//! A space that is added again is empty, and has a new number and a new actor. Cursors from before
//! the drop yield a reset. Pulls, loads and dumps that were in progress fail, because a catch-up
//! would otherwise adopt a version vector without its patterns.

mod awaited;

use std::collections::BTreeSet;

use consilience_crdt::model::SpaceName;

use super::handle::Writer;
use super::restrictions::SpaceVersions;
use super::thread::job::{GROUP_COMMIT, OWN_COMMIT, self_committing};
use super::thread::{WriterThread, is_blank};
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::storage::DroppedSpace;
use crate::tombstone::space_of;

/// The error of [`Writer::finish_drop`] for a space that has received remote events while fenced.
pub fn changed_during_drop(space: &SpaceName) -> Error {
    let message = format!("space \"{space}\" has received changes during its drop");
    Error::new(ErrorKind::Busy, message).with_reason(ErrorReason::SpaceDropping)
}

impl Writer {
    /// The application spaces that were dropped and have not been added again.
    #[cfg(feature = "internals")]
    pub fn dropped_spaces(&self) -> Vec<SpaceName> {
        let restrictions = lock(&self.shared.restrictions);
        restrictions.dropped.names.iter().cloned().collect()
    }

    /// Whether the application space `name` was dropped, and has not been added again.
    pub fn is_dropped(&self, name: &SpaceName) -> bool {
        lock(&self.shared.restrictions).dropped.names.contains(name)
    }

    /// Fences a space against local writes, and passes all events that it has to `done`. Reads and
    /// [`Writer::submit`] keep working. Does not block.
    ///
    /// Calling this on a fenced space returns its current events. Fails, without setting a fence,
    /// if the space is missing or is not replicated.
    pub fn begin_drop(
        &self,
        space: SpaceName,
        done: impl FnOnce(Result<SpaceVersions>) + Send + 'static,
    ) {
        self.send(self_committing(
            move |writer| writer.begin_drop(&space),
            done,
        ));
    }

    /// Lifts the fence of a space, if it has one. Does not block.
    pub fn cancel_drop(&self, space: SpaceName) {
        let cancel = move |writer: &mut WriterThread| Ok(writer.lift_fence(&space));
        self.send(GROUP_COMMIT.job(cancel, drop));
    }

    /// Atomically and durably deletes a fenced space and its companions. Does not block. The cost
    /// is linear in the number of their patterns.
    ///
    /// Fails if the space is not fenced, or if the disk cannot be written. The space is then
    /// unchanged, and accepts writes again. The same happens, with [`ErrorReason::SpaceDropping`],
    /// if remote events have arrived since [`Writer::begin_drop`], because no peer has confirmed
    /// them.
    pub fn finish_drop(&self, space: SpaceName, done: impl FnOnce(Result<()>) + Send + 'static) {
        let finish = move |writer: &mut WriterThread| {
            let result = writer.finish_drop(&space);
            writer.lift_fence(&space);
            result
        };
        self.send(self_committing(finish, done));
    }

    /// Deletes a space and its companions at once, whether or not another node has them. If the
    /// space is added again, it waits for nothing. Fails while another drop is in progress.
    pub fn force_drop(&self, space: SpaceName) -> Result<()> {
        self.wait(OWN_COMMIT, move |writer| {
            writer.check_not_fenced(&space)?;
            if !lock(&writer.shared.restrictions)
                .dropped
                .names
                .contains(&space)
            {
                writer.begin_drop(&space)?;
                let result = writer.delete_replica(&space);
                writer.lift_fence(&space);
                result?;
            }
            writer.stop_awaiting(&space)
        })
    }

    /// Like [`Writer::add_space`], but waits for the result.
    pub fn add_space_and_wait(&self, space: SpaceName) -> Result<()> {
        self.wait(OWN_COMMIT, move |writer| writer.add_space(&space))
    }

    /// Creates a space if it is missing, even if it was dropped. Does not block.
    pub fn add_space(&self, space: SpaceName, done: impl FnOnce(Result<()>) + Send + 'static) {
        self.send(self_committing(
            move |writer| writer.add_space(&space),
            done,
        ));
    }

    /// Calls `discard` on the writer thread for each space and companion that is dropped, so that
    /// caches can free its data. It may also be called for a drop that then fails.
    pub fn on_drop(&self, discard: impl Fn(&SpaceName) + Send + 'static) {
        lock(&self.shared.drop_listeners).push(Box::new(discard));
    }

    /// Fails with [`ErrorReason::SpaceDropped`] if `name` is a dropped space, or a companion of
    /// one.
    pub fn check_not_dropped(&self, name: &SpaceName) -> Result<()> {
        lock(&self.shared.restrictions).check_not_dropped(name)
    }

    /// Returns a number that changes when the space is dropped and added again. Fails if the space
    /// is missing, dropped or fenced.
    pub fn generation(&self, name: &SpaceName) -> Result<u32> {
        lock(&self.shared.restrictions).check_not_fenced(name)?;
        Ok(self.existing(name)?.number.into())
    }
}

impl WriterThread {
    /// Fails if a drop in progress forbids local writes to the space.
    pub fn check_not_fenced(&self, name: &SpaceName) -> Result<()> {
        lock(&self.shared.restrictions).check_not_fenced(name)
    }

    /// Whether the space exists and is not fenced.
    pub fn accepts_writes(&self, name: &SpaceName) -> bool {
        self.replicas.contains_key(name) && self.check_not_fenced(name).is_ok()
    }

    /// Publishes the names of all dropped spaces, and withdraws their views from readers.
    pub fn publish_all_drops(&self) {
        let mut names: BTreeSet<_> = lock(&self.disk).dropped_spaces().keys().cloned().collect();
        names.extend(lock(&self.shared.spaces).keys().cloned());
        names.extend(lock(&self.shared.restrictions).dropped.names.clone());
        self.publish_drops(&Vec::from_iter(names));
    }

    /// Like [`WriterThread::publish_all_drops`], for only these spaces and companions.
    fn publish_drops(&self, names: &[SpaceName]) {
        let disk = lock(&self.disk);
        let mut views = lock(&self.shared.spaces);
        let dropped = &mut lock(&self.shared.restrictions).dropped;

        let mut changed = BTreeSet::new();
        for name in names {
            let has_changed = if disk.has_space(name) {
                dropped.names.contains(name) && dropped.remove(name)
            } else {
                disk.dropped_spaces().contains_key(name) && dropped.insert(name)
            };
            changed.extend(has_changed.then_some(name));
        }
        // A companion counts as dropped only once its owner does.
        for name in names {
            let is_dropped = !disk.has_space(name) && dropped.owner_of(name).is_some();
            if is_dropped && views.remove(name).is_some() {
                changed.insert(name);
            }
        }

        for name in changed {
            self.shared.note_change(name, views.get(name));
            self.shared.watchers.wake(name);
        }
    }

    fn lift_fence(&self, space: &SpaceName) -> bool {
        let mut restrictions = lock(&self.shared.restrictions);
        restrictions.fenced_versions.remove(space);
        restrictions.fenced.remove(space)
    }

    fn begin_drop(&mut self, space: &SpaceName) -> Result<SpaceVersions> {
        if space.is_local() {
            let message = format!("cannot drop space \"{space}\", because it is not replicated");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        self.replica(space)?;

        let versions = self.space_versions(space)?;
        let mut restrictions = lock(&self.shared.restrictions);
        restrictions.fenced.insert(space);
        restrictions
            .fenced_versions
            .insert(space.clone(), versions.clone());
        lock(&self.shared.journal).record(space);
        Ok(versions)
    }

    fn space_versions(&mut self, space: &SpaceName) -> Result<SpaceVersions> {
        self.commit_or_recover(|writer| {
            // `compare` first finishes a pending merge, whose events are not in the version vector.
            let patterns = writer.replica(space)?.compare(&[])?;
            let tombstone_space = space_of(space);
            let tombstones = if writer.replicas.contains_key(&tombstone_space) {
                writer.replica(&tombstone_space)?.compare(&[])?
            } else {
                Vec::new()
            };
            if patterns.is_empty() && writer.replicas.get(&tombstone_space).is_none_or(is_blank) {
                return Ok(SpaceVersions::default());
            }
            Ok(SpaceVersions {
                patterns,
                tombstones,
            })
        })
    }

    fn finish_drop(&mut self, space: &SpaceName) -> Result<()> {
        self.replica(space)?;
        let fenced = lock(&self.shared.restrictions)
            .fenced_versions
            .get(space)
            .cloned();
        let Some(fenced) = fenced else {
            let message = format!("the drop of space \"{space}\" was cancelled or has not begun");
            return Err(Error::new(ErrorKind::Invalid, message));
        };
        if self.space_versions(space)? != fenced {
            return Err(changed_during_drop(space));
        }

        self.commit_or_recover(|writer| writer.await_tombstones(space, &fenced.tombstones))?;
        self.delete_replica(space)
    }

    fn delete_replica(&mut self, space: &SpaceName) -> Result<()> {
        let companions = self.companions(space);
        let names = [companions.as_slice(), std::slice::from_ref(space)].concat();
        // Delete derived files first. After a crash, nothing would know that they are left over.
        self.index_source.delete_checkpoint();
        self.discard_caches(&names);

        let numbers = self.commit_or_recover(|writer| {
            let id = writer.author.id;
            let dropped = DroppedSpace {
                companions,
                own_events: writer.replica(space)?.own_events(id)?,
            };
            for name in &names {
                writer.replicas.remove(name);
                writer.deletions.forget(name);
            }
            Ok(lock(&writer.disk).drop_space(space, dropped)?)
        })?;

        // Withdraw the views before deleting the rows. A reader that still finds the view after its
        // read has then seen no deletion.
        self.publish_drops(&names);
        self.discard_caches(&names);
        debug_assert_eq!(
            lock(&self.disk).log().unsynced(),
            0,
            "a drop is durable before its rows go"
        );
        lock(&self.disk).delete_rows(&numbers);
        self.reclaim_dropped();
        Ok(())
    }

    fn add_space(&mut self, space: &SpaceName) -> Result<()> {
        self.check_open()?;
        if space.is_hidden() {
            let message = format!("space name \"{space}\" is reserved");
            return Err(Error::new(ErrorKind::Invalid, message));
        }

        let Some(dropped) = lock(&self.disk).dropped_spaces().get(space).cloned() else {
            lock(&self.shared.restrictions).check_not_dropped(space)?;
            return self.commit_or_recover(|writer| writer.create_space(space));
        };

        self.commit_or_recover(|writer| {
            // Recreate the companions too, because open feeds expect them to exist.
            for name in dropped.companions.iter().chain([space]) {
                writer.create_replica(name)?;
            }
            Ok(writer.replica(space)?.expect_own(&dropped.own_events)?)
        })?;
        self.publish_drops(std::slice::from_ref(space));
        Ok(())
    }

    /// The existing companions of a space.
    fn companions(&self, space: &SpaceName) -> Vec<SpaceName> {
        let tombstones = Some(space_of(space)).filter(|name| self.replicas.contains_key(name));
        let feeds = space.feeds_in(&self.replicas).cloned();
        tombstones.into_iter().chain(feeds).collect()
    }

    fn discard_caches(&self, names: &[SpaceName]) {
        for discard in lock(&self.shared.drop_listeners).iter() {
            for name in names {
                discard(name);
            }
        }
    }

    /// Runs `change` and commits it. After an error, rolls back to the last commit.
    fn commit_or_recover<T>(&mut self, change: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let result = change(self).and_then(|value| self.commit().map(|()| value));
        if result.is_err() {
            self.recover();
        }
        result
    }
}
