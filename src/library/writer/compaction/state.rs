//! The state of compaction between its steps.

use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{Position, Rewrite};
use tracing::Span;

use crate::storage::RewriteCursor;

/// The compaction state of the writer thread.
#[derive(Default)]
pub struct Compaction {
    pub(super) pass: Option<Pass>,
    /// The last committed progress of a pass. The index has it too, unless it has been rebuilt.
    pub(super) cursor: Option<RewriteCursor>,
    /// The cut of the last pass.
    pub(super) cut: Position,
    pub(super) schedule: Schedule,
}

impl Compaction {
    /// The cut of the last pass, which a reopened replica has to be told.
    pub fn cut(&self) -> Position {
        self.cut
    }

    /// Discards the pass in progress, whose last step may not have been committed. It resumes from
    /// its cursor.
    pub fn interrupt(&mut self) {
        self.pass = None;
        self.schedule.reconsider();
    }

    /// Makes an interrupted pass start over, unless the index has its cursor.
    pub fn forget_cursor(&mut self) {
        self.cursor = None;
    }
}

/// A pass in progress: see `pass.rs`.
pub(super) struct Pass {
    pub(super) cut: Position,
    /// In the order of their numbers.
    pub(super) spaces: Vec<Pending>,
    /// How many of `spaces` have copied what the current stage has selected.
    pub(super) finished_spaces: usize,
    pub(super) stage: Stage,
    /// The progress after the last step, which the writer thread has yet to commit.
    pub(super) cursor: Option<RewriteCursor>,
    /// The end of the log when the pass began or resumed, and the bytes that it has appended since.
    pub(super) began_at: Position,
    pub(super) copied: u64,
    pub(super) origin: Origin,
    pub(super) span: Span,
}

/// Why a pass runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Background,
    Request,
}

/// A space that existed when the pass began or resumed.
pub(super) struct Pending {
    pub(super) name: SpaceName,
    /// The space number, which changes if the space is dropped and added again.
    pub(super) number: u16,
    pub(super) rewrite: Rewrite,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Copying everything but ordinary patterns. A pass that is interrupted here starts over.
    Preparing,
    /// Choosing the files to delete next.
    Selecting,
    /// Waiting until the disk has space for the patterns that need the records before a position.
    Selected(Position),
    /// Copying those patterns.
    Copying(Position),
    /// Making the index durable, so that it needs none of those records, and releasing their files.
    Syncing(Position),
    /// Deleting the files before that position.
    Deleting(Position),
    Finished,
}

impl Pass {
    /// The bytes that writes have appended during this pass, if the log now ends at `end`.
    pub fn written_by_others(&self, end: Position) -> u64 {
        end - self.began_at - self.copied
    }

    /// Whether the next step syncs the index.
    pub fn is_syncing(&self) -> bool {
        matches!(self.stage, Stage::Syncing(_))
    }

    pub fn progress(&self) -> RewriteCursor {
        let mut remaining = self.spaces.iter();
        RewriteCursor {
            cut: self.cut,
            next: remaining.find_map(|space| Some((space.number, space.rewrite.next_key()?))),
        }
    }
}

/// When to check whether a pass is due. A check takes time in proportion to the spaces and actors.
pub(super) struct Schedule {
    /// The end of the log at the last check that found nothing to do.
    pub(super) checked_end: Position,
    /// Whether the result of that check may be outdated, although nothing was appended.
    pub(super) is_outdated: bool,
    pub(super) next_check: Instant,
    /// The last failure, unless a step has copied something since.
    pub(super) retry: Option<Retry>,
    /// The end of the log after the last steps that followed a commit.
    pub(super) paced_end: Position,
    /// A pass keeps no older records as history, because they include those of a dropped space.
    pub(super) history_start: Position,
    /// Whether a repair has ended, so that a pass should drop the damaged records.
    pub(super) is_repaired: bool,
    /// The size of the fetched states, if the last check has measured it.
    pub(super) fetched_bytes: u64,
    /// Their size when the last background pass began.
    pub(super) fetched_at_last_pass: u64,
    /// The bytes by which the next pass is put off, unless a catch-up fetches more or ends.
    pub(super) extra_slack: u64,
}

/// When to try again after a failure.
#[derive(Clone, Copy)]
pub(super) struct Retry {
    pub(super) at: Instant,
    pub(super) delay: Duration,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            checked_end: 0,
            is_outdated: true,
            next_check: Instant::now(),
            retry: None,
            paced_end: 0,
            history_start: 0,
            is_repaired: false,
            fetched_bytes: 0,
            fetched_at_last_pass: 0,
            extra_slack: 0,
        }
    }
}

impl Schedule {
    pub fn reconsider(&mut self) {
        self.is_outdated = true;
    }

    pub fn time_left(&self) -> Duration {
        self.next_check.saturating_duration_since(Instant::now())
    }

    /// Time until compaction may go on after a failure.
    pub fn backoff_left(&self) -> Duration {
        match self.retry {
            Some(retry) => retry.at.saturating_duration_since(Instant::now()),
            None => Duration::ZERO,
        }
    }
}
