//! Rolls back a rejected batch, in time proportional to the batch.
//!
//! A batch consists of local events, which nobody has seen before their commit. Taking them back
//! only resets their actors' counters, and reads their patterns from the index again. Anything else
//! that is uncommitted, and any storage error, takes the full recovery, which reopens all replicas.

use super::WriterThread;
use crate::concurrency::lock;
use crate::error::Result;

impl WriterThread {
    /// Discards all uncommitted changes.
    pub fn roll_back(&mut self) {
        if !matches!(self.take_back_events(), Ok(true)) {
            self.recover();
        }
    }

    /// Returns `false`, and changes nothing, unless all uncommitted changes are events.
    fn take_back_events(&mut self) -> Result<bool> {
        let committed_end = {
            let disk = lock(&self.disk);
            if !disk.has_only_events_staged() {
                return Ok(false);
            }
            disk.log().durable_end()
        };

        let mut uncommitted = Vec::new();
        for name in &self.touched_spaces {
            let Some(replica) = self.replicas.get(name) else {
                continue;
            };
            let Some(events) = replica.events_to_take_back(committed_end)? else {
                return Ok(false);
            };
            uncommitted.push((name.clone(), events));
        }

        lock(&self.disk).discard_staged();
        self.pending_commits.clear();
        for (name, events) in uncommitted {
            let replica = self.replica(&name)?;
            replica.take_back(&events)?;
            replica.storage().reset_versions(replica.versions());
        }
        Ok(true)
    }
}
