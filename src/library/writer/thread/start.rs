//! Fast open path for short-lived processes: reads the index checkpoint and skips sled and the
//! Merkle trees.
//!
//! Many processes read or write one pattern and exit. They use the checkpoint, replay the log
//! records after it in memory, and open the replicas without trees. A process that outlives
//! [`FAST_PATH_TIME`], or submits a job that needs more, opens sled and builds the trees. The
//! checkpoint is only used after a clean shutdown, and only if it matches the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Condvar, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use consilience_crdt::model::Author;

use super::WriterThread;
use super::index_source::{IndexSource, fall_back_to_memory};
use super::job::Job;
use crate::concurrency::lock;
use crate::error::Result;
use crate::storage::{Checkpoint, Disk, FILE_MAX, Files, Index, SledIndex};
use crate::writer::compaction::state::Compaction;
use crate::writer::deletions::state::Deletions;
use crate::writer::shared::{Identity, Shared, Watchers};

/// After this long, the process is treated as long-running and opens the full index, unless it is
/// only building a search index.
const FAST_PATH_TIME: Duration = Duration::from_millis(250);
/// Base number of log records that may follow the checkpoint. The limit grows with the store,
/// because a larger checkpoint takes longer to rewrite: see [`max_unindexed`]. Replaying one record
/// takes about 10 µs.
const UNINDEXED_BASE: usize = 1000;

/// Opens the log with `index`, and tries again after a failure. If `index` has nothing to keep, the
/// disk may be too full for it, so the second attempt uses an empty index in memory.
fn open_disk(
    files: &Arc<dyn Files>,
    mut index: Arc<dyn Index>,
    sled: Option<&Arc<SledIndex>>,
) -> Result<(Disk, Arc<dyn Index>)> {
    if let Ok(disk) = Disk::open(files.clone(), index.clone()) {
        return Ok((disk, index));
    }

    if !Disk::has_position(&*index) {
        drop(index);
        index = fall_back_to_memory(sled);
    }
    Ok((Disk::open(files.clone(), index.clone())?, index))
}

/// How many log records may follow the checkpoint.
fn max_unindexed(checkpoint: &Checkpoint) -> usize {
    UNINDEXED_BASE + checkpoint.blocks() / 2
}

/// Opens the log with the checkpoint, if the checkpoint is usable and recent.
fn open_checkpoint(
    files: &Arc<dyn Files>,
    index_source: &IndexSource,
) -> Option<(Disk, Checkpoint)> {
    let IndexSource::Directory { path, .. } = index_source else {
        return None;
    };

    // Require a clean shutdown. After a crash the checkpoint may be far behind the log, and after
    // the log is restored from a backup the two may not match.
    files.read_shutdown_file()?;
    let checkpoint = Checkpoint::open(path).ok()?;
    let disk = Disk::open_matching(files.clone(), checkpoint.index()).ok();

    // Only long-running processes compact the log, so leave the fast path if the log has grown by a
    // whole file since such a process wrote the checkpoint.
    let growth = |disk: &Disk| {
        Some(
            disk.log()
                .durable_end()
                .saturating_sub(checkpoint.last_full_position().ok()?),
        )
    };

    let disk = disk.filter(|disk| {
        disk.unindexed <= max_unindexed(&checkpoint)
            && growth(disk).is_some_and(|growth| growth < FILE_MAX)
    });

    if disk.is_none() {
        index_source.delete_checkpoint();
    }

    Some((disk?, checkpoint))
}

impl WriterThread {
    /// Opens the storage. Patterns are readable when this returns, unless the index is incomplete.
    pub fn open(
        files: Arc<dyn Files>,
        index_source: IndexSource,
        identity: Identity,
        since: u64,
    ) -> Result<Self> {
        let (disk, index, sled, checkpoint) =
            if let Some((disk, checkpoint)) = open_checkpoint(&files, &index_source) {
                (disk, checkpoint.index(), None, Some(checkpoint))
            } else {
                let (index, sled) = index_source.open();
                let (disk, index) = open_disk(&files, index, sled.as_ref())?;
                (disk, index, sled, None)
            };

        let shared = Arc::new(Shared {
            identity: Mutex::new(identity),
            reader: RwLock::new(disk.reader()),
            spaces: Mutex::default(),
            restrictions: Mutex::default(),
            journal: Mutex::default(),
            spaces_with_losses: Mutex::default(),
            has_unflagged_gap: AtomicBool::new(disk.has_unattributed_gap),
            erased: Mutex::default(),
            confirmed_time: AtomicU64::new(0),
            commits: Mutex::new(Some(0)),
            committed: Condvar::new(),
            watchers: Watchers::default(),
            is_fast_path: AtomicBool::new(disk.is_fast_path()),
            fast_path_guard: Arc::default(),
            maintenance: Mutex::default(),
            write_failure: Mutex::default(),
            commit_latencies: Mutex::default(),
            listeners: Mutex::default(),
            drop_listeners: Mutex::default(),
            queued_writes: Arc::default(),
        });

        let needs_replay = disk.unindexed > 0 || disk.unchecked_spaces().next().is_some();
        let has_gap = disk.has_unattributed_gap;
        let mut writer = Self {
            files,
            index_source,
            index,
            sled,
            checkpoint,
            author: Author {
                since,
                ..identity.replica.into()
            },
            disk: Arc::new(Mutex::new(disk)),
            replicas: BTreeMap::new(),
            touched_spaces: BTreeSet::new(),
            merging_spaces: BTreeSet::new(),
            written_during_merge: BTreeSet::new(),
            pending_commits: Vec::new(),
            shared,
            compaction: Compaction::default(),
            deletions: Deletions::default(),
            rebuilds: 0,
            failure: None,
        };

        if writer.is_fast_path()
            && (has_gap
                || needs_replay && writer.open_without_trees().is_err()
                || writer.publish_spaces().is_err())
        {
            writer.index_source.delete_checkpoint();
            writer.switch_to_full_index()?;
            writer.publish_reader();
        }

        writer.publish_spaces()?;
        writer.publish_all_drops();
        Ok(writer)
    }

    /// Whether the thread is on the fast open path, where replicas have no Merkle trees.
    pub fn is_fast_path(&self) -> bool {
        lock(&self.disk).is_fast_path()
    }

    /// Runs jobs on the fast open path, as long as they only write patterns.
    ///
    /// Returns `Break` if the store was closed. Returns `Continue` when the full index is needed,
    /// with the job that needs it, if any.
    pub fn run_fast_path(&mut self, queue: &Receiver<Job>) -> ControlFlow<(), Option<Job>> {
        let deadline = Instant::now() + FAST_PATH_TIME;
        let mut was_prolonged = false;
        loop {
            let time_left = deadline.checked_duration_since(Instant::now());
            // A command needs a moment to exit after its scan.
            let is_prolonged = Arc::strong_count(&self.shared.fast_path_guard) > 1;
            if time_left.is_none() && !is_prolonged && !was_prolonged {
                return ControlFlow::Continue(None);
            }
            was_prolonged = is_prolonged;

            match queue.recv_timeout(time_left.unwrap_or(FAST_PATH_TIME)) {
                Ok(Job { run, kind })
                    if kind.is_fast_path
                        && time_left.is_some()
                        && self.is_fast_path()
                        && (!self.replicas.is_empty() || self.open_without_trees().is_ok()) =>
                {
                    let completion = run(self);
                    let committed = self.commit();
                    self.notify(vec![completion], &committed);
                    if committed.is_err() {
                        return ControlFlow::Continue(None);
                    }
                }
                Ok(job) => return ControlFlow::Continue(Some(job)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    self.shut_down();
                    return ControlFlow::Break(());
                }
            }
        }
    }

    /// Opens the replicas without building their Merkle trees.
    fn open_without_trees(&mut self) -> Result<()> {
        let shutdown_content = self.files.read_shutdown_file();
        self.open_replicas()?;
        self.resume_actors(shutdown_content);
        Ok(())
    }

    /// Leaves the fast open path: opens the full index, and the replicas with their Merkle trees.
    pub fn open_trees(&mut self) -> Result<()> {
        self.shared.is_fast_path.store(false, Ordering::Release);
        let shutdown_content = if self.replicas.is_empty() {
            self.files.read_shutdown_file()
        } else {
            Some(self.encode_shutdown_content())
        };

        if self.is_fast_path() {
            self.switch_to_full_index()?;
        }

        let opened = self.open_replicas();
        let checkpoint = lock(&self.disk).replace_checkpoint(None);
        if opened.is_ok() {
            self.resume_actors(shutdown_content);
        } else {
            if checkpoint.is_some() {
                self.index_source.delete_checkpoint();
            }

            self.reopen()?;
        }

        self.finish_merges();

        // Readers have used the checkpoint until now. Switch them to the full index.
        self.publish_reader();
        Ok(())
    }

    /// Switches from the checkpoint to the full index.
    fn switch_to_full_index(&mut self) -> Result<()> {
        self.replicas.clear();
        self.pending_commits.clear();
        let (index, sled) = self.index_source.open();
        let checkpoint = self.checkpoint.take();

        // Bring the index up to date from the checkpoint. If that fails, the replicas replay the
        // log instead.
        let checkpoint = checkpoint.filter(|checkpoint| {
            lock(&self.disk)
                .apply_changes_to(checkpoint, &*index)
                .unwrap_or(false)
        });
        let (mut disk, index) = open_disk(&self.files, index, sled.as_ref())?;
        if !lock(&self.disk).is_end_marked() {
            disk.unmark_end();
        }

        if disk.is_index_complete().unwrap_or(false) {
            disk.replace_checkpoint(checkpoint.map(|checkpoint| checkpoint.index()));
        }

        *lock(&self.disk) = disk;
        self.index = index;
        self.sled = sled;
        Ok(())
    }

    pub(super) fn publish_reader(&self) {
        let reader = lock(&self.disk).reader();
        *self
            .shared
            .reader
            .write()
            .unwrap_or_else(PoisonError::into_inner) = reader;
    }

    /// Writes a checkpoint for the next process, unless the existing one is recent enough, or the
    /// index is bulky.
    pub fn save_checkpoint(&self) {
        let IndexSource::Directory {
            path,
            is_read_only: false,
            ..
        } = &self.index_source
        else {
            return;
        };

        let disk = lock(&self.disk);
        let is_replaced = self.files.check_not_replaced().is_err();
        if is_replaced || disk.must_rebuild() || !disk.is_index_complete().unwrap_or(false) {
            return;
        }

        if self.checkpoint.is_none() && self.is_index_bulky() {
            return self.index_source.delete_checkpoint();
        }

        let is_recent = |checkpoint: &Checkpoint| {
            disk.is_behind_by_at_most(&*checkpoint.index(), max_unindexed(checkpoint) / 2)
        };
        let is_recent = match &self.checkpoint {
            // Use a lower threshold, because every short-lived process replays the records after
            // the checkpoint.
            Some(checkpoint) => disk.unindexed <= max_unindexed(checkpoint) / 8,
            None => Checkpoint::open(path).is_ok_and(|checkpoint| is_recent(&checkpoint)),
        };

        if !is_recent && let Err(error) = disk.write_checkpoint(path) {
            tracing::debug!(%error, "cannot write the index checkpoint; the next process will open the full index");
        }
    }
}
