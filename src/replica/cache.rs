//! Keeps recently written large patterns decoded, so that an event costs the same as in a small
//! one.
//!
//! An event changes a cached pattern in place, and the storage receives only a [`Delta`]. The
//! pattern's digest becomes **stale**, and is computed when the Merkle tree is next read.
//!
//! The storage always has the same entries as the cache, so the cache can be discarded with its
//! replica. A lost pattern is never cached, because its digest is not that of its entries.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use super::storage::{CacheLimits, Delta, Places, Position, Stored, pattern_size};
use crate::model::codec::entries_digest_and_length;
use crate::model::{Digest, IndexedEntries, Key, PatternId, Size};

/// The cached patterns of one replica.
#[derive(Clone, Default)]
pub(super) struct Cache {
    patterns: BTreeMap<Key, Cached>,
    /// The cached patterns whose digest in the Merkle tree is out of date.
    stale: RefCell<BTreeSet<Key>>,
    bytes: usize,
    /// The bytes added since the last [`Cache::take_growth`].
    growth: usize,
}

#[derive(Clone)]
pub(super) struct Cached {
    pattern: PatternId,
    pub entries: IndexedEntries,
    pub contents: Places,
    pub loaded_at: Position,
    pub used_at: Position,
}

/// The log position at which a cached pattern was last used, and its size in bytes.
pub type CacheUse = (Position, usize);

impl Cache {
    pub fn get(&self, key: &Key) -> Option<&Cached> {
        self.patterns.get(key)
    }

    /// Adds a pattern that is not cached yet.
    pub fn insert(&mut self, key: Key, stored: Stored, used_at: Position) {
        let cached = Cached {
            pattern: stored.pattern,
            entries: IndexedEntries::new(stored.entries),
            contents: stored.contents,
            loaded_at: used_at,
            used_at,
        };
        self.bytes += cached.entries.memory_size();
        self.growth += cached.entries.memory_size();
        let replaced = self.patterns.insert(key, cached);
        debug_assert!(replaced.is_none());
    }

    /// Removes a pattern. The caller must update its digest if that is stale.
    pub fn remove(&mut self, key: &Key) -> Option<Cached> {
        let cached = self.patterns.remove(key)?;
        self.bytes -= cached.entries.memory_size();
        self.stale.get_mut().remove(key);
        Some(cached)
    }

    /// Applies the event at `position` to a cached pattern, and returns whether any entry remains.
    pub fn apply(&mut self, key: Key, delta: &Delta, position: Position) -> bool {
        let cached = self.patterns.get_mut(&key).expect("the pattern is cached");
        let before = cached.entries.memory_size();
        cached.entries.apply(&delta.event);
        cached.contents.extend(&delta.contents);
        if !delta.event.removes.is_empty() {
            let referenced = cached.entries.contents();
            cached
                .contents
                .retain(|digest, _| referenced.contains(digest));
        }
        cached.used_at = position;

        let after = cached.entries.memory_size();
        self.bytes = self.bytes + after - before;
        self.growth += after.saturating_sub(before);
        self.stale.get_mut().insert(key);
        !cached.entries.entries().is_empty()
    }

    pub fn has_stale_digests(&self) -> bool {
        !self.stale.borrow().is_empty()
    }

    /// Hashes and measures the patterns whose digests are stale. The caller must put all results
    /// into the tree.
    pub fn refresh_digests(&self) -> impl Iterator<Item = (Key, (Digest, Size))> {
        let stale = self.stale.take().into_iter();
        stale.map(|key| (key, self.patterns[&key].digest_and_size()))
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn take_growth(&mut self) -> usize {
        std::mem::take(&mut self.growth)
    }

    pub fn uses(&self) -> impl Iterator<Item = CacheUse> {
        let patterns = self.patterns.values();
        patterns.map(|cached| (cached.used_at, cached.entries.memory_size()))
    }

    /// Removes the patterns that `is_evicted` selects. Returns the digests and sizes of those that
    /// were stale, which the caller must put into the tree.
    pub fn evict(&mut self, is_evicted: impl Fn(&Cached) -> bool) -> Vec<(Key, (Digest, Size))> {
        let old = self
            .patterns
            .iter()
            .filter(|(_, cached)| is_evicted(cached));
        let keys: Vec<Key> = old.map(|(key, _)| *key).collect();

        let mut refreshed = Vec::new();
        for key in keys {
            let is_stale = self.stale.get_mut().contains(&key);
            if let Some(cached) = self.remove(&key)
                && is_stale
            {
                refreshed.push((key, cached.digest_and_size()));
            }
        }
        refreshed
    }
}

impl Cached {
    pub fn to_stored(&self) -> Option<Stored> {
        Stored::new(
            &self.pattern,
            self.entries.entries().clone(),
            self.contents.clone(),
        )
    }

    fn digest_and_size(&self) -> (Digest, Size) {
        let (digest, length) = entries_digest_and_length(self.entries.entries());
        let length = length + self.pattern.as_str().len();
        (digest, pattern_size(length, self.contents.values()))
    }
}

/// Chooses the least recently used patterns to evict: those last used before the returned position.
pub fn eviction_cutoff(uses: impl Iterator<Item = CacheUse>, limits: CacheLimits) -> Position {
    // Leave some room, so that the patterns are not sorted again for the next write.
    let target = limits.total_max - limits.total_max / 16;
    let mut uses: Vec<CacheUse> = uses.collect();
    uses.sort_unstable();

    let (_, mut kept) = uses.pop().unwrap_or_default();
    for (used_at, bytes) in uses.into_iter().rev() {
        kept += bytes;
        if kept > target {
            return used_at + 1;
        }
    }
    0
}
