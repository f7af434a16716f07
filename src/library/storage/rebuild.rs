//! Logs the cause and the progress of a rebuild of the index, during which a store does not
//! respond.

use std::time::{Duration, Instant};

/// The time between two reports. They are warnings, so that a command which seems stuck shows them.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// A rebuild in progress. Its work is measured in the replay cost of records.
pub struct Rebuild {
    pub cause: String,
    total: usize,
    done: usize,
    started_at: Instant,
    reported_at: Instant,
}

impl Rebuild {
    pub(super) fn new(cause: &str, total: usize) -> Self {
        debug_assert!(total > 0);
        Self {
            cause: cause.into(),
            total,
            done: 0,
            started_at: Instant::now(),
            reported_at: Instant::now(),
        }
    }

    /// Counts a record that the replay has read.
    pub(super) fn advance(&mut self, cost: usize) {
        let cause = &self.cause;
        if self.done == 0 {
            tracing::info!(cause, "rebuilding the index from the log");
        }

        // A merge reads some records twice.
        self.done = self.total.min(self.done + cost);
        if self.reported_at.elapsed() >= REPORT_INTERVAL {
            self.reported_at = Instant::now();
            let percent = 100 * self.done as u64 / self.total as u64;
            tracing::warn!(cause, percent, "still rebuilding the index");
        }
    }

    pub(super) fn finish(self) {
        tracing::info!(duration = ?self.started_at.elapsed(), "rebuilt the index");
    }
}
