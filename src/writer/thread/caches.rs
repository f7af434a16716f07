//! Bounds the sum of the pattern caches of all replicas.
//!
//! An engine visits its patterns in a cycle. Once they outgrow the cache, evicting the least
//! recently used one would make every write miss. So a full cache usually evicts the patterns that
//! it has just loaded, and only sometimes admits them (bimodal insertion).

use super::WriterThread;
use crate::replica::{CacheLimits, Replica, eviction_cutoff};
use crate::storage::lock;

/// A full cache admits the patterns of one in this many commits.
const ADMISSION_INTERVAL: u32 = 64;
/// Larger patterns are always admitted, because loading one takes more than a millisecond.
const REJECTED_BYTES_MAX: usize = 1024 * 1024;

impl WriterThread {
    /// Evicts patterns if all caches together exceed their limit. Call it before a commit.
    pub(super) fn limit_caches(&mut self) {
        let limits = CacheLimits::DEFAULT;
        for name in &self.touched_spaces {
            if let Some(replica) = self.replicas.get_mut(name) {
                self.cached_bytes += replica.take_cache_growth();
            }
        }
        if self.cached_bytes <= limits.total_max {
            return;
        }

        self.cache_overflows += 1;
        if self.cache_overflows < ADMISSION_INTERVAL {
            self.evict_newly_loaded();
        }
        if self.cached_bytes <= limits.total_max {
            return;
        }

        let uses = self.replicas.values().flat_map(Replica::cache_uses);
        let cutoff = eviction_cutoff(uses, limits);
        self.cache_overflows = 0;
        self.cached_bytes = 0;
        for replica in self.replicas.values_mut() {
            replica.evict_cached(cutoff);
            self.cached_bytes += replica.cache_uses().map(|(_, bytes)| bytes).sum::<usize>();
        }
    }

    fn evict_newly_loaded(&mut self) {
        let last_commit = lock(&self.disk).log().durable_end();
        for name in &self.touched_spaces {
            if let Some(replica) = self.replicas.get_mut(name) {
                let evicted = replica.evict_cached_since(last_commit, REJECTED_BYTES_MAX);
                self.cached_bytes = self.cached_bytes.saturating_sub(evicted);
            }
        }
    }
}
