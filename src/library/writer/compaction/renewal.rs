//! Decides when the index is renewed. `storage/index/sled.rs` explains how.
//!
//! An erasure, a repair or `compact` renews the index on the caller's thread, because its files
//! keep the bytes of removed rows. A renewal also starts by itself, on a thread of its own, if most
//! of sled's file is obsolete, or if a full disk has forced the index into memory.
//!
//! No renewal begins unless the disk has space for the copy.
//!
//! If an erasure finds no space, it deletes the index and replays the log, and other calls wait for
//! that.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{Position, Replica};

use crate::concurrency::lock;
use crate::error::Result;
use crate::platform::environment::{Limit, lowered};
use crate::storage::{Index, SledIndex, cache_directory};
use crate::writer::handle::Writer;
use crate::writer::thread::WriterThread;

/// The bytes of a new generation for each byte of live entries, in percent. sled writes each page
/// several times as it fills.
const RENEWED_PERCENT: u64 = 250;
/// The bytes by which the index may exceed twice its renewed size.
const SLACK_BYTES: u64 = 8 * 1024 * 1024;
/// The bytes that sled may take in addition to its rows, in segments that it has begun.
const BASE_BYTES: u64 = 2 * 1024 * 1024;
/// The most bytes of large patterns that closing copies. Their rows take about three times as much.
const COPIED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A pattern counts as large from this fraction of that limit, which is about 200 UUIDs.
const LARGE_PATTERNS_PER_LIMIT: u64 = 512;
/// How often the size of the index is checked, and the delay after the first failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The checks pause once this many have seen no change. The memtable is written back before that.
const QUIET_CHECKS: u32 = 3;
/// The delay doubles with each failure, up to this.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

/// The state of the renewals that start by themselves.
pub struct Renewals {
    /// Returns the size of the new generation.
    running: Option<JoinHandle<io::Result<u64>>>,
    next_check: Instant,
    /// The delay after the next failure.
    retry_delay: Duration,
    /// The end of the log and the size of the index at the last check.
    checked: (Position, u64),
    /// The number of consecutive checks that found no change and nothing to do.
    quiet_checks: u32,
    /// The bytes of live entries when the last renewal began.
    last_entries: u64,
    /// The bytes by which its result exceeded the estimate. Allowing for them keeps a wrong
    /// estimate from causing one renewal after another.
    last_excess: u64,
}

impl Renewals {
    pub fn new() -> Self {
        Self {
            running: None,
            next_check: Instant::now() + CHECK_INTERVAL,
            retry_delay: CHECK_INTERVAL,
            checked: (0, 0),
            quiet_checks: 0,
            last_entries: 0,
            last_excess: 0,
        }
    }

    /// The size above which an index with this many bytes of live entries is renewed.
    fn limit(&self, entries: u64) -> u64 {
        let is_similar = entries >= self.last_entries / 2;
        let excess = if is_similar { self.last_excess } else { 0 };
        2 * renewed_size(entries) + excess + SLACK_BYTES
    }

    fn back_off(&mut self, error: &io::Error) {
        if self.retry_delay == CHECK_INTERVAL {
            tracing::warn!(%error, "cannot write a new copy of the index");
        }
        self.next_check = Instant::now() + self.retry_delay;
        self.retry_delay = RETRY_DELAY_MAX.min(2 * self.retry_delay);
    }
}

fn renewed_size(entries: u64) -> u64 {
    entries * RENEWED_PERCENT / 100
}

/// The free disk space that a renewal needs. Writes during the copy make it larger.
fn space_for_renewal(entries: u64) -> u64 {
    BASE_BYTES + renewed_size(entries) * 3 / 2
}

impl WriterThread {
    /// Time until [`WriterThread::renew_in_background`] has work to do, if no job arrives.
    pub fn renewal_time_left(&self, renewals: &Renewals) -> Duration {
        let (checked_end, _) = renewals.checked;
        let is_quiet = renewals.quiet_checks >= QUIET_CHECKS && checked_end == self.log_end();
        if is_quiet || self.sled.is_none() || self.failure.is_some() {
            return Duration::MAX;
        }
        renewals
            .next_check
            .saturating_duration_since(Instant::now())
    }

    /// Starts a renewal if one is due. Call it after a commit.
    pub fn renew_in_background(&self, renewals: &mut Renewals) {
        if Instant::now() < renewals.next_check {
            return;
        }
        renewals.next_check = Instant::now() + CHECK_INTERVAL;

        match &renewals.running {
            Some(thread) if thread.is_finished() => self.finish_renewal(renewals),
            Some(_) => {}
            None => self.renew_if_due(renewals),
        }
    }

    /// Completes a renewal that is running or due, because the next process may be too short-lived.
    /// A bulky index is left to a long-running process, unless it has grown to twice its limit.
    pub fn renew_at_shutdown(&self, renewals: &mut Renewals) {
        if let Some(sled) = &self.sled
            && !sled.is_in_memory()
            && self.is_index_bulky()
            && sled.size().unwrap_or(0) <= 2 * renewals.limit(self.indexed_entries())
        {
            // The thread may have yet to begin its copy.
            while matches!(&renewals.running, Some(thread) if !thread.is_finished()) {
                sled.abandon_renewal();
                thread::sleep(Duration::from_millis(1));
            }
            drop(renewals.running.take().map(JoinHandle::join));
            return;
        }

        self.finish_renewal(renewals);
        if !self.index.is_in_memory() {
            self.renew_if_due(renewals);
            self.finish_renewal(renewals);
        }
    }

    /// Whether the index is large, and consists mostly of large patterns. Copying it would delay a
    /// shutdown, and sled opens quickly enough for so few patterns.
    pub fn is_index_bulky(&self) -> bool {
        let limit = lowered(Limit::CopiedIndex).unwrap_or(COPIED_BYTES_MAX) as u64;
        let all = self.live_size().entries;
        if all <= limit {
            return false;
        }
        let size_min = limit / LARGE_PATTERNS_PER_LIMIT;
        let sizes = self.replicas.values().flat_map(Replica::entry_sizes);
        sizes.filter(|size| *size >= size_min).sum::<u64>() > limit.max(all / 2)
    }

    /// Waits for the running renewal, if there is one.
    fn finish_renewal(&self, renewals: &mut Renewals) {
        match renewals.running.take().map(JoinHandle::join) {
            None => {}
            Some(Ok(Ok(size))) => {
                renewals.last_excess = size.saturating_sub(renewed_size(renewals.last_entries));
                renewals.retry_delay = CHECK_INTERVAL;
            }
            Some(Ok(Err(error))) => {
                // As on any other read, an index with an unreadable row is rebuilt.
                if error.kind() == io::ErrorKind::InvalidData {
                    lock(&self.disk).invalidate_index();
                }
                renewals.back_off(&error);
            }
            Some(Err(_)) => renewals.back_off(&io::Error::other("the thread panicked")),
        }
    }

    fn renew_if_due(&self, renewals: &mut Renewals) {
        let Some(sled) = &self.sled else { return };
        let size = sled.size().unwrap_or(0);
        let entries = self.indexed_entries();
        let is_due = sled.is_in_memory() || size > renewals.limit(entries);

        let before = std::mem::replace(&mut renewals.checked, (self.log_end(), size));
        if !is_due && before == renewals.checked {
            renewals.quiet_checks = renewals.quiet_checks.saturating_add(1);
            return;
        }
        renewals.quiet_checks = 0;
        if !is_due || self.failure.is_some() || self.is_in_maintenance() {
            return;
        }

        // Leave some space, so that the next few writes do not fill the disk again.
        if let Err(error) = self.check_free_space(space_for_renewal(entries) + BASE_BYTES) {
            return tracing::debug!(%error, "cannot renew the index yet");
        }
        renewals.last_entries = entries;
        match self
            .files
            .check_not_replaced()
            .and_then(|()| self.spawn_renewal(sled.clone()))
        {
            Ok(thread) => renewals.running = Some(thread),
            Err(error) => renewals.back_off(&error),
        }
    }

    fn spawn_renewal(&self, sled: Arc<SledIndex>) -> io::Result<JoinHandle<io::Result<u64>>> {
        let index = self.index.clone();
        let builder = thread::Builder::new().name("consilience-renew".into());
        builder.spawn(move || {
            // Rows whose deletion is still buffered would be copied.
            index.drain()?;
            let was_in_memory = sled.is_in_memory();
            sled.renew()?;

            let bytes = sled.size()?;
            tracing::debug!(bytes, "renewed the index");
            if was_in_memory {
                tracing::info!("the index is on disk again");
            }
            Ok(bytes)
        })
    }

    /// About how many bytes the live rows of the index have.
    fn indexed_entries(&self) -> u64 {
        self.live_size().entries + self.fetched_size().entries
    }
}

impl Writer {
    /// Renews the index, and deletes the other derived files except for the caches of the spaces
    /// that are not erased. The caller must hold
    /// [`Shared::maintenance`](crate::writer::shared::Shared::maintenance).
    pub(super) fn purge_index(&self, is_erased: &dyn Fn(&SpaceName) -> bool) -> Result<()> {
        let (index, sled, has_space) = self.inspect_store(|writer| {
            writer.check_open()?;
            let needed = space_for_renewal(writer.indexed_entries());
            let has_space = writer.index.is_in_memory() || writer.files.free()? >= needed;
            Ok((writer.index.clone(), writer.sled.clone(), has_space))
        })?;
        let Some(sled) = sled else { return Ok(()) };

        let mut kept = BTreeSet::new();
        for space in self.spaces().iter().filter(|space| !is_erased(space)) {
            kept.insert(cache_directory(sled.directory(), space));
        }
        if has_space {
            match index.drain().and_then(|()| sled.purge(&kept)) {
                Ok(()) => return Ok(()),
                Err(error) => tracing::warn!(%error, "cannot copy the index; it will be rebuilt"),
            }
        } else {
            tracing::info!("the disk has no space for a copy of the index; it will be rebuilt");
        }

        // A rebuild deletes the old files first, and can do without the disk.
        self.rebuild_index()?;
        self.inspect_store(|writer| writer.check_open())?;
        Ok(sled.delete_unused(&kept)?)
    }
}
