//! Log compaction in the background. `rewrite.rs` compacts the whole log on request.
//!
//! Once the log exceeds twice its live size plus [`LOG_SLACK`], the writer thread drops the oldest
//! log file after each job, first re-appending the live data of all spaces in it. A file is only
//! deleted once its replacement is durable.

mod renewal;
mod rewrite;
mod trace;

use super::error::Result;
use super::thread::{Compaction, WriterThread};
use crate::replica::Position;
use crate::storage::{FILE_MAX, SpaceReplica, lock};

/// Bytes by which the log may exceed twice its live size before compaction starts.
pub const LOG_SLACK: u64 = 16 * 1024 * 1024;
/// Maximum number of log files that a process drops at shutdown.
const SHUTDOWN_FILES_MAX: usize = 16;
/// One step of the size estimate covers spaces with about this many live bytes.
const MEASURE_STEP_BYTES: u64 = 1024 * 1024;

impl WriterThread {
    /// Works off the compaction backlog that short-lived processes left. Called at shutdown.
    pub fn compact_at_shutdown(&mut self) {
        for _ in 0..SHUTDOWN_FILES_MAX {
            while self.measure_step() {}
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

    /// Runs one step of incremental compaction, and returns whether it made progress. Called after
    /// each job.
    pub fn compact_oldest_file(&mut self) -> bool {
        if self.failure.is_some() {
            return false;
        }
        if self.measure_step() {
            return true;
        }

        let start = lock(&self.disk).log().start();
        self.compact_step();
        lock(&self.disk).log().start() > start
    }

    /// Finds out whether most of the log is obsolete, once the log has grown enough. Returns
    /// whether that takes further steps.
    fn measure_step(&mut self) -> bool {
        let disk = lock(&self.disk);
        let size = disk.log().size();
        if matches!(self.compaction, Compaction::IdleUpTo(limit) if size > limit) {
            let remaining = self.replicas.keys().cloned().collect();
            self.compaction = Compaction::Measuring { remaining, live: 0 };
        }
        let Compaction::Measuring { remaining, live } = &mut self.compaction else {
            return false;
        };

        let step_end = *live + MEASURE_STEP_BYTES;
        while *live < step_end
            && let Some(name) = remaining.pop()
        {
            let Some(replica) = self.replicas.get(&name) else {
                continue;
            };
            match disk.live_size(replica.storage().number(), replica.len()) {
                Ok(size) => *live += size,
                Err(error) => {
                    tracing::warn!(%error, "cannot estimate the live size of the log");
                    self.compaction = Compaction::IdleUpTo(size + FILE_MAX);
                    return false;
                }
            }
        }
        if !remaining.is_empty() {
            return true;
        }

        let limit = 2 * *live + LOG_SLACK;
        self.compaction = if size <= limit {
            Compaction::IdleUpTo(limit)
        } else if self.files.free().unwrap_or(0) > 0 {
            Compaction::DroppingUntil(disk.log().durable_end())
        } else {
            // The disk may be full, or the store read-only.
            Compaction::IdleUpTo(size + FILE_MAX)
        };
        false
    }

    /// Drops the oldest log file if compaction is due.
    fn compact_step(&mut self) {
        let (size, end, oldest) = {
            let disk = lock(&self.disk);
            (
                disk.log().size(),
                disk.log().durable_end(),
                disk.log().oldest_file_end(),
            )
        };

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

        if let Err(error) = trace::in_span("incremental", || self.drop_until(until, drops_fetched))
        {
            tracing::warn!(%error, "cannot compact the log");
            // Back off until the log has grown by another file.
            self.compaction = Compaction::IdleUpTo(size + FILE_MAX);
            self.recover();
        }
    }

    /// Drops the records before `until`, after re-appending the live data among them.
    fn drop_until(&mut self, mut until: Position, drops_fetched: bool) -> Result<()> {
        for (name, replica) in &mut self.replicas {
            self.touched_spaces.insert(name.clone());
            if drops_fetched {
                replica.drop_fetched()?;
            }

            let lost = replica.lost().len();
            replica.copy_live_data(until)?;
            trace::log_copied(name);
            if replica.lost().len() == lost {
                // Copying changes no pattern, so the cursors of an idle space stay valid.
                replica.storage().take_changed();
            }
        }

        if self.replicas.is_empty() {
            // Every space has been dropped, so nothing in the log is needed.
            until = lock(&self.disk).seal_files()?;
        }
        lock(&self.disk).truncate(until)?;
        self.commit()
    }
}
