//! One pass of log compaction: copies the live data of all spaces, and deletes the files before a
//! cut. `replica/rewrite.rs` explains why the copies are enough to restore the store.
//!
//! A pass advances in short steps, each with a commit of its own, so a write waits for at most one.
//! It copies each pattern once. Each step saves a cursor in the index, so after a crash or an error
//! the pass resumes with the same cut, and the log never holds more than one extra copy.
//!
//! If the disk has no space for the rest of the copy, the pass takes the files one by one: it
//! copies the patterns that the oldest file refers to, and deletes that file. It never begins to
//! copy what does not fit. Those patterns are not in key order, so if such a pass is interrupted,
//! it copies some of them again.

use consilience_crdt::model::{Key, TotalSize};
use consilience_crdt::replica::{Position, Replica, Rewrite};
use tracing::Span;

use super::state::{Origin, Pass, Pending, Stage};
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::storage::{FILE_MAX, RewriteCursor, SpaceReplica};
use crate::writer::thread::{NOTHING_WRITTEN, WriterThread};

/// A step ends after this many patterns, or this share of a log file. Copying either takes a few
/// milliseconds.
const STEP_PATTERNS: usize = 512;
const STEPS_PER_FILE: u64 = 8;
/// A copy also replaces the index row of its pattern, for which sled needs up to this multiple of
/// the row.
const INDEX_GROWTH: u64 = 2;

impl WriterThread {
    /// About how large the log would be after a pass.
    pub(super) fn live_size(&self) -> TotalSize {
        self.replicas.values().map(Replica::live_size).sum()
    }

    /// About how much catch-ups have fetched and not merged. Takes time in proportion to that.
    pub(super) fn fetched_size(&self) -> TotalSize {
        self.replicas.values().map(Replica::fetched_size).sum()
    }

    /// About how much a pass copies before it selects any pattern.
    pub(super) fn preparation_size(&self) -> TotalSize {
        self.replicas.values().map(Replica::history_size).sum()
    }

    /// The bytes after which a step ends.
    pub(super) fn step_bytes(&self) -> u64 {
        self.file_bytes() / STEPS_PER_FILE
    }

    /// The usual size of a log file. Spilled files of a store in memory can be larger.
    pub(super) fn file_bytes(&self) -> u64 {
        self.files.file_max().min(FILE_MAX)
    }

    /// The free disk space that copying this much data takes, in the log and in the index.
    fn space_for(&self, size: TotalSize) -> u64 {
        if self.index.is_in_memory() {
            return size.bytes();
        }
        size.bytes() + INDEX_GROWTH * size.entries
    }

    /// Fails unless the disk has space for a copy of this much data.
    pub(super) fn check_space_for(&self, size: TotalSize) -> Result<()> {
        self.check_free_space(self.space_for(size))
    }

    /// Fails unless the disk has this many free bytes.
    pub(super) fn check_free_space(&self, needed: u64) -> Result<()> {
        let free = self.files.free()?;
        if needed <= free {
            return Ok(());
        }

        let needed = needed.div_ceil(1_000_000);
        let free = free / 1_000_000;
        let message =
            format!("this needs about {needed} MB of disk space, but only {free} MB are free");
        let error = Error::new(ErrorKind::Storage, message).context(NOTHING_WRITTEN);
        Err(error.with_reason(ErrorReason::DiskFull))
    }

    /// Begins a pass. `cut` must be the start of a log file, and no merge may be in progress.
    pub(super) fn begin_pass(&mut self, cut: Position, origin: Origin, span: Span) -> Result<()> {
        debug_assert_eq!(lock(&self.disk).log().file_start(cut), cut);
        self.compaction.cursor = None;
        self.start_pass(cut, Stage::Preparing, origin, span, |replica| {
            Ok(replica.begin_rewrite(cut)?)
        })
    }

    /// Resumes an interrupted pass, if there is one and none is in progress.
    pub(super) fn resume_pass(&mut self, origin: Origin, span: impl Fn() -> Span) -> Result<()> {
        if self.compaction.pass.is_some() {
            return Ok(());
        }
        let (saved, oldest_end) = {
            let mut disk = lock(&self.disk);
            (disk.rewrite_cursor()?, disk.log().oldest_file_end())
        };
        let cursor = self.compaction.cursor.or(saved);
        let has_file_left =
            |cursor: &RewriteCursor| matches!(oldest_end, Some(end) if end <= cursor.cut);
        let Some(RewriteCursor { cut, next }) = cursor.filter(has_file_left) else {
            return Ok(());
        };

        self.start_pass(cut, Stage::Selecting, origin, span(), |replica| {
            let number = replica.storage().number();
            let next_key = match next {
                Some((next_number, key)) if number == next_number => Some(key),
                Some((next_number, _)) if number > next_number => Some(Key::default()),
                _ => None,
            };
            Ok(replica.resume_rewrite(cut, next_key))
        })
    }

    fn start_pass(
        &mut self,
        cut: Position,
        stage: Stage,
        origin: Origin,
        span: Span,
        start: impl Fn(&mut SpaceReplica) -> Result<Rewrite>,
    ) -> Result<()> {
        debug_assert!(self.compaction.pass.is_none());
        self.compaction.cut = cut;
        let began_at = lock(&self.disk).log().end();

        let mut spaces = Vec::new();
        for (name, replica) in &mut self.replicas {
            self.touched_spaces.insert(name.clone());
            spaces.push(Pending {
                name: name.clone(),
                number: replica.storage().number(),
                rewrite: copy(replica, &start)?,
            });
        }
        spaces.sort_by_key(|space| space.number);

        self.compaction.pass = Some(Pass {
            cut,
            spaces,
            finished_spaces: 0,
            stage,
            cursor: None,
            began_at,
            copied: lock(&self.disk).log().end() - began_at,
            origin,
            span,
        });
        Ok(())
    }

    /// Runs one step of the pass in progress, which the caller must commit. Nothing may be
    /// uncommitted before. If the disk has no space, the step fails and can be repeated. Any other
    /// error interrupts the pass.
    pub(super) fn step_pass(&mut self) -> Result<()> {
        self.check_open()?;
        let Some(mut pass) = self.compaction.pass.take() else {
            return Ok(());
        };
        debug_assert_eq!(lock(&self.disk).log().unsynced(), 0);
        // A failed commit would have interrupted the pass.
        self.compaction.cursor = pass.cursor.or(self.compaction.cursor);
        let _span = pass.span.clone().entered();

        if let Stage::Selected(until) = pass.stage {
            if let Err(error) = self.check_space_for(self.selected_size(&pass)) {
                self.compaction.pass = Some(pass);
                return Err(error);
            }
            pass.stage = Stage::Copying(until);
        }

        let start = lock(&self.disk).log().end();
        pass.stage = self.run_stage(&mut pass)?;
        pass.copied += lock(&self.disk).log().end() - start;

        if pass.stage == Stage::Finished {
            return Ok(());
        }
        if pass.stage != Stage::Preparing && pass.cursor != Some(pass.progress()) {
            pass.cursor = Some(pass.progress());
            lock(&self.disk).stage_rewrite_cursor(&pass.progress());
        }
        self.compaction.pass = Some(pass);
        Ok(())
    }

    /// Does one step of the current stage, and returns the stage after that.
    fn run_stage(&mut self, pass: &mut Pass) -> Result<Stage> {
        let stage = pass.stage;
        debug_assert!(pass.spaces.is_sorted_by_key(|space| space.number));
        if let Stage::Syncing(until) | Stage::Deleting(until) = stage {
            debug_assert!(until <= pass.cut, "records after the cut have no copy");
            debug_assert_eq!(pass.finished_spaces, pass.spaces.len());
        }

        Ok(match stage {
            Stage::Preparing | Stage::Copying(_) if self.copy_selected(pass)? => stage,
            Stage::Preparing | Stage::Selecting => Stage::Selected(self.select(pass)?),
            Stage::Copying(until) => Stage::Syncing(until),
            Stage::Syncing(until) => {
                // Move the cursors of idle spaces into the files that remain.
                self.touched_spaces.extend(self.replicas.keys().cloned());
                lock(&self.disk).prepare_truncation(until)?;
                Stage::Deleting(until)
            }
            Stage::Deleting(until) if lock(&self.disk).delete_oldest_file(until)? => stage,
            Stage::Deleting(until) if until < pass.cut => Stage::Selecting,
            Stage::Deleting(_) => Stage::Finished,
            Stage::Selected(_) | Stage::Finished => stage,
        })
    }

    /// Selects the patterns to copy next, and returns the position before which the log is no
    /// longer needed after that.
    fn select(&mut self, pass: &mut Pass) -> Result<Position> {
        let rest = self.space_for(self.live_size()).saturating_sub(pass.copied);
        let until = match lock(&self.disk).log().oldest_file_end() {
            Some(end) if rest > self.files.free()? => end.min(pass.cut),
            _ => pass.cut,
        };

        for space in &mut pass.spaces {
            if let Some(replica) = self.replica_of(space) {
                replica.select_until(&mut space.rewrite, until)?;
            }
        }
        pass.finished_spaces = 0;
        Ok(until)
    }

    fn selected_size(&self, pass: &Pass) -> TotalSize {
        let size = |space: &Pending| Some(self.replica_of(space)?.selected_size(&space.rewrite));
        pass.spaces.iter().filter_map(size).sum()
    }

    /// Returns `None` if the space has been dropped.
    fn replica_of(&self, space: &Pending) -> Option<&SpaceReplica> {
        let replica = self.replicas.get(&space.name);
        replica.filter(|replica| replica.storage().number() == space.number)
    }

    /// Copies the next few patterns, and returns whether more may be selected.
    fn copy_selected(&mut self, pass: &mut Pass) -> Result<bool> {
        for _ in 0..STEP_PATTERNS {
            let Some(space) = pass.spaces.get_mut(pass.finished_spaces) else {
                return Ok(false);
            };

            let mut has_copied = false;
            if self.replica_of(space).is_some() {
                has_copied = copy(self.replica(&space.name)?, |replica| {
                    Ok(replica.rewrite_next(&mut space.rewrite)?)
                })?;
            }
            if !has_copied {
                if pass.stage == Stage::Copying(pass.cut) {
                    tracing::debug!(space = %space.name, "copied the live data");
                }
                pass.finished_spaces += 1;
            }
            if lock(&self.disk).log().unsynced() >= self.step_bytes() {
                break;
            }
        }
        Ok(true)
    }
}

/// Runs a function that copies data of a replica. That does not count as a change, so that the
/// watch cursors of an idle space stay valid.
fn copy<T>(
    replica: &mut SpaceReplica,
    run: impl FnOnce(&mut SpaceReplica) -> Result<T>,
) -> Result<T> {
    let is_idle = !replica.is_merging() && !replica.storage().is_changed();
    let lost = replica.lost().len();
    let result = run(replica)?;
    if is_idle && replica.lost().len() == lost {
        replica.storage().take_changed();
    }
    Ok(result)
}
