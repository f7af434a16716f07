//! The monitor's state of each space, which every reading updates with its changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use crate::{FeedCounters, Overlaps, SpaceName, SpacePlacement, SpaceStatus};

/// The latest state of all spaces.
#[derive(Default)]
pub struct Spaces {
    pub statuses: BTreeMap<SpaceName, SpaceReading>,
    /// Empty if the store is not connected.
    pub placements: BTreeMap<SpaceName, SpacePlacement>,
    /// For each space that has a cached feed.
    pub feeds: BTreeMap<SpaceName, FeedReading>,
    /// The sum of the events of all spaces, including those that were dropped meanwhile.
    pub events: u64,
    /// The spaces that have lost patterns, other than hidden ones.
    pub with_losses: BTreeSet<SpaceName>,
    /// The spaces whose feeds [await tombstones](FeedReading::awaits_tombstones).
    pub waiting: BTreeSet<SpaceName>,
}

pub struct SpaceReading {
    pub status: SpaceStatus,
    /// Whether the root in `status` has been computed.
    pub has_root: bool,
}

/// The metrics of a space that has a cached feed.
pub struct FeedReading {
    pub counters: FeedCounters,
    pub beliefs: usize,
    /// Whether the feed shows nothing until a peer has sent the removals back.
    pub awaits_tombstones: bool,
    pub overlaps: Overlaps,
    /// When a report or a read last failed.
    pub failed_at: Option<Instant>,
}

/// The changes to one map of [`Spaces`].
pub struct Changes<T> {
    /// Whether the map has no other entries than these.
    pub is_whole: bool,
    /// `None` removes an entry.
    pub entries: BTreeMap<SpaceName, Option<T>>,
}

impl<T> Changes<T> {
    pub fn new(is_whole: bool) -> Self {
        Self {
            is_whole,
            entries: BTreeMap::new(),
        }
    }
}

/// The changes since the previous reading.
pub struct SpaceChanges {
    pub statuses: Changes<SpaceReading>,
    pub placements: Changes<SpacePlacement>,
    pub feeds: Changes<FeedReading>,
}

impl Default for SpaceChanges {
    fn default() -> Self {
        Self {
            statuses: Changes::new(false),
            placements: Changes::new(false),
            feeds: Changes::new(false),
        }
    }
}

impl Spaces {
    pub fn apply(&mut self, changes: SpaceChanges) {
        let events = |space: Option<&SpaceReading>| space.map_or(0, |space| space.status.events);
        update(&mut self.statuses, changes.statuses, |name, old, new| {
            let added = events(new).saturating_sub(events(old));
            self.events = self.events.wrapping_add(added);
            let has_losses = matches!(new, Some(new) if new.status.lost > 0 && !name.is_hidden());
            set_member(&mut self.with_losses, name, has_losses);
        });
        update(&mut self.placements, changes.placements, |_, _, _| {});
        update(&mut self.feeds, changes.feeds, |name, _, new| {
            let is_waiting = new.is_some_and(|feed| feed.awaits_tombstones);
            set_member(&mut self.waiting, name, is_waiting);
        });
    }
}

/// Applies `changes`, and passes the old and the new value of each changed entry to `on_change`.
fn update<T>(
    map: &mut BTreeMap<SpaceName, T>,
    mut changes: Changes<T>,
    mut on_change: impl FnMut(&SpaceName, Option<&T>, Option<&T>),
) {
    if changes.is_whole {
        for name in map.keys() {
            changes.entries.entry(name.clone()).or_default();
        }
    }
    for (name, new) in changes.entries {
        on_change(&name, map.get(&name), new.as_ref());
        match new {
            Some(new) => map.insert(name, new),
            None => map.remove(&name),
        };
    }
}

fn set_member(set: &mut BTreeSet<SpaceName>, name: &SpaceName, is_member: bool) {
    if is_member {
        set.insert(name.clone());
    } else {
        set.remove(name);
    }
}
