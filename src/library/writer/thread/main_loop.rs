//! The main loop of the writer thread.
//!
//! Each iteration runs a group of jobs, advances pending merges, commits, and only then notifies
//! listeners and callers. Compaction, repairs, tombstone expiry and the scrub run between groups.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use super::auto_repair::RepairProgress;
use super::job::Job;
use super::scrub::Scrub;
use super::{Completion, WriterThread};
use crate::concurrency::lock;
use crate::error::Result;
use crate::writer::compaction::renewal::Renewals;
use crate::writer::expiry::Sweep;

/// A group is committed once it reaches this many jobs or bytes.
const GROUP_JOBS: usize = 1024;
const GROUP_BYTES: u64 = 1024 * 1024;
/// Number of patterns that a merge processes between groups of jobs.
const MERGE_STEP: usize = 64;
/// Delay before a failed merge is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl WriterThread {
    /// Runs `next`, if given, and then jobs from `queue` until all handles are dropped.
    pub fn run(mut self, mut next: Option<Job>, queue: &Receiver<Job>) {
        if let Some(sled) = &self.sled
            && !self.index.is_in_memory()
        {
            sled.keep_caches();
        }

        let mut sweep = Sweep::new(&self.index_source);
        let mut renewals = Renewals::new();
        let mut scrub = Scrub::new(&self);
        let mut repairs = RepairProgress::default();
        // Lost patterns need no job to be read again.
        self.continue_repairs(&mut repairs);
        loop {
            let idle_time = sweep.time_left().min(self.renewal_time_left(&renewals));
            let idle_time = idle_time
                .min(self.compaction_time_left())
                .min(scrub.time_left())
                .min(repairs.time_left());
            let is_merging = !self.merging_spaces.is_empty();
            let first = match next.take() {
                Some(job) => Ok(job),
                None if is_merging => queue.recv_timeout(Duration::ZERO),
                None => queue.recv_timeout(idle_time),
            };

            // The index can also fail in the background.
            if self.failure.is_some() || lock(&self.disk).must_rebuild() {
                self.recover();
            }

            let is_idle = matches!(first, Err(RecvTimeoutError::Timeout));
            let mut completions = Vec::new();
            match first {
                Ok(Job { run, kind }) => {
                    completions.push(run(&mut self));
                    if !kind.needs_own_commit {
                        next = self.run_queued(queue, &mut completions);
                    }
                }
                Err(RecvTimeoutError::Disconnected) => {
                    self.compact_at_shutdown();
                    self.renew_at_shutdown(&mut renewals);
                    return self.shut_down();
                }
                Err(RecvTimeoutError::Timeout) => {}
            }

            let committed = self.merge_next().and_then(|()| self.commit());
            self.notify(completions, &committed);
            match committed {
                Ok(()) => self.compact_in_background(is_idle),
                Err(error) => {
                    self.recover();
                    if is_merging {
                        // The merge is retried, and no caller sees this error, so log it.
                        tracing::warn!(%error, "cannot merge the patterns fetched from a peer");
                        thread::sleep(RETRY_DELAY);
                    }
                }
            }

            self.continue_repairs(&mut repairs);
            self.continue_sweep(&mut sweep);
            self.continue_scrub(&mut scrub);
            self.renew_in_background(&mut renewals);
        }
    }

    /// Adds queued jobs to the current group. Stops at a job that needs its own commit, and returns
    /// it.
    fn run_queued(
        &mut self,
        queue: &Receiver<Job>,
        completions: &mut Vec<Completion>,
    ) -> Option<Job> {
        while completions.len() < GROUP_JOBS && lock(&self.disk).log().unsynced() < GROUP_BYTES {
            let job = queue.try_recv().ok()?;
            if job.kind.needs_own_commit {
                return Some(job);
            }

            completions.push((job.run)(self));
        }

        None
    }

    /// Finishes interrupted merges, whose results readers may already have seen before a crash.
    /// After an error, the main loop retries them.
    pub fn finish_merges(&mut self) {
        while !self.merging_spaces.is_empty() {
            let committed = self.merge_next().and_then(|()| self.commit());
            self.notify(Vec::new(), &committed);
            if committed.is_err() {
                return self.recover();
            }
        }
    }

    /// Merges the next batch of the states that a catch-up has fetched.
    fn merge_next(&mut self) -> Result<()> {
        self.touched_spaces.append(&mut self.merging_spaces);
        for name in &self.touched_spaces {
            if let Some(replica) = self.replicas.get_mut(name) {
                replica.merge_next(MERGE_STEP)?;
            }
        }
        Ok(())
    }
}
