//! Completes a repair without an operator. The data comes from peers, folders and backups.
//!
//! 1. After any damage, a **sweep** reads all patterns, and marks the unreadable ones as lost.
//! 2. While patterns are lost, they are read again from time to time.
//! 3. The local spaces that only repeat other data drop their damage flags after all others have.
//! 4. Once nothing is lost any more, a compaction drops the damaged records.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use consilience_crdt::model::{Key, SpaceName};
use consilience_crdt::replica::{DAMAGED_LOG, Position};

use super::WriterThread;
use crate::concurrency::lock;
use crate::erasure;
use crate::error::Result;
use crate::writer::restrictions::{is_shared, unknown_spaces};

/// The patterns that one step reads. Jobs wait for it.
const STEP_PATTERNS: usize = 256;
/// The delay of a sweep, which a command that only reports the damage need not start.
const SWEEP_DELAY: Duration = Duration::from_secs(1);
/// The time between two readings of the lost patterns, and before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct RepairProgress {
    /// The damaged record that the last sweep was started for.
    swept_damage: Option<Position>,
    /// The patterns that remain to be read. No list is empty.
    unread: Vec<(SpaceName, Vec<Key>)>,
    next_step: Option<Instant>,
    failed_at: Option<Instant>,
    /// Whether anything was lost since the last compaction for a repair.
    had_losses: bool,
    /// The number of spaces with losses when the local ones were last considered.
    considered_spaces: usize,
}

impl RepairProgress {
    /// Time until the next step is due.
    pub fn time_left(&self) -> Duration {
        match self.next_step {
            Some(at) => at.saturating_duration_since(Instant::now()),
            None => Duration::MAX,
        }
    }
}

impl WriterThread {
    /// Reads the contents of patterns, and marks exactly the unreadable ones as lost.
    pub(in crate::writer) fn check_contents(
        &mut self,
        space: &SpaceName,
        keys: &[Key],
    ) -> Result<()> {
        let replica = self.replica(space)?;
        let mut has_changed = false;
        for key in keys {
            has_changed |= replica.check_contents(*key)?;
        }
        if has_changed {
            // The marks are not in the log, from which a checkpoint is brought up to date.
            self.index_source.delete_checkpoint();
        }
        Ok(())
    }

    /// Sets the damage flag of [`unknown_spaces`] after a replay that calls for it. If that cannot
    /// be written, as on a full disk, a later step repeats it.
    pub(super) fn flag_gap(&mut self) -> Result<()> {
        if !std::mem::take(&mut lock(&self.disk).has_unattributed_gap) {
            return Ok(());
        }
        self.shared.has_unflagged_gap.store(true, Ordering::Release);
        // The last attempt to open the store may have failed, which jobs still see.
        let failure = self.failure.take();
        let flagged = self.write_gap_flag().and_then(|()| self.commit_log());
        self.failure = failure;
        if flagged.is_err() {
            self.replicas.clear();
            self.pending_commits.clear();
            lock(&self.disk).undo()?;
            self.replay_log()?;
        }
        Ok(())
    }

    fn write_gap_flag(&mut self) -> Result<()> {
        self.create_space(&unknown_spaces())?;
        let replica = self.replica(&unknown_spaces())?;
        if !replica.has_damaged_log() {
            replica.flag_damaged_log()?;
        }
        Ok(())
    }

    /// Runs and commits whatever is due. Call it after each group of jobs.
    pub(super) fn continue_repairs(&mut self, repairs: &mut RepairProgress) {
        let has_gap = self.shared.has_unflagged_gap.load(Ordering::Acquire);
        let has_losses = has_gap || !lock(&self.shared.spaces_with_losses).is_empty();
        repairs.had_losses |= has_losses;
        let start = Instant::now();
        let is_backing_off = matches!(repairs.failed_at, Some(at) if start < at + RETRY_DELAY);
        if is_backing_off || self.failure.is_some() {
            repairs.next_step = Some(start + RETRY_DELAY);
            return;
        }

        let damage = lock(&self.disk).last_damage();
        if damage > repairs.swept_damage {
            repairs.swept_damage = damage;
            repairs.unread = self.keys_of(self.replicas.keys().cloned().collect(), false);
            repairs.next_step = Some(start + SWEEP_DELAY);
        }
        if !has_losses && repairs.unread.is_empty() {
            repairs.next_step = None;
            repairs.considered_spaces = 0;
            if std::mem::take(&mut repairs.had_losses) {
                self.compact_after_repair();
            }
            return;
        }

        if let Err(error) = self.step_repairs(repairs, has_gap, start) {
            tracing::debug!(%error, "cannot continue the repair yet");
            repairs.failed_at = Some(start);
            self.recover();
        }
    }

    fn step_repairs(
        &mut self,
        repairs: &mut RepairProgress,
        has_gap: bool,
        start: Instant,
    ) -> Result<()> {
        let can_write = || self.files.free().unwrap_or(0) > 0;
        // The search visits all spaces with losses, so it does not follow every job.
        let count = lock(&self.shared.spaces_with_losses).len();
        let is_between_passes = repairs.unread.is_empty() && repairs.time_left().is_zero();
        let mut derived = Vec::new();
        if std::mem::replace(&mut repairs.considered_spaces, count) != count || is_between_passes {
            derived = self.derived_spaces_to_release();
        }
        let writes = (has_gap || !derived.is_empty()) && can_write();
        if writes {
            if has_gap {
                self.write_gap_flag()?;
            }
            for space in &derived {
                self.replica(space)?.accept_loss()?;
            }
            self.commit()?;
            self.notify(Vec::new(), &Ok(()));
            repairs.next_step = Some(start);
            return Ok(());
        }

        if *repairs.next_step.get_or_insert(start + SWEEP_DELAY) > start {
            return Ok(());
        }
        if repairs.unread.is_empty() {
            let spaces = lock(&self.shared.spaces_with_losses).clone();
            repairs.unread = self.keys_of(Vec::from_iter(spaces), true);
        }
        if let Some((space, mut keys)) = repairs.unread.pop()
            && self.replicas.contains_key(&space)
        {
            let step = keys.split_off(keys.len().saturating_sub(STEP_PATTERNS));
            let rest = (!keys.is_empty()).then(|| (space.clone(), keys));
            repairs.unread.extend(rest);
            self.check_contents(&space, &step)?;
            self.commit()?;
            self.notify(Vec::new(), &Ok(()));
        }

        let has_losses = !lock(&self.shared.spaces_with_losses).is_empty();
        let pause = if repairs.unread.is_empty() && has_losses {
            RETRY_DELAY
        } else {
            start.elapsed()
        };
        repairs.next_step = Some(Instant::now() + pause);
        Ok(())
    }

    /// Lists the patterns of these spaces, or only the lost ones.
    fn keys_of(&self, spaces: Vec<SpaceName>, only_lost: bool) -> Vec<(SpaceName, Vec<Key>)> {
        let mut all = Vec::new();
        for space in spaces {
            let mut keys: Vec<Key> = match self.replicas.get(&space) {
                Some(replica) if only_lost => replica.lost().keys().copied().collect(),
                Some(replica) => replica.keys().collect(),
                None => Vec::new(),
            };
            keys.retain(|key| *key != DAMAGED_LOG);
            if !keys.is_empty() {
                all.push((space, keys));
            }
        }
        all
    }

    /// Returns the damaged local spaces that fill again by themselves, once no other space waits
    /// for a source. The member list and folders repeat the erasure requests, and engines their
    /// reports.
    fn derived_spaces_to_release(&self) -> Vec<SpaceName> {
        let is_flagged = |name: &&SpaceName| match self.replicas.get(*name) {
            Some(replica) => replica.has_damaged_log(),
            None => false,
        };
        let with_losses = lock(&self.shared.spaces_with_losses);
        let mut flagged = with_losses.iter().filter(is_flagged);
        if flagged.any(is_shared) {
            return Vec::new();
        }
        let repeating = [erasure::space(), erasure::engine_records()];
        let is_derived =
            |name: &&SpaceName| name.feed_target().is_some() || repeating.contains(name);
        let derived = with_losses.iter().filter(is_flagged).filter(is_derived);
        derived.cloned().collect()
    }
}
