//! The state of the writer thread: commit, publishing and error recovery. `handle.rs` is its
//! interface to other threads.
//!
//! The thread begins on the fast open path (`start.rs`), and then runs jobs in `main_loop.rs`.
//! Readers, listeners and callers learn of a change only after its commit. After a failed commit,
//! the replicas are reopened from the durable state.

mod auto_repair;
pub(super) mod index_source;
pub(super) mod job;
pub(super) mod latencies;
mod main_loop;
mod repairs;
mod rollback;
mod scrub;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, TryLockError};
use std::time::Instant;

use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::model::{Author, Dot, SpaceName};
use consilience_crdt::replica::Replica;
use itertools::Itertools;

use self::index_source::{IndexSource, fall_back_to_memory};
use super::compaction::state::Compaction;
use super::deletions::state::Deletions;
use super::restrictions::{awaited_space, unknown_spaces};
use super::shared::{AppliedEvents, Commit, Shared, View};
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result, closed};
use crate::platform::{boot_id, environment};
use crate::storage::{Checkpoint, Disk, Files, Index, SledIndex, SpaceReplica, SpaceStorage};
use crate::tombstone;

/// Prefix of the error message for a write that had no effect.
pub const NOTHING_WRITTEN: &str = "nothing was written";

/// A commit that adds this many patterns leaves the Merkle root to be computed on demand. More such
/// commits usually follow, and each would hash the upper levels of the tree again.
const DEFERRED_ROOT_PATTERNS: usize = 64;

/// Delivers a job's result to its caller, given the outcome of the commit.
pub type Completion = Box<dyn FnOnce(Result<()>) + Send>;

/// The state owned by the writer thread.
pub struct WriterThread {
    pub files: Arc<dyn Files>,
    pub index_source: IndexSource,
    pub index: Arc<dyn Index>,
    /// The base of `index`, unless the store is in memory, read-only or on the fast open path.
    pub sled: Option<Arc<SledIndex>>,
    /// The index checkpoint, while on the fast open path.
    pub checkpoint: Option<Checkpoint>,
    pub author: Author,
    pub disk: Arc<Mutex<Disk>>,
    pub replicas: BTreeMap<SpaceName, SpaceReplica>,
    /// Spaces accessed by the current group, whose views are republished after the commit. A
    /// commit looks at no other space, so add a space before changing its replica.
    pub touched_spaces: BTreeSet<SpaceName>,
    /// The spaces that had a merge in progress at their last commit.
    pub merging_spaces: BTreeSet<SpaceName>,
    /// The spaces that the current group has written to locally during a merge.
    pub written_during_merge: BTreeSet<SpaceName>,
    /// Notifications to send to listeners after the commit.
    pub pending_commits: Vec<Commit>,
    pub shared: Arc<Shared>,
    pub compaction: Compaction,
    pub deletions: Deletions,
    /// How often the index has been rebuilt from the log since the store was opened.
    pub rebuilds: usize,
    /// The error from the last recovery, if it failed.
    pub failure: Option<Error>,
}

impl WriterThread {
    /// Shuts down cleanly: marks the end of the log, and writes the shutdown file and the
    /// checkpoint.
    pub fn shut_down(&self) {
        if let Err(error) = lock(&self.disk).mark_end() {
            tracing::warn!(%error, "cannot write the log's end marker");
        }

        // If no replica was opened, the previous process's shutdown file is still valid.
        if (!self.replicas.is_empty() || self.files.read_shutdown_file().is_none())
            && let Err(error) = self
                .files
                .write_shutdown_file(&self.encode_shutdown_content())
        {
            tracing::debug!(%error, "cannot write the clean-shutdown marker; the next process will use new actors");
        }

        // The checkpoint is written while the index writes back its buffer.
        self.index.start_drain();
        self.save_checkpoint();
        if let Err(error) = self.index.drain() {
            tracing::debug!(%error, "cannot update the index; the next process will replay the log");
        }
    }

    /// Encodes the content of the shutdown file: the boot id and the last dot written in each
    /// space. The content lets the next process reuse the same actors.
    pub fn encode_shutdown_content(&self) -> Vec<u8> {
        let last = self
            .replicas
            .iter()
            .filter_map(|(name, replica)| Some((name, replica.last_written()?)));
        encode(&(boot_id(), last.collect::<Vec<(&SpaceName, Dot)>>()))
    }

    /// Resumes the actors named in a shutdown file. Call this after the replicas are first opened.
    pub fn resume_actors(&mut self, shutdown_content: Option<Vec<u8>>) {
        let shutdown_content: Option<(String, Vec<(SpaceName, Dot)>)> =
            shutdown_content.and_then(|shutdown_content| read(&shutdown_content).ok());
        // Restoring a disk snapshot also restores a valid but stale shutdown file. That requires a
        // reboot, so only a file from this boot is trusted.
        let last = shutdown_content
            .filter(|(last_boot, _)| *last_boot == boot_id())
            .map(|(_, last)| last);
        for (name, last) in last.into_iter().flatten() {
            if let Some(replica) = self.replicas.get_mut(&name) {
                replica.reuse_actor(&last);
            }
        }
    }

    /// Fails if the replicas could not be reopened after an error.
    pub fn check_open(&self) -> Result<()> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Whether another thread is rewriting the log or renewing the index.
    pub fn is_in_maintenance(&self) -> bool {
        matches!(
            self.shared.maintenance.try_lock(),
            Err(TryLockError::WouldBlock)
        )
    }

    pub fn replica(&mut self, name: &SpaceName) -> Result<&mut SpaceReplica> {
        self.check_open()?;
        if !self.replicas.contains_key(name) {
            lock(&self.shared.restrictions).check_not_dropped(name)?;
            return Err(Error::no_space(name));
        }

        self.touched_spaces.insert(name.clone());
        self.replicas.get_mut(name).ok_or_else(closed)
    }

    /// Creates a space if it is missing. Fails if it was dropped.
    pub fn create_space(&mut self, name: &SpaceName) -> Result<()> {
        lock(&self.shared.restrictions).check_not_dropped(name)?;
        self.create_replica(name)
    }

    /// Like [`WriterThread::create_space`], even if the space was dropped.
    pub fn create_replica(&mut self, name: &SpaceName) -> Result<()> {
        if !self.replicas.contains_key(name) {
            self.open_replica(name, SpaceStorage::open(self.disk.clone(), name)?)?;
            self.touched_spaces.insert(name.clone());
            self.pending_commits.push(Commit {
                space: name.clone(),
                events: Vec::new(),
            });
        }
        Ok(())
    }

    /// Makes all changes durable, and then visible to readers. After an error, call
    /// [`WriterThread::recover`].
    pub fn commit(&mut self) -> Result<()> {
        let retracted = self.retract_deleted();

        // Jobs that only read end in a commit too, and would flood the debug log.
        let bytes = lock(&self.disk).log().unsynced();
        let span = (bytes > 0)
            .then(|| tracing::debug_span!("commit", spaces = %self.changed_spaces()).entered());

        let result = retracted.and_then(|()| self.commit_log());
        if span.is_some() {
            tracing::debug!(ok = result.is_ok(), bytes, "commit ended");
        }
        result.map_err(|error| error.context(NOTHING_WRITTEN))?;
        if lock(&self.disk).must_rebuild() {
            // The changes are in the log, so the rebuilt index will include them.
            self.recover();
        }

        self.publish();
        Ok(())
    }

    /// The names of the spaces with uncommitted changes, separated by commas.
    fn changed_spaces(&self) -> String {
        let is_changed = |name: &&SpaceName| match self.replicas.get(*name) {
            Some(replica) => replica.storage().is_changed(),
            None => false,
        };
        self.touched_spaces.iter().filter(is_changed).join(",")
    }

    /// Writes the staged records, unless one of the changes has failed halfway.
    fn commit_log(&self) -> Result<()> {
        let mut disk = lock(&self.disk);
        let has_write_failed = disk.ensure_writable().is_err();
        let mut touched = self
            .touched_spaces
            .iter()
            .filter_map(|name| self.replicas.get(name));
        if !has_write_failed && touched.any(Replica::has_failed) {
            let message = "the stored data is damaged and will be rebuilt";
            return Err(match disk.check_index() {
                Err(cause) if cause.kind() != io::ErrorKind::InvalidData => cause.into(),
                _ => Error::new(ErrorKind::Storage, message),
            });
        }

        // After a failed recovery, the disk also refuses the commits of jobs that only read.
        let is_write = self.failure.is_none() && (has_write_failed || disk.log().unsynced() > 0);
        let start = Instant::now();
        let result = disk.commit();
        if is_write {
            lock(&self.shared.commit_latencies).record(start.elapsed());
            *lock(&self.shared.write_failure) = result.as_ref().err().map(ToString::to_string);
        }
        Ok(result?)
    }

    /// Discards uncommitted changes and reopens the replicas from the durable state. If that fails,
    /// it is retried before the next job.
    pub fn recover(&mut self) {
        let result = self.reopen();
        self.record_opening(result);
    }

    /// Records whether the replicas are open. If not, jobs fail until a later attempt succeeds.
    pub fn record_opening(&mut self, result: Result<()>) {
        match &result {
            Err(error) => tracing::error!(%error, "cannot open the store; trying again"),
            // A failed attempt may have left the fast open path before readers did.
            Ok(()) if self.failure.is_some() => self.publish_reader(),
            Ok(()) => {}
        }
        self.failure = result.err();
    }

    /// Reopens the replicas, rebuilding the index if necessary. Falls back to an in-memory index if
    /// the one on disk cannot be written: see `compaction/renewal.rs`.
    pub fn reopen(&mut self) -> Result<()> {
        self.replicas.clear();
        self.pending_commits.clear();
        self.compaction.interrupt();
        // After a replay that was partly committed, this forces a rebuild. Replaying the whole log
        // over the remaining rows would take the entries of past merges for removed ones.
        let undone = lock(&self.disk).undo();

        if self.is_fast_path() {
            return self.open_trees();
        }

        if !lock(&self.disk).must_rebuild() {
            // The other paths open the disk anew, so only this one depends on the undo.
            undone?;
            if self.open_replicas().is_ok() {
                return Ok(());
            }
            lock(&self.disk).check_log_reads()?;
        }

        self.rebuild()
            .inspect_err(|_| lock(&self.disk).invalidate_index())
    }

    /// Clears the index and fills it from the log. No other function may clear an index that
    /// readers use. Reads block until it returns. After an error, they fail until it succeeds.
    fn rebuild(&mut self) -> Result<()> {
        let shared = self.shared.clone();
        let mut reader = shared
            .reader
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        reader.invalidate();

        let mut index = self.index.clone();
        if index.clear().is_err() || self.open_with(&index).is_err() {
            // Leave the space of a partial rebuild to the log.
            drop(index.clear());
            index = fall_back_to_memory(self.sled.as_ref());
            // If this fails too, the problem is not the index.
            self.open_with(&index)?;
            tracing::error!("cannot write the index; keeping it in memory until it can be written");
        }

        *reader = lock(&self.disk).reader();
        self.index = index;
        self.rebuilds += 1;
        Ok(())
    }

    /// Opens the replicas with an empty index, and fills it from the log.
    fn open_with(&mut self, index: &Arc<dyn Index>) -> Result<()> {
        self.replicas.clear();
        let mut disk = Disk::open(self.files.clone(), index.clone())?;
        if let (Some(rebuild), Err(cause)) = (&mut disk.rebuild, lock(&self.disk).check_index()) {
            rebuild.cause = cause.to_string();
        }
        disk.unmark_end();
        *lock(&self.disk) = disk;
        self.open_replicas()?;
        // Buffered rows must not hide a full disk, or every later commit would rebuild the index.
        index.sync()?;
        Ok(lock(&self.disk).check_index()?)
    }

    pub fn open_replicas(&mut self) -> Result<()> {
        self.replay_log()?;
        self.flag_gap()?;
        if let Err(error) = self.retract_from_unchecked() {
            if lock(&self.disk).must_rebuild() {
                return Err(error);
            }
            tracing::warn!(%error, "cannot retract deleted episodes; their spaces cannot be read");
            self.replicas.clear();
            self.pending_commits.clear();
            lock(&self.disk).undo()?;
            self.replay_log()?;
        }

        self.publish();
        self.publish_all_drops();
        Ok(())
    }

    /// Opens the replicas, which apply the records that the index is missing.
    fn replay_log(&mut self) -> Result<()> {
        self.deletions = Deletions::default();
        let names: Vec<_> = lock(&self.disk)
            .spaces()
            .map(|(number, name)| (number, name.clone()))
            .collect();
        let is_index_behind = !lock(&self.disk).is_index_complete()?;
        lock(&self.disk).start_replay()?;
        for (number, name) in names {
            self.open_replica(&name, SpaceStorage::existing(self.disk.clone(), number))?;
            // The log does not record the end of a merge, so readers may have seen all of it.
            if is_index_behind && let Some(replica) = self.replicas.get_mut(&name) {
                replica.merge_all()?;
            }
            self.touched_spaces.insert(name);
        }

        lock(&self.disk).end_replay()?;
        // A replay brings back fetched states that a pass has discarded instead of copying them.
        let cut = self.compaction.cut();
        if !self
            .replicas
            .values()
            .all(|replica| replica.can_truncate(cut))
        {
            self.compaction.forget_cursor();
        }
        Ok(())
    }

    fn open_replica(&mut self, name: &SpaceName, storage: SpaceStorage) -> Result<()> {
        let random =
            Box::new(|| environment::random().expect("the OS random number generator failed"));
        let mut replica = Replica::open(name.as_str(), self.author, storage, random)?;
        replica.set_cut(self.compaction.cut());
        self.replicas.insert(name.clone(), replica);
        self.deletions.add_space(name);
        Ok(())
    }

    /// Publishes the existing spaces to readers before their Merkle trees are built.
    pub fn publish_spaces(&mut self) -> Result<()> {
        let disk = lock(&self.disk);
        let mut spaces = lock(&self.shared.spaces);
        for (number, name) in disk.spaces() {
            let lost = Arc::new(disk.lost(number)?);
            let end = disk.log().durable_end();
            let view = View {
                number,
                lost,
                end,
                unchanged_since: end,
                valid_from: disk.valid_from(number),
                is_unchecked: disk.is_unchecked(number),
                ..View::default()
            };

            if spaces.get(name).is_none_or(|old| old.lost != view.lost) {
                self.shared.note_change(name, Some(&view));
            }
            spaces.insert(name.clone(), view);
        }
        Ok(())
    }

    /// Publishes the committed state of the touched spaces, and wakes watchers.
    fn publish(&mut self) {
        debug_assert_eq!(
            lock(&self.disk).log().unsynced(),
            0,
            "readers only see durable changes"
        );
        if self.is_fast_path() {
            // The Merkle trees are not built yet.
            self.touched_spaces.clear();
            if let Err(error) = self.publish_spaces() {
                tracing::warn!(%error, "cannot read the index");
            }

            return;
        }

        let log_end = lock(&self.disk).log().durable_end();
        let written = std::mem::take(&mut self.written_during_merge);
        let pending = self
            .pending_commits
            .iter()
            .map(|commit| commit.space.clone());
        let pending: BTreeSet<SpaceName> = pending.collect();
        let mut changed = Vec::new();
        for name in std::mem::take(&mut self.touched_spaces) {
            let Some(replica) = self.replicas.get(&name) else {
                continue;
            };
            if replica.is_merging() {
                self.merging_spaces.insert(name.clone());
            }

            let has_changed = replica.storage().take_changed();
            if has_changed && !pending.contains(&name) {
                self.pending_commits.push(Commit {
                    space: name.clone(),
                    events: Vec::new(),
                });
            }

            // Hide a catch-up from watchers until it is fully merged, because its record names
            // patterns that are not in the index yet.
            let end = replica.merge_start().unwrap_or(log_end);
            let written_until = written.contains(&name).then_some(log_end);
            let number = replica.storage().number();
            let known = lock(&self.shared.spaces)
                .get(&name)
                .map_or(0, |view| view.patterns);
            let is_cheap = replica.len() < known + DEFERRED_ROOT_PATTERNS;
            let root = is_cheap.then(|| replica.known_root()).flatten();
            let lost = Arc::new(replica.lost().keys().copied().collect());
            let valid_from = replica.storage().valid_from();
            let is_unused =
                replica.versions().is_empty() || name.is_of_removed() && is_blank(replica);
            let is_unchecked = lock(&self.disk).is_unchecked(number);
            let applied = self.applied_if_awaited(&name, replica);
            let mut spaces = lock(&self.shared.spaces);
            let is_new = !spaces.contains_key(&name);
            let view = spaces.entry(name.clone()).or_default();
            let patterns = replica.len();
            let is_different = is_new
                || (is_unused, patterns, &lost) != (view.is_unused, view.patterns, &view.lost);

            // A replica that has just been opened counts as changed.
            let unchanged_since = if has_changed {
                end
            } else {
                view.unchanged_since
            };

            *view = View {
                number,
                root,
                patterns,
                is_unused,
                is_unchecked,
                is_merging: replica.is_merging(),
                lost,
                loss_id: replica.loss_id(),
                end,
                written_until: written_until.unwrap_or(view.written_until),
                unchanged_since,
                valid_from,
                applied,
            };
            if replica.has_damaged_log() && name == unknown_spaces() {
                self.shared
                    .has_unflagged_gap
                    .store(false, Ordering::Release);
            }
            if has_changed || is_different || pending.contains(&name) {
                self.shared.note_change(&name, Some(view));
            }
            self.shared.watchers.wake(&name);
            changed.extend(has_changed.then_some(name));
        }
        self.share_erasures_with_damaged(&changed);

        if let Some(commits) = &mut *lock(&self.shared.commits) {
            *commits += 1;
        }

        self.shared.committed.notify_all();
    }

    /// See [`View::applied`].
    fn applied_if_awaited(
        &self,
        name: &SpaceName,
        replica: &SpaceReplica,
    ) -> Option<Arc<AppliedEvents>> {
        if !name.is_of_removed() {
            return None;
        }
        let awaited = self.replicas.get(&awaited_space().ok()?)?.len();
        (awaited > 0).then(|| {
            Arc::new(AppliedEvents {
                versions: replica.versions().clone(),
                forks: replica.forks().clone(),
            })
        })
    }

    /// Delivers the outcome of a commit to listeners and callers.
    pub fn notify(&mut self, completions: Vec<Completion>, committed: &Result<()>) {
        if committed.is_ok() {
            debug_assert_eq!(
                lock(&self.disk).log().unsynced(),
                0,
                "only durable changes are announced"
            );
            // Notify listeners first. They gossip the events to peers, which takes longer than
            // waking local callers.
            let listeners = lock(&self.shared.listeners);
            for commit in &self.pending_commits {
                for listener in listeners.iter() {
                    listener(commit);
                }
            }
        }

        for completion in completions {
            completion(committed.clone());
        }
        // Callers need not wait while the events are freed.
        if committed.is_ok() {
            self.pending_commits.clear();
        }
    }
}

/// See [`tombstone::is_blank`].
pub fn is_blank(tombstones: &SpaceReplica) -> bool {
    tombstone::is_blank(tombstones.len(), |id| {
        matches!(tombstones.get(id), Ok(Some(_)))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;
    use std::sync::atomic::AtomicBool;

    use consilience_crdt::model::{Change, EpisodeId, Key, PatternId, ReplicaId};
    use consilience_crdt::replica::Memory;

    use super::*;
    use crate::storage::{Batch, Detail, LogDirectory, MemoryIndex, Visit};
    use crate::writer::shared::Identity;

    /// An index that can fail one read, and that may only be cleared while readers are locked out.
    #[derive(Default)]
    struct WatchedIndex {
        rows: MemoryIndex,
        fails_next_read: AtomicBool,
        shared: OnceLock<Arc<Shared>>,
    }

    impl Index for WatchedIndex {
        fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            if self.fails_next_read.swap(false, Ordering::Relaxed) {
                return Err(io::ErrorKind::InvalidData.into());
            }
            self.rows.get(key)
        }

        fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
            self.rows.scan(prefix, from, visit)
        }

        fn apply(&self, batch: &Batch) -> io::Result<()> {
            self.rows.apply(batch)
        }

        fn sync(&self) -> io::Result<()> {
            Ok(())
        }

        fn clear(&self) -> io::Result<()> {
            if let Some(shared) = self.shared.get() {
                assert!(shared.reader.try_read().is_err(), "readers can enter");
            }
            self.rows.clear()
        }
    }

    /// Returns a writer that has just found damage in its index, and the key of its only pattern.
    fn after_damage(log: &std::path::Path) -> (WriterThread, Key) {
        let files = Arc::new(LogDirectory::open(log).unwrap());
        let index = Arc::new(WatchedIndex::default());
        let source = IndexSource::Open(index.clone());
        let mut writer = WriterThread::open(files, source, Identity::new().unwrap(), 0).unwrap();
        writer.open_trees().unwrap();
        index.shared.get_or_init(|| writer.shared.clone());

        let space = SpaceName::new("s").unwrap();
        let id = PatternId::new("p").unwrap();
        let change = Change::CiteMissing(id.clone(), [EpisodeId::new("e").unwrap()].into());
        writer.create_space(&space).unwrap();
        writer.replica(&space).unwrap().write(&change, 1).unwrap();
        writer.commit().unwrap();

        index.fails_next_read.store(true, Ordering::Relaxed);
        writer.replicas[&space].get(&id).unwrap_err();
        let key = writer.replicas[&space].key(&id);
        (writer, key)
    }

    fn exists(writer: &WriterThread, key: &Key) -> io::Result<bool> {
        let reader = writer.shared.reader.read().unwrap();
        Ok(reader.pattern(0, key, Detail::Head)?.is_some())
    }

    #[test]
    fn readers_are_locked_out_before_the_index_is_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let (mut writer, key) = after_damage(directory.path());
        writer.recover();
        assert_eq!(writer.rebuilds, 1);
        assert!(exists(&writer, &key).unwrap());
    }

    #[test]
    fn a_rebuild_does_not_take_back_a_merge_that_readers_have_seen() {
        let directory = tempfile::tempdir().unwrap();
        let (mut writer, removed) = after_damage(directory.path());
        writer.recover();
        let replica = writer.replica(&SpaceName::new("s").unwrap()).unwrap();

        let storage = Memory::default();
        let mut peer = Replica::open("s", ReplicaId(2), storage, Box::new(|| 2)).unwrap();
        peer.pull_from(replica).unwrap();
        let [old, new] = ["p", "q"].map(|id| PatternId::new(id).unwrap());
        let added = peer.key(&new);
        let episodes = [EpisodeId::new("e").unwrap()].into();
        peer.write(&Change::Remove(old), 2).unwrap();
        peer.write(&Change::CiteMissing(new, episodes), 2).unwrap();

        // Without its events, the peer sends states, and the merge is the last record of the log.
        peer.rewrite_log().unwrap();
        replica.pull_from(&mut peer).unwrap();
        writer.commit().unwrap();
        let read =
            |writer: &WriterThread| [removed, added].map(|key| exists(writer, &key).unwrap());
        assert_eq!(read(&writer), [false, true]);

        lock(&writer.disk).invalidate_index();
        writer.recover();
        assert_eq!(writer.rebuilds, 2);
        assert_eq!(read(&writer), [false, true]);
    }

    #[test]
    fn reads_fail_until_a_failed_rebuild_has_been_repeated() {
        let directory = tempfile::tempdir().unwrap();
        let (mut writer, key) = after_damage(directory.path());
        let deleted = LogDirectory::open(tempfile::tempdir().unwrap().path()).unwrap();
        let files = std::mem::replace(&mut writer.files, Arc::new(deleted));
        writer.recover();
        writer.check_open().unwrap_err();
        exists(&writer, &key).unwrap_err();

        writer.files = files;
        writer.recover();
        assert!(exists(&writer, &key).unwrap());
    }
}
