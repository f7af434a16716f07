//! A handle's in-memory state for reading beliefs: views of spaces, and the state of feeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use consilience_crdt::model::{PatternId, Snapshot, SpaceName};

use crate::beliefs::{BeliefCache, Overlaps};
use crate::tombstone::Erased;
use crate::writer::Cursor;

/// The cached view of each space, empty until the first snapshot.
pub type Views = Mutex<BTreeMap<SpaceName, Arc<Mutex<View>>>>;

/// The cached patterns of one space.
#[derive(Default)]
pub struct View {
    /// `patterns` reflects all changes before this cursor.
    pub cursor: Option<Cursor>,
    pub patterns: Snapshot,
    /// Whether an application has asked for whole patterns. Otherwise, large ones may be sampled.
    pub is_whole: bool,
    /// The sentinels of erased episodes, which `patterns` leaves out.
    pub sentinels: BTreeSet<PatternId>,
    /// Their content, if another process has the store open. Otherwise the retractor has it.
    pub erased: Arc<Erased>,
    /// Whether this process had the store open when `patterns` was loaded.
    pub is_local: bool,
    /// The beliefs derived from `patterns`, built on first use.
    pub belief_cache: Option<BeliefCache>,
    /// About how many bytes the view and what is derived from it take, until the next change.
    pub size: Option<usize>,
    /// Set if the view was emptied to save memory, and has not been read since.
    pub released: Option<Released>,
}

/// What remains of a view that was emptied.
#[derive(Clone, Copy)]
pub struct Released {
    /// The number of beliefs and their overlaps at that time, unless they could not be counted.
    pub counts: Option<(usize, Overlaps)>,
}

/// The state of the store's first sync, as last seen by a handle.
#[derive(Default)]
pub struct FirstSync {
    /// The last result of `Store::awaits_first_sync`.
    pub is_awaited: Option<bool>,
    /// Whether the settings name no peers, and no feed has recorded that yet.
    pub is_standalone_unrecorded: bool,
}

/// Totals over the cached feeds of one space since this process opened the store. Returned by
/// [`CachedFeed::counters`](crate::CachedFeed::counters).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct FeedCounters {
    /// Calls of [`CachedFeed::report`](crate::CachedFeed::report).
    pub reports: u64,
    /// Reports that failed, or in which a pattern was refused.
    pub failures: u64,
    /// Refused patterns, counted once per report.
    pub refused_patterns: u64,
    /// Listings and searches of beliefs that could not read the store.
    pub read_failures: u64,
}
