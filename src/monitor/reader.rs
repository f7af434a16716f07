//! Polls a store for a [`Reading`].

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use super::reading::{FeedReading, Reading};
use crate::model::Key;
use crate::platform::free_space;
use crate::process::{Call, NetworkCall, QuickStatus};
use crate::writer::Result;
use crate::{
    BeliefSummaries, Cursor, ErrorKind, ErrorReason, Overlaps, Space, SpaceName, SpacePlacement,
    SpaceStatus, Store,
};

/// The number of recent changes shown in the web UI. Also limits how many changes a poll reads,
/// because it reads each changed pattern in full.
pub const RECENT_CHANGES: usize = 12;
/// Counting erasures gets slower with the numbers of requests and spaces, so a count is reused for
/// this multiple of the time that it took.
const RECOUNT_FACTOR: u32 = 100;
/// Limits that reuse, because a count may also have waited for the disk.
const RECOUNT_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Polls a store, tracking its position in each space's change stream.
pub struct Reader {
    store: Store,
    /// The change cursor of each space. `None` before the first reading.
    cursors: Option<BTreeMap<SpaceName, Cursor>>,
    /// The overlaps of each space with a cached feed, and the beliefs that they were counted in.
    overlaps: BTreeMap<SpaceName, (Weak<BeliefSummaries>, Overlaps)>,
    unfinished_erasures: Option<usize>,
    recount_erasures_at: Instant,
}

impl Reader {
    pub fn new(store: Store) -> Self {
        Self {
            store,
            cursors: None,
            overlaps: BTreeMap::new(),
            unfinished_erasures: None,
            recount_erasures_at: Instant::now(),
        }
    }

    pub fn read(&mut self) -> Result<Reading> {
        let QuickStatus {
            status,
            unknown_roots,
        } = self.store.quick_status()?;
        let (mut peers, is_connected) = match self.store.cluster().peers() {
            Err(error) if error.kind() == ErrorKind::NotConnected => (Vec::new(), false),
            peers => (peers?, true),
        };
        peers.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
        let placements = self.read_placements()?;
        let configured_peers = if_available(self.store.cluster().configured_peers())?;
        let settings_problem = if_available(self.store.network(&NetworkCall::settings_problem()))?;
        let commit_latencies = if_available(self.store.call(&Call::commit_latencies()).map(Some))?;
        let free_bytes = status
            .folder
            .as_ref()
            .and_then(|folder| free_space(folder).ok());

        let mut changes = Vec::new();
        let mut cursors = BTreeMap::new();
        let mut feeds = Vec::new();
        // Skip local-only and internal spaces (names that start with a dot), such as feed state.
        for SpaceStatus { name, .. } in status.spaces.iter().filter(|space| !space.name.is_local())
        {
            let cursor = match self.read_space(name, &mut changes, &mut feeds) {
                // The space was dropped after the status was read.
                Err(error) if error.reason() == Some(ErrorReason::SpaceDropped) => continue,
                cursor => cursor?,
            };
            cursors.insert(name.clone(), cursor);
        }

        self.cursors = Some(cursors);
        Ok(Reading {
            is_connected,
            settings_problem,
            damage: self.store.maintenance().known_damage()?,
            withholds_beliefs: self.store.withholds_beliefs()?,
            status,
            unknown_roots,
            peers,
            configured_peers,
            placements,
            feeds,
            free_bytes,
            commit_latencies,
            unfinished_erasures: self.count_unfinished_erasures(),
            changes,
        })
    }

    fn count_unfinished_erasures(&mut self) -> Option<usize> {
        let start = Instant::now();
        if start >= self.recount_erasures_at {
            // The store logs an unreadable request, which must not hide the other metrics.
            let requests = self.store.call(&Call::erasure_progress()).ok();
            self.unfinished_erasures =
                requests.map(|all| all.iter().filter(|request| !request.is_complete).count());
            let pause = RECOUNT_PAUSE_MAX.min(RECOUNT_FACTOR * start.elapsed());
            self.recount_erasures_at = Instant::now() + pause;
        }
        self.unfinished_erasures
    }

    /// Returns `None` for a space without a cached feed, whose beliefs may not be in memory.
    fn read_feed(&mut self, name: &SpaceName, space: &Space) -> Result<Option<FeedReading>> {
        let Some(counters) = self.store.feed_counters(name) else {
            return Ok(None);
        };

        // Counting visits every pattern, so do it only after a change.
        let beliefs = space.summaries()?;
        let current = Arc::downgrade(&beliefs);
        let (counted_in, overlaps) = self.overlaps.entry(name.clone()).or_default();
        if !counted_in.ptr_eq(&current) {
            *overlaps = space.inspect().overlaps()?;
            *counted_in = current;
        }

        Ok(Some(FeedReading {
            space: name.clone(),
            counters,
            beliefs: beliefs.len(),
            awaits_tombstones: space.call(Call::awaits_tombstones)?,
            overlaps: *overlaps,
        }))
    }

    fn read_placements(&self) -> Result<BTreeMap<SpaceName, SpacePlacement>> {
        let placements = if_available(self.store.cluster().placement())?;
        let entry = |placement: SpacePlacement| (placement.space.clone(), placement);
        Ok(placements.into_iter().map(entry).collect())
    }

    /// Appends a space's changes since the previous reading and its feed metrics, and returns its
    /// cursor.
    fn read_space(
        &mut self,
        name: &SpaceName,
        changes: &mut Vec<Value>,
        feeds: &mut Vec<FeedReading>,
    ) -> Result<Cursor> {
        let space = self.store.existing_space(name)?;
        feeds.extend(self.read_feed(name, &space)?);
        match &self.cursors {
            None => space.cursor(),
            // A new space has no cursor, so all its patterns count as changes.
            Some(previous) => read_changes(&space, previous.get(name).copied(), changes),
        }
    }
}

/// Returns the default if the store is not connected, or is open in a process that lacks the call.
fn if_available<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotConnected || error.is_unsupported() => {
            Ok(T::default())
        }
        result => result,
    }
}

/// Appends a space's changes after `cursor` to `changes`, and returns the next cursor.
fn read_changes(space: &Space, cursor: Option<Cursor>, changes: &mut Vec<Value>) -> Result<Cursor> {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let limit = RECENT_CHANGES.saturating_sub(changes.len());
    let (ids, next) = match cursor {
        Some(_) if limit > 0 => {
            // If the cursor has expired, the changes are skipped.
            let found = space.call(|name| Call::changes(name, cursor, 0))?;
            (found.patterns.unwrap_or_default(), found.cursor)
        }
        None if limit > 0 => {
            let next = space.cursor()?;
            (space.call(|name| Call::ids(name, Key::default()))?.0, next)
        }
        _ => return space.cursor(),
    };

    for id in ids.iter().take(limit) {
        let pattern = match space.get(id) {
            Err(error) if error.kind() == ErrorKind::Damaged => continue,
            pattern => pattern?,
        };
        let label = pattern.as_ref().and_then(|pattern| pattern.label.as_ref());
        changes.push(json!({
            "time": now.as_secs(),
            "space": space.name(),
            "pattern": label.map_or(id.as_str(), |label| label.as_str()),
            "episodes": pattern.as_ref().map(|pattern| pattern.episodes.len()),
        }));
    }

    // If there were too many changes, skip the later ones too.
    if ids.len() > limit {
        space.cursor()
    } else {
        Ok(next)
    }
}
