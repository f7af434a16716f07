//! A thread that polls the large spaces of a store, and updates their search indexes ahead of a
//! search.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::Position;

use super::indexes::Indexes;
use super::update::Occasion;
use crate::concurrency::Worker;
use crate::writer::{JournalCursor, Writer};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Smaller spaces are left to their first search, which indexes them in a few milliseconds.
const PATTERNS_MIN: usize = 2000;
/// If the log grows by more bytes between two changes that are polled, a load or a sync is in
/// progress. Indexing waits for its end, because the work would have to be repeated.
const BULK_BYTES: u64 = 256 * 1024;
/// A space counts as idle after this long without a change.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// The pause after an error, because each attempt may read the whole space.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// What earlier polls have seen of a space.
struct Activity {
    /// The log position after its last change.
    position: Position,
    changed_at: Instant,
    failed_at: Option<Instant>,
}

/// Starts the thread. Dropping the worker cancels the running update.
pub fn start(writer: Writer, indexes: Arc<Indexes>) -> io::Result<Worker> {
    let stop = Arc::<AtomicBool>::default();
    let builder = Worker::builder("consilience-index").cancelling(stop.clone());
    let mut activities = BTreeMap::new();
    let mut cursor = JournalCursor::default();
    builder.start(move |_| {
        poll(&writer, &indexes, &stop, &mut activities, &mut cursor);
        Some(POLL_INTERVAL)
    })
}

impl Activity {
    fn new(position: Position) -> Self {
        Self {
            position,
            changed_at: Instant::now(),
            failed_at: None,
        }
    }

    /// Records the position after the last change. Returns `None` if an update should wait.
    fn poll(&mut self, position: Position) -> Option<Occasion> {
        let growth = position.saturating_sub(self.position);
        self.position = position;
        if growth > 0 {
            self.changed_at = Instant::now();
        }

        if growth > BULK_BYTES || self.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY) {
            None
        } else if self.changed_at.elapsed() < IDLE_TIME {
            Some(Occasion::InUse)
        } else {
            Some(Occasion::Idle)
        }
    }
}

fn poll(
    writer: &Writer,
    indexes: &Indexes,
    stop: &AtomicBool,
    activities: &mut BTreeMap<SpaceName, Activity>,
    cursor: &mut JournalCursor,
) {
    let mut new = Vec::new();
    for space in writer.changed_spaces(cursor) {
        match writer.space(&space) {
            Some(view) if view.patterns >= PATTERNS_MIN && !space.is_local() => {
                new.push((space, Activity::new(view.unchanged_since)));
            }
            _ => drop(activities.remove(&space)),
        }
    }

    for (space, activity) in &mut *activities {
        let is_being_dropped = writer.generation(space).is_err();
        let Some(view) = writer.space(space).filter(|_| !is_being_dropped) else {
            continue;
        };
        if let Some(occasion) = activity.poll(view.unchanged_since)
            && !stop.load(Ordering::Relaxed)
            && let Err(error) = indexes.prepare(space, occasion, stop)
        {
            // The next search reports the error, if it persists.
            tracing::debug!(%error, %space, "cannot update the search index");
            activity.failed_at = Some(Instant::now());
        }
    }
    // The first poll cannot tell whether a bulk write is in progress.
    for (space, activity) in new {
        activities.entry(space).or_insert(activity);
    }
}
