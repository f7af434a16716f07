//! The search indexes that are in memory, and the budget that they share.
//!
//! A slot is removed only while nobody else holds it. Whatever may still save an index is therefore
//! found by an erasure, which waits for it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use consilience_crdt::model::SpaceName;
use itertools::Itertools;

use super::SearchIndex;
use crate::platform::environment::{Limit, lowered};
use crate::writer::Cursor;

/// The memory of all indexes but the largest, in bytes. A large space must not evict all others.
const BUDGET: usize = 256_000_000;

/// The index of one space, and the state that is accessible while it is locked.
#[derive(Default)]
pub struct Slot {
    pub index: RwLock<SearchIndex>,
    /// Opens the saved index, without the lock that all slots share.
    pub opening: OnceLock<()>,
    /// The percentage of the running update that is done.
    pub progress: Mutex<Option<u8>>,
    /// Whether this process has searched the space.
    pub is_searched: AtomicBool,
    /// Whether a server's request has searched it. Such a request must not wait for a save.
    pub is_served: AtomicBool,
    /// How often the index has been cleared. A change cancels a background update.
    pub clears: AtomicUsize,
}

impl Slot {
    pub fn read(&self) -> RwLockReadGuard<'_, SearchIndex> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, SearchIndex> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }
}

pub struct Slots {
    entries: BTreeMap<SpaceName, Entry>,
    budget: usize,
    /// The sum of the bytes of `entries`.
    bytes: usize,
    /// Counts the uses of all slots.
    clock: u64,
    /// How far each evicted index had come, so that no background update loads it again for nothing.
    evicted: BTreeMap<SpaceName, Cursor>,
}

struct Entry {
    slot: Arc<Slot>,
    /// The size of the index after its last use.
    bytes: usize,
    used_at: u64,
}

impl Slots {
    pub fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            budget: lowered(Limit::SearchIndexes).unwrap_or(BUDGET),
            bytes: 0,
            clock: 0,
            evicted: BTreeMap::new(),
        }
    }

    pub fn get(&self, space: &SpaceName) -> Option<Arc<Slot>> {
        Some(self.entries.get(space)?.slot.clone())
    }

    pub fn get_or_create(&mut self, space: &SpaceName) -> Arc<Slot> {
        self.evicted.remove(space);
        let entry = self.entries.entry(space.clone()).or_insert_with(|| Entry {
            slot: Arc::default(),
            bytes: 0,
            used_at: self.clock,
        });
        entry.slot.clone()
    }

    /// Returns all slots, which stay while the result exists.
    pub fn all(&self) -> Vec<(SpaceName, Arc<Slot>)> {
        let entries = self.entries.iter();
        entries
            .map(|(space, entry)| (space.clone(), entry.slot.clone()))
            .collect()
    }

    /// Removes the slot of a space that was dropped, even if it is in use.
    pub fn remove(&mut self, space: &SpaceName) -> Option<Arc<Slot>> {
        self.evicted.remove(space);
        let entry = self.entries.remove(space)?;
        self.bytes -= entry.bytes;
        Some(entry.slot)
    }

    /// Records a use of an index that now takes `bytes`. Returns the slots that must go for it, the
    /// least recently used first.
    pub fn record_use(&mut self, space: &SpaceName, bytes: usize) -> Vec<(SpaceName, Arc<Slot>)> {
        let Some(entry) = self.entries.get_mut(space) else {
            return Vec::new();
        };
        self.clock += 1;
        entry.used_at = self.clock;
        let before = std::mem::replace(&mut entry.bytes, bytes);
        self.bytes = self.bytes - before + bytes;
        if bytes <= before || self.bytes <= self.budget {
            return Vec::new();
        }

        let mut sizes = self.entries.values().map(|entry| entry.bytes).collect_vec();
        sizes.sort_unstable();
        let mut total = self.bytes;
        let mut excess = Vec::new();
        let oldest_first = self
            .entries
            .iter()
            .sorted_by_key(|(_, entry)| entry.used_at);
        for (name, entry) in oldest_first.filter(|(name, _)| *name != space) {
            if total - sizes.last().unwrap_or(&0) <= self.budget {
                break;
            }
            total -= entry.bytes;
            if let Ok(position) = sizes.binary_search(&entry.bytes) {
                sizes.remove(position);
            }
            excess.push((name.clone(), entry.slot.clone()));
        }
        excess
    }

    /// Removes `slot`, whose index is at `cursor`, unless someone other than the caller holds it.
    pub fn evict(&mut self, space: &SpaceName, slot: &Arc<Slot>, cursor: Option<Cursor>) {
        let is_unused = matches!(self.entries.get(space), Some(entry) if Arc::ptr_eq(&entry.slot, slot))
            && Arc::strong_count(slot) == 2;
        if is_unused {
            self.remove(space);
            self.evicted
                .extend(cursor.map(|cursor| (space.clone(), cursor)));
        }
    }

    /// Whether the index of `space` was evicted when it had all changes before `end`.
    pub fn was_evicted_at(&self, space: &SpaceName, end: Cursor) -> bool {
        matches!(self.evicted.get(space), Some(cursor) if cursor.reaches(end))
    }

    /// Call this when the saved indexes have been deleted.
    pub fn forget_evicted(&mut self) {
        self.evicted.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(space: &str) -> SpaceName {
        SpaceName::new(space).unwrap()
    }

    /// Uses an index, and returns the names of those that remain.
    fn search(slots: &mut Slots, space: &str, bytes: usize) -> String {
        slots.get_or_create(&name(space));
        for (space, slot) in slots.record_use(&name(space), bytes) {
            slots.evict(&space, &slot, None);
        }
        slots.entries.keys().join("")
    }

    #[test]
    fn the_least_recently_used_index_goes_and_the_largest_does_not_count() {
        let mut slots = Slots::new();
        let third = BUDGET / 3;
        for space in ["a", "b", "c"] {
            search(&mut slots, space, third);
        }
        assert_eq!(search(&mut slots, "L", 10 * BUDGET), "Labc");
        assert_eq!(search(&mut slots, "a", third), "Labc");
        assert_eq!(search(&mut slots, "d", third), "Lacd");
        assert_eq!(search(&mut slots, "e", third), "Lade");
        assert_eq!(search(&mut slots, "f", third), "adef");
        assert_eq!(slots.bytes, 4 * third);
    }

    #[test]
    fn a_slot_stays_while_it_is_held() {
        let mut slots = Slots::new();
        search(&mut slots, "a", BUDGET);
        let held = slots.get(&name("a"));
        search(&mut slots, "b", BUDGET);
        assert_eq!(search(&mut slots, "c", BUDGET), "abc");

        drop(held);
        assert_eq!(search(&mut slots, "d", BUDGET), "cd");
    }
}
