//! Expiry of the text that tombstones keep so that [`Trash::put`](crate::Trash::put) can be
//! undone.
//!
//! The writer thread of a long-running process sweeps all tombstones periodically, in small steps
//! between other jobs. A rewrite of the log on request sweeps them first. The removals reach every
//! node, so a sweep goes by the confirmed time (`clock.rs`). Only a user's `compact` trusts the
//! clock.
//!
//! A sweep writes ordinary events that only remove. It does not compact the log, because that drops
//! the history of every pattern. Readers check for expiry themselves, so what they return does not
//! depend on when a sweep ran.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use consilience_crdt::model::{Key, SpaceName};
use consilience_crdt::replica::Storage;

use super::clock::Clock;
use super::handle::Writer;
use super::thread::WriterThread;
use super::thread::index_source::IndexSource;
use super::thread::job::OWN_COMMIT;
use crate::erasure;
use crate::error::Result;
use crate::tombstone::{expire, holds_digests};

/// Delay before the first sweep. Most commands exit sooner, and so do not pay for one.
const FIRST_SWEEP: Duration = Duration::from_secs(2);
/// Time between sweeps: short compared with the 90-day retention period, and long compared with the
/// cost of a sweep.
const INTERVAL: Duration = Duration::from_secs(3600);
/// Number of tombstones checked in one step, which bounds how long a sweep delays a write.
const STEP: usize = 256;

/// The schedule and progress of the periodic sweep.
pub struct Sweep {
    next_step: Instant,
    /// Batches that the current sweep has not checked yet. Empty between sweeps.
    remaining: Vec<Batch>,
    /// The confirmed time at which the current sweep began.
    time: u64,
    clock: Clock,
}

/// Up to [`STEP`] tombstones, of any spaces.
type Batch = Vec<(SpaceName, Key)>;

impl Sweep {
    pub fn new(index_source: &IndexSource) -> Self {
        let delay = match index_source {
            IndexSource::Directory { .. } => FIRST_SWEEP,
            // A store in memory often holds a dump, which must not change while it is being read.
            IndexSource::Open(_) => INTERVAL,
        };
        Self {
            next_step: Instant::now() + delay,
            remaining: Vec::new(),
            time: 0,
            clock: Clock::new(index_source.writable_store()),
        }
    }

    /// Time until the next step is due.
    pub fn time_left(&self) -> Duration {
        self.next_step.saturating_duration_since(Instant::now())
    }
}

impl Writer {
    /// Removes the text from all tombstones that had expired at `time`, in milliseconds since the
    /// Unix epoch. Its bytes stay in the log until compaction.
    pub(super) fn expire_all(&self, time: u64) -> Result<()> {
        for batch in self.wait(OWN_COMMIT, |writer| Ok(writer.tombstone_batches()))? {
            self.wait(OWN_COMMIT, move |writer| writer.expire(&batch, time))?;
        }
        Ok(())
    }
}

impl WriterThread {
    /// Runs and commits one step of the sweep if it is due. After an error, the rest is left to the
    /// next sweep.
    pub fn continue_sweep(&mut self, sweep: &mut Sweep) {
        if !sweep.time_left().is_zero() {
            return;
        }

        let is_read_only = matches!(
            self.index_source,
            IndexSource::Directory {
                is_read_only: true,
                ..
            }
        );
        if sweep.remaining.is_empty() && !is_read_only && self.files.check_not_replaced().is_ok() {
            sweep.remaining = self.tombstone_batches();
            // Erasure requests expire by the confirmed time too.
            if !sweep.remaining.is_empty() || self.replicas.contains_key(&erasure::space()) {
                sweep.time = sweep.clock.confirm();
                self.shared
                    .confirmed_time
                    .store(sweep.time, Ordering::Relaxed);
            }
        }

        if let Some(batch) = sweep.remaining.pop() {
            match self.expire(&batch, sweep.time).and_then(|()| self.commit()) {
                Ok(()) => self.notify(Vec::new(), &Ok(())),
                Err(error) => {
                    tracing::warn!(%error, "cannot expire the text of deleted patterns");
                    sweep.remaining.clear();
                    self.recover();
                }
            }
        }

        if sweep.remaining.is_empty() {
            sweep.next_step = Instant::now() + INTERVAL;
        }
    }

    fn tombstone_batches(&self) -> Vec<Batch> {
        let mut tombstones = Vec::new();
        for (space, replica) in &self.replicas {
            if !space.is_hidden() || space.is_membership_space() {
                continue;
            }
            tombstones.extend(replica.keys().map(|key| (space.clone(), key)));
        }
        tombstones.chunks(STEP).map(Batch::from).collect()
    }

    fn expire(&mut self, batch: &Batch, time: u64) -> Result<()> {
        for (space, key) in batch {
            if self.failure.is_none() && !self.accepts_writes(space) {
                continue;
            }
            let tombstones = self.replica(space)?;
            // The index row is enough. Texts and embeddings would be read from the log. A sentinel
            // of erased episodes has no text, and many markers.
            if !tombstones.lost().contains_key(key)
                && let Some(head) = tombstones.storage().excerpt(key, &BTreeSet::new())?
                && !holds_digests(&head.pattern)
                && let Some(stored) = tombstones.storage().pattern(key)?
                && let Some(plan) = expire(&stored.entries, time)
            {
                match self.write_plan(space, &stored.pattern, plan) {
                    // One bad tombstone must not block the others, or log compaction.
                    Err(error) if error.is_about_one_pattern() => {
                        tracing::warn!(%error, "cannot update an expired tombstone");
                    }
                    result => result?,
                }
            }
        }
        Ok(())
    }
}
