//! Starts a pass when most of the log is obsolete, and keeps it ahead of writes.
//!
//! A pass starts once the log exceeds twice its live size plus two files. It runs whenever no job
//! is waiting, and otherwise copies [`PACE`] bytes for each byte that writes append. The log
//! therefore peaks at 3.25 times its live size, plus those files and one write.
//!
//! The states that a catch-up has fetched count as live. A pass keeps them, but the catch-up has to
//! compare the trees again. If it has fetched nothing since the previous pass, the slack doubles,
//! so that it ends eventually.

use std::time::{Duration, Instant};

use consilience_crdt::replica::{Position, Replica};
use tracing::Span;

use super::state::{Origin, Retry};
use crate::concurrency::lock;
use crate::error::{ErrorReason, Result};
use crate::storage::delete_outdated_search_indexes;
use crate::writer::thread::WriterThread;

/// The files by which the log may exceed twice its live size.
const SLACK_FILES: u64 = 2;
/// The bytes that a pass copies for each byte that writes append.
const PACE: u64 = 4;
/// A process copies at most this many files' worth of data at shutdown. The next one continues.
const SHUTDOWN_FILES_MAX: u64 = 16;
/// The longest time from a change, such as a removal, until the size of the log is checked.
const CHECK_DELAY: Duration = Duration::from_secs(1);
/// Measuring the fetched states is slow, so the log grows by this share of them between checks.
const CHECKS_PER_FETCHED: u64 = 8;
/// The delay after a failure doubles up to this, because recovering reopens all replicas.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

fn span() -> Span {
    tracing::debug_span!("compaction", kind = %"incremental")
}

impl WriterThread {
    /// Time until [`WriterThread::compact_in_background`] has work to do, if no job arrives.
    pub fn compaction_time_left(&self) -> Duration {
        let schedule = &self.compaction.schedule;
        if self.failure.is_some() {
            Duration::MAX
        } else if self.is_in_maintenance() {
            CHECK_DELAY
        } else if self.compaction.pass.is_some() {
            schedule.backoff_left()
        } else if schedule.is_outdated || schedule.checked_end != self.log_end() {
            schedule.time_left().max(schedule.backoff_left())
        } else {
            Duration::MAX
        }
    }

    /// Starts a pass if one is due, and runs the steps that it needs to stay ahead. Call it after a
    /// commit. `is_idle` says that no job was waiting.
    pub fn compact_in_background(&mut self, is_idle: bool) {
        let end = self.log_end();
        let appended = end.saturating_sub(self.compaction.schedule.paced_end);
        if self.failure.is_none() && self.compaction.schedule.backoff_left().is_zero() {
            // A request runs the steps of its pass, unless writes outpace it.
            let is_requested = self.is_in_maintenance();
            let schedule = &self.compaction.schedule;
            let interval = self
                .step_bytes()
                .max(schedule.fetched_bytes / CHECKS_PER_FETCHED);
            let has_grown = end >= schedule.checked_end + interval;
            if !is_requested && (has_grown || schedule.time_left().is_zero()) {
                self.run_and_commit(Self::start_if_due);
            }
            if is_idle && !is_requested {
                self.step_in_background();
            } else {
                self.keep_pace(appended);
            }
        }
        self.compaction.schedule.paced_end = self.log_end();
    }

    /// Runs steps while the pass is behind. The next write waits for them, so they are limited in
    /// proportion to what the last commit has `appended`, however far behind the pass is.
    fn keep_pace(&mut self, appended: u64) {
        let mut work = 0;
        while work <= 2 * PACE * appended && self.is_pass_behind() {
            let start = self.log_end();
            if !self.step_in_background() {
                return;
            }
            work += match self.log_end() - start {
                // The step has advanced a merge, or deleted a file.
                0 => self.step_bytes(),
                copied => copied,
            };
        }
    }

    /// Has the size of the log checked after a space was dropped. Of the records so far, a pass
    /// then keeps only the current file.
    pub fn reclaim_dropped(&mut self) {
        let history_start = self.log_end().saturating_sub(self.file_bytes());
        self.compaction.schedule.history_start = history_start;
        self.compaction.schedule.reconsider();
    }

    /// Starts a pass over the whole log soon, if that is damaged. Nothing may be lost.
    pub fn compact_after_repair(&mut self) {
        self.compaction.schedule.is_repaired = true;
        self.compaction.schedule.reconsider();
    }

    /// Begins the pass for [`WriterThread::compact_after_repair`]. Returns whether it is needed.
    fn start_after_repair(&mut self) -> Result<bool> {
        let disk = lock(&self.disk);
        let is_damaged = disk.has_known_damage() || !disk.log().known_gaps()?.is_empty();
        let is_merging = disk.is_merging();
        drop(disk);
        if !is_damaged || !lock(&self.shared.spaces_with_losses).is_empty() {
            self.compaction.schedule.is_repaired = false;
            return Ok(false);
        }

        self.resume_pass(Origin::Background, span)?;
        if is_merging {
            self.compaction.schedule.reconsider();
        } else if self.compaction.pass.is_none() {
            // Ordinary passes need less space, and must go on.
            if self
                .check_space_for(self.live_size() + self.fetched_size())
                .is_err()
            {
                return Ok(false);
            }
            let cut = lock(&self.disk).seal_files()?;
            self.begin_pass(cut, Origin::Background, span())?;
        }
        Ok(true)
    }

    /// Works off the backlog that short-lived processes have left.
    pub fn compact_at_shutdown(&mut self) {
        if self.failure.is_some() {
            return;
        }
        self.run_and_commit(Self::start_if_due);
        let end = self.log_end() + SHUTDOWN_FILES_MAX * self.file_bytes();
        while self.log_end() < end && self.step_in_background() {}
    }

    pub(super) fn log_end(&self) -> Position {
        lock(&self.disk).log().end()
    }

    fn is_pass_behind(&self) -> bool {
        let Some(pass) = &self.compaction.pass else {
            return false;
        };
        PACE * pass.written_by_others(self.log_end()) > pass.copied + self.step_bytes()
    }

    /// Runs one step of the pass in progress, and returns whether another one can follow.
    pub(super) fn step_in_background(&mut self) -> bool {
        let Some(pass) = &self.compaction.pass else {
            return false;
        };
        let origin = pass.origin;
        let span = pass.span.clone();

        let ok = self.run_and_commit(Self::step_pass);
        if self.compaction.pass.is_none() {
            self.compaction.schedule.reconsider();
            if ok {
                self.delete_outdated_search_indexes();
            }
            if origin == Origin::Background {
                span.in_scope(|| tracing::debug!(ok, "compaction ended"));
            }
        }
        ok && self.compaction.pass.is_some()
    }

    /// Returns whether `run` and its commit have succeeded, and backs off otherwise.
    fn run_and_commit(&mut self, run: fn(&mut Self) -> Result<()>) -> bool {
        let end = self.log_end();
        let error = match run(self).and_then(|()| self.commit()) {
            Ok(()) => {
                self.notify(Vec::new(), &Ok(()));
                if self.log_end() > end {
                    self.compaction.schedule.retry = None;
                }
                return true;
            }
            Err(error) => error,
        };

        let last_delay = self.compaction.schedule.retry.map(|retry| retry.delay);
        let mut delay = CHECK_DELAY;
        let has_written = lock(&self.disk).ensure_writable().is_err();
        if error.reason() != Some(ErrorReason::DiskFull) || has_written {
            delay = last_delay.map_or(delay, |last| RETRY_DELAY_MAX.min(2 * last));
            self.recover();
        }
        if last_delay != Some(delay) {
            tracing::warn!(%error, "cannot compact the log");
        }

        let schedule = &mut self.compaction.schedule;
        let at = Instant::now() + delay;
        schedule.retry = Some(Retry { at, delay });
        schedule.reconsider();
        false
    }

    /// Resumes an interrupted pass, or begins one if most of the log is obsolete.
    fn start_if_due(&mut self) -> Result<()> {
        let (size, end) = {
            let disk = lock(&self.disk);
            // The files that a pass leaves describe all spaces and drops again.
            let size = disk
                .log()
                .size()
                .saturating_sub(2 * disk.start_records_size());
            (size, disk.log().end())
        };
        let schedule = &mut self.compaction.schedule;
        schedule.checked_end = end;
        schedule.next_check = Instant::now() + CHECK_DELAY;
        schedule.is_outdated = false;
        schedule.fetched_bytes = 0;

        // A read-only store has no free space.
        if self.compaction.pass.is_some() || self.files.free().unwrap_or(0) == 0 {
            return Ok(());
        }
        if self.compaction.schedule.is_repaired && self.start_after_repair()? {
            return Ok(());
        }
        // A gap may be the only sign that writes are lost, so only a repair may remove it.
        if !lock(&self.disk).log().known_gaps()?.is_empty() {
            return Ok(());
        }
        self.resume_pass(Origin::Background, span)?;
        let slack = SLACK_FILES * self.file_bytes();
        let limit = 2 * self.live_size().bytes() + slack;
        if self.compaction.pass.is_some() || size <= limit {
            return Ok(());
        }
        if lock(&self.disk).is_merging() {
            self.compaction.schedule.reconsider();
            return Ok(());
        }

        self.drop_abandoned_states(end - slack)?;
        let fetched = self.fetched_size();
        let is_catching_up =
            fetched.bytes() > 0 || self.replicas.values().any(Replica::is_catching_up);
        let schedule = &mut self.compaction.schedule;
        schedule.fetched_bytes = fetched.bytes();
        if !is_catching_up || fetched.bytes() > schedule.fetched_at_last_pass {
            schedule.extra_slack = 0;
        }
        if size <= limit + 2 * fetched.bytes() + schedule.extra_slack {
            schedule.reconsider();
            return Ok(());
        }
        self.check_space_for(self.preparation_size() + fetched)?;

        // Keep the newest history, so that a peer that is seconds behind can still pull.
        let history_start = (end - slack * 3 / 4).max(self.compaction.schedule.history_start);
        let cut = lock(&self.disk).log().next_file_start(history_start);
        let cut = match cut {
            Some(cut) => cut,
            None => lock(&self.disk).seal_files()?,
        };
        self.begin_pass(cut, Origin::Background, span())?;

        let schedule = &mut self.compaction.schedule;
        schedule.fetched_at_last_pass = fetched.bytes();
        if is_catching_up {
            schedule.extra_slack = 2 * schedule.extra_slack + slack;
        }
        Ok(())
    }

    /// Discards the fetched states if no catch-up is running, and none has fetched a state since
    /// `recent`.
    fn drop_abandoned_states(&mut self, recent: Position) -> Result<()> {
        // While one space is catching up, the others may just be waiting for their turn.
        let mut replicas = self.replicas.values();
        if !replicas.all(|replica| replica.is_catch_up_abandoned(recent)) {
            return Ok(());
        }
        for (name, replica) in &mut self.replicas {
            self.touched_spaces.insert(name.clone());
            replica.drop_fetched()?;
        }
        Ok(())
    }

    /// A search index can be far larger than the data that remains after removals.
    fn delete_outdated_search_indexes(&self) {
        let log_start = lock(&self.disk).log().start();
        if let Some(sled) = &self.sled
            && let Err(error) = delete_outdated_search_indexes(sled.directory(), log_start)
        {
            tracing::warn!(%error, "cannot delete outdated search indexes");
        }
    }
}
