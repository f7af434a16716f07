//! Keeps the log within a multiple of its live data.
//!
//! There is one way to compact the log, a [`Pass`] over all spaces, and at most one pass at a time.
//! `background.rs` decides when one starts by itself, and keeps it ahead of writes. `requested.rs`
//! runs one for an erasure, a repair or `compact`, and then renews the index (`renewal.rs`).

mod background;
mod pass;
mod renewal;
mod requested;

use self::background::Schedule;
use self::pass::Pass;
use crate::replica::Position;
use crate::storage::RewriteCursor;

/// The compaction state of the writer thread.
#[derive(Default)]
pub struct Compaction {
    pass: Option<Pass>,
    /// The last committed progress of a pass. The index has it too, unless it has been rebuilt.
    cursor: Option<RewriteCursor>,
    /// The cut of the last pass.
    cut: Position,
    schedule: Schedule,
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

    /// Has the size of the log checked again, although nothing may have been appended.
    pub fn reconsider(&mut self) {
        self.schedule.reconsider();
    }
}
