//! Compacts the whole log on request, for an erasure, a repair or `compact`.
//!
//! All spaces are copied in one pass, past one cut: see `replica/rewrite.rs`. The caller's thread
//! submits one short job at a time, so a write waits for at most one of them. The old log files are
//! deleted once all copies are durable, and then the index is renewed.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tracing::Span;

use super::trace;
use crate::model::SpaceName;
use crate::replica::{Replica, Rewrite};
use crate::storage::{Index, lock};
use crate::writer::error::{Error, ErrorKind, ErrorReason, Result};
use crate::writer::handle::Writer;
use crate::writer::thread::job::OWN_COMMIT;
use crate::writer::thread::{NOTHING_WRITTEN, WriterThread};

/// A job ends after this many patterns or bytes, which take a few milliseconds to copy.
const STEP_PATTERNS: usize = 512;
const STEP_BYTES: u64 = 1024 * 1024;
/// How long `compact` waits for a load or a catch-up to finish. A rewrite restarts a catch-up, so
/// frequent rewrites could keep it from ever finishing.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// How much longer a rewrite waits for a moment without merges, before it finishes them in one job.
const MERGE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A space that has yet to be copied.
struct Pending {
    name: SpaceName,
    /// The space number, which changes if the space is dropped and added again.
    number: u16,
    rewrite: Rewrite,
}

impl Writer {
    /// Rewrites the log without outdated records and expired text. Fails if the log has damaged
    /// records: rewriting it could lose patterns, so that is left to an explicit repair.
    pub fn compact(&self) -> Result<()> {
        self.check_no_damaged_records()?;
        self.expire_all()?;
        self.rewrite_after_catch_ups(CATCH_UP_TIMEOUT)
    }

    /// Deletes the files that are derived from the log, and renews the index. Fails if the log has
    /// damaged records, because only the index shows which patterns they affect.
    pub fn purge_derived_files(&self) -> Result<()> {
        self.check_no_damaged_records()?;
        let _maintenance = lock(&self.shared.maintenance);
        self.renew_index()
    }

    fn check_no_damaged_records(&self) -> Result<()> {
        let records = self.damaged_records()?;
        if records > 0 {
            let message =
                format!("the log has damaged records ({records}): repair the store first");
            return Err(Error::new(ErrorKind::Damaged, message));
        }
        Ok(())
    }

    /// Copies all readable data to new log files and deletes the old ones. Fails if there is not
    /// enough free disk space.
    pub fn rewrite(&self) -> Result<()> {
        self.rewrite_after_catch_ups(Duration::ZERO)
    }

    fn rewrite_after_catch_ups(&self, timeout: Duration) -> Result<()> {
        let _maintenance = lock(&self.shared.maintenance);
        let deadline = Instant::now() + timeout;
        trace::in_span("rewrite", || {
            let mut result = self.rewrite_log(deadline);
            if result.is_err() && self.inspect_store(|writer| Ok(writer.has_replayed))? {
                // The index has been rebuilt, in memory if it cannot be written.
                result = self.rewrite_log(deadline);
            }
            result.and_then(|()| self.renew_index())
        })
    }

    fn rewrite_log(&self, deadline: Instant) -> Result<()> {
        let mut pending = loop {
            match self.wait(OWN_COMMIT, move |writer| writer.begin_rewrite(deadline))? {
                Some(pending) => break pending,
                None => sleep(POLL_INTERVAL),
            }
        };

        while !pending.is_empty() {
            let span = Span::current();
            let index;
            (pending, index) = self.wait(OWN_COMMIT, move |writer| {
                let _span = span.enter();
                Ok((writer.rewrite_step(pending)?, writer.index.clone()))
            })?;
            // Wait here, or the writer thread would have to wait for a long backlog. That thread
            // also handles a failure.
            drop(index.drain());
        }

        self.wait(OWN_COMMIT, WriterThread::prepare_truncation)?
            .sync()?;
        while self.wait(OWN_COMMIT, |writer| {
            writer.check_rewrite()?;
            Ok(lock(&writer.disk).delete_oldest_file(writer.cut)?)
        })? {}
        Ok(())
    }
}

impl WriterThread {
    /// Cuts the log, and lists what has to be copied. Returns `None` while the rewrite should wait
    /// for a catch-up.
    fn begin_rewrite(&mut self, deadline: Instant) -> Result<Option<Vec<Pending>>> {
        self.check_open()?;
        self.has_replayed = false;
        let now = Instant::now();
        if (now < deadline && self.replicas.values().any(Replica::is_catching_up))
            || (now < deadline + MERGE_TIMEOUT && !self.merging_spaces.is_empty())
        {
            return Ok(None);
        }

        for (name, replica) in &mut self.replicas {
            self.touched_spaces.insert(name.clone());
            replica.merge_all()?;
        }
        self.check_space_for_copy()?;

        self.cut = lock(&self.disk).seal_files()?;
        let mut pending = Vec::new();
        for (name, replica) in self.replicas.iter_mut().rev() {
            pending.push(Pending {
                name: name.clone(),
                number: replica.storage().number(),
                rewrite: replica.begin_rewrite()?,
            });
        }
        Ok(Some(pending))
    }

    /// Fails unless the disk has room for the new files besides the old ones.
    fn check_space_for_copy(&self) -> Result<()> {
        let disk = lock(&self.disk);
        let free = self.files.free()?;
        if disk.log().size() <= free {
            return Ok(());
        }

        let mut size = 0;
        for replica in self.replicas.values() {
            size += disk.live_size(replica.storage().number(), replica.len())?;
        }
        if size <= free {
            return Ok(());
        }

        let size = size.div_ceil(1_000_000);
        let free = free / 1_000_000;
        let message =
            format!("this needs about {size} MB of disk space, but only {free} MB are free");
        let error = Error::new(ErrorKind::Storage, message).context(NOTHING_WRITTEN);
        Err(error.with_reason(ErrorReason::DiskFull))
    }

    /// Fails if the list of what has to be copied is no longer valid: see [`Rewrite`].
    fn check_rewrite(&self) -> Result<()> {
        self.check_open()?;
        if self.has_replayed {
            let message = "the index failed while the log was being compacted";
            return Err(Error::new(ErrorKind::Storage, message));
        }
        Ok(())
    }

    /// Copies the next few patterns, and returns what remains.
    fn rewrite_step(&mut self, mut pending: Vec<Pending>) -> Result<Vec<Pending>> {
        self.check_rewrite()?;
        for _ in 0..STEP_PATTERNS {
            let Some(space) = pending.last_mut() else {
                break;
            };

            let has_more = match self.replicas.get_mut(&space.name) {
                Some(replica) if replica.storage().number() == space.number => {
                    self.touched_spaces.insert(space.name.clone());
                    replica.rewrite_next(&mut space.rewrite)?
                }
                _ => false,
            };
            if !has_more {
                trace::log_copied(&space.name);
                pending.pop();
            }
            if lock(&self.disk).log().unsynced() >= STEP_BYTES {
                break;
            }
        }
        Ok(pending)
    }

    /// Returns the index, which has to be synced before the old files are deleted.
    fn prepare_truncation(&mut self) -> Result<Arc<dyn Index>> {
        self.check_rewrite()?;
        // Move the cursors of idle spaces into the files that remain.
        self.touched_spaces.extend(self.replicas.keys().cloned());
        lock(&self.disk).prepare_truncation()?;
        Ok(self.index.clone())
    }
}
