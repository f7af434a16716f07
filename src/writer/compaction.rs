//! Log compaction: incremental in the background, or a full rewrite on request.
//!
//! Once the log exceeds twice its live size plus [`LOG_SLACK`], the writer thread drops the oldest
//! log file after each job, first re-appending any live data in it. A full rewrite copies all live
//! data to new files. In both cases, a file is only deleted once its replacement is durable.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::error::{Error, ErrorKind, ErrorReason, Result};
use super::handle::Writer;
use super::restrictions::unless_dropped;
use super::shared::Commit;
use super::thread::index_source::IndexSource;
use super::thread::job::OWN_COMMIT;
use super::thread::{Compaction, NOTHING_WRITTEN, WriterThread};
use crate::platform;
use crate::replica::Position;
use crate::storage::{FILE_MAX, SpaceReplica, lock};

/// Bytes by which the log may exceed twice its live size before compaction starts.
pub const LOG_SLACK: u64 = 16 * 1024 * 1024;
/// Maximum number of log files that a process drops at shutdown.
const SHUTDOWN_FILES_MAX: usize = 16;
/// How long `compact` waits for a load or a catch-up to finish.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Writer {
    /// Rewrites the log without outdated records and expired text. Fails if the log has damaged
    /// records: rewriting it could lose patterns, so that is left to an explicit repair.
    pub fn compact(&self) -> Result<()> {
        self.check_no_damaged_records()?;

        // Compaction restarts a catch-up, so frequent compaction could keep it from ever finishing.
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        for name in self.spaces() {
            let is_catching_up = || self.run(&name, |replica| Ok(replica.is_catching_up()));
            while unless_dropped(is_catching_up())? == Some(true) && Instant::now() < deadline {
                sleep(CATCH_UP_POLL_INTERVAL);
            }
        }

        self.expire_all()?;
        self.rewrite()
    }

    /// Deletes the files that are derived from the log, and rebuilds the index. Fails if the log
    /// has damaged records, because only the index shows which patterns they affect.
    pub fn purge_derived_files(&self) -> Result<()> {
        self.check_no_damaged_records()?;
        self.wait(OWN_COMMIT, WriterThread::discard_index)
    }

    fn check_no_damaged_records(&self) -> Result<()> {
        let records = self.damaged_records()?;
        if records > 0 {
            let message =
                format!("the log has damaged records ({records}): repair the store first");
            return Err(Error::new(ErrorKind::Damaged, message));
        }
        Ok(())
    }

    /// Copies all readable data to new log files and deletes the old ones. Fails if there is not
    /// enough free disk space.
    pub fn rewrite(&self) -> Result<()> {
        self.wait(OWN_COMMIT, |writer| {
            for replica in writer.replicas.values_mut() {
                replica.merge_all()?;
            }
            // The old files are deleted only when the new ones are complete.
            let size = writer.live_size()?;
            let free = writer.files.free()?;
            if size > free {
                let size = size.div_ceil(1_000_000);
                let free = free / 1_000_000;
                let message = format!(
                    "this needs about {size} MB of disk space, but only {free} MB are free"
                );
                let error = Error::new(ErrorKind::Storage, message).context(NOTHING_WRITTEN);
                return Err(error.with_reason(ErrorReason::DiskFull));
            }

            for (name, replica) in &mut writer.replicas {
                replica.rewrite_log()?;
                writer.touched_spaces.insert(name.clone());
            }

            lock(&writer.disk).truncate_if_all_dropped()?;
            writer.commit()?;

            writer.discard_index()
        })
    }
}

impl WriterThread {
    /// Makes the next commit delete the index directory, whose files can contain removed patterns,
    /// and rebuild the index.
    fn discard_index(&mut self) -> Result<()> {
        lock(&self.disk).invalidate_index();
        if let IndexSource::Directory { path, .. } = &self.index_source
            && self.index.is_in_memory()
            && path.exists()
        {
            // This process could not open the index files, for example after `fork(2)`, so the
            // rebuild would not delete them.
            platform::remove_dir_all(path).and_then(|()| fs::create_dir(path))?;
        }
        Ok(())
    }

    /// Works off the compaction backlog that short-lived processes left. Called at shutdown.
    pub fn compact_at_shutdown(&mut self) {
        for _ in 0..SHUTDOWN_FILES_MAX {
            if !self.compact_oldest_file() {
                break;
            }
        }
    }

    /// Makes compaction reconsider the size of the log after a drop, and run until it is done.
    pub fn reclaim_dropped(&mut self) {
        self.compaction = Compaction::IdleUpTo(LOG_SLACK);
        self.is_reclaiming = true;
    }

    /// Runs one step of incremental compaction, and returns whether it deleted a file. Called after
    /// each job.
    pub fn compact_oldest_file(&mut self) -> bool {
        let start = lock(&self.disk).log().start();
        self.compact_step();
        lock(&self.disk).log().start() > start
    }

    /// Drops the oldest log file if most of the log is obsolete.
    fn compact_step(&mut self) {
        let (size, end, oldest) = {
            let disk = lock(&self.disk);
            (
                disk.log().size(),
                disk.log().durable_end(),
                disk.log().oldest_file_end(),
            )
        };

        if let Compaction::IdleUpTo(limit) = self.compaction
            && size > limit
        {
            let limit = match self.live_size() {
                Ok(live) => 2 * live + LOG_SLACK,
                Err(error) => {
                    return tracing::warn!(%error, "cannot estimate the live size of the log");
                }
            };

            self.compaction = if size <= limit {
                Compaction::IdleUpTo(limit)
            } else if self.files.free().unwrap_or(0) > 0 {
                Compaction::DroppingUntil(end)
            } else {
                // The disk may be full, or the store read-only.
                Compaction::IdleUpTo(size + FILE_MAX)
            };
        }

        let Compaction::DroppingUntil(last) = self.compaction else {
            return;
        };

        let Some(until) = oldest.filter(|oldest| *oldest <= last) else {
            self.compaction = Compaction::IdleUpTo(size + FILE_MAX);
            return;
        };

        // Discard fetched states only if catch-up is abandoned in every space. While one space is
        // catching up, the others may just be waiting for their turn.
        let recent = end.saturating_sub(LOG_SLACK);
        let drops_fetched = self
            .replicas
            .values()
            .all(|replica| replica.is_catch_up_abandoned(recent));
        let can_truncate = |replica: &SpaceReplica| {
            replica.can_truncate(until) || (drops_fetched && !replica.is_merging())
        };

        // Wait for every replica, or the same patterns would be re-appended repeatedly.
        if !self.replicas.values().all(can_truncate) {
            return;
        }

        if let Err(error) = self.drop_until(until, drops_fetched) {
            tracing::warn!(%error, "cannot compact the log");
            // Back off until the log has grown by another file.
            self.compaction = Compaction::IdleUpTo(size + FILE_MAX);
            self.recover();
        }
    }

    /// Estimates the size in bytes of a fully compacted log.
    fn live_size(&self) -> Result<u64> {
        let disk = lock(&self.disk);
        let size =
            |replica: &SpaceReplica| disk.live_size(replica.storage().number(), replica.len());
        Ok(self.replicas.values().map(size).sum::<Result<u64, _>>()?)
    }

    /// Drops the records before `until`, after re-appending the live data among them.
    fn drop_until(&mut self, until: Position, drops_fetched: bool) -> Result<()> {
        for (name, replica) in &mut self.replicas {
            if drops_fetched {
                replica.drop_fetched()?;
            }

            replica.truncate(until)?;

            // Notify listeners even though there are no new events: truncation can find lost
            // patterns, which the network then has to fetch from a peer.
            if replica.storage().take_changed() {
                self.pending_commits.push(Commit {
                    space: name.clone(),
                    events: Vec::new(),
                });
            }

            self.touched_spaces.insert(name.clone());
        }

        lock(&self.disk).truncate_if_all_dropped()?;
        self.commit()
    }
}
