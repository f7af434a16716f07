//! Polls a store for a [`Reading`].

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use super::reading::{FeedReading, Reading};
use crate::model::Key;
use crate::platform::free_space;
use crate::process::{Call, NetworkCall, QuickStatus};
use crate::writer::{Result, unless_dropped};
use crate::{
    BeliefSummaries, Cursor, ErrorKind, Overlaps, Space, SpaceName, SpacePlacement, Store,
};

/// The number of recent changes shown in the web UI. Also limits how many changes a poll reads,
/// because it reads each changed pattern in full.
pub const RECENT_CHANGES: usize = 12;
/// Counting erasures gets slower with the numbers of requests and spaces, so a count is reused for
/// this multiple of the time that it took.
const RECOUNT_FACTOR: u32 = 100;
/// Limits that reuse, because a count may also have waited for the disk.
const RECOUNT_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A reading counts beliefs for this long, and the next one goes on with the other spaces. Loading
/// many spaces must not make the store look unresponsive.
const COUNT_TIME_MAX: Duration = Duration::from_secs(2);

/// Polls a store, tracking its position in each space's change stream.
pub struct Reader {
    store: Store,
    /// The change cursor of each space. `None` before the first reading.
    cursors: Option<BTreeMap<SpaceName, Cursor>>,
    pub lists_changes: bool,
    /// For each space with a cached feed.
    counts: BTreeMap<SpaceName, BeliefCounts>,
    unfinished_erasures: Option<usize>,
    recount_erasures_at: Instant,
}

#[derive(Default)]
struct BeliefCounts {
    beliefs: usize,
    overlaps: Overlaps,
    counted_in: Weak<BeliefSummaries>,
    checked_at: Option<Instant>,
}

impl BeliefCounts {
    fn update(&mut self, space: &Space) -> Result<()> {
        // Counting visits every pattern, so do it only after a change.
        let beliefs = space.summaries()?;
        let current = Arc::downgrade(&beliefs);
        if !self.counted_in.ptr_eq(&current) {
            self.beliefs = beliefs.len();
            self.overlaps = space.inspect().overlaps()?;
            self.counted_in = current;
        }
        self.checked_at = Some(Instant::now());
        Ok(())
    }
}

impl Reader {
    pub fn new(store: Store) -> Self {
        Self {
            store,
            cursors: None,
            lists_changes: true,
            counts: BTreeMap::new(),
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

        // Skip local-only and internal spaces (names that start with a dot), such as feed state.
        let names = status.spaces.iter().map(|space| &space.name);
        let names: Vec<_> = names.filter(|name| !name.is_local()).collect();
        let changes = if self.lists_changes {
            self.read_all_changes(&names)?
        } else {
            Vec::new()
        };
        let feeds = self.read_feeds()?;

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
            stranded: if_available(self.store.network(&NetworkCall::stranded_spaces()))?,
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
            let strays = self.store.maintenance().stray_files().ok();
            self.unfinished_erasures = requests.zip(strays).map(|(mut requests, strays)| {
                requests.retain(|request| !request.is_complete || !strays.is_empty());
                requests.len()
            });
            let pause = RECOUNT_PAUSE_MAX.min(RECOUNT_FACTOR * start.elapsed());
            self.recount_erasures_at = Instant::now() + pause;
        }
        self.unfinished_erasures
    }

    /// Reads the spaces that have a cached feed. The beliefs of the others may not be in memory.
    fn read_feeds(&mut self) -> Result<Vec<FeedReading>> {
        let mut all = Vec::from_iter(self.store.all_feed_counters());
        all.retain(|(name, _)| !name.is_local());
        all.sort_by_cached_key(|(name, _)| self.counts.get(name)?.checked_at);

        let start = Instant::now();
        let mut feeds = Vec::new();
        for (name, counters) in all {
            let space = self.store.handle_of(name.clone()).passive();
            let counts = self.counts.entry(name.clone()).or_default();
            let mut read = || {
                // A new tenant has counters before it has a space.
                if !space.exists()? {
                    return self.store.check_not_dropping(&name).map(|()| false);
                }
                if start.elapsed() < COUNT_TIME_MAX && !space.is_storing_new_patterns() {
                    counts.update(&space)?;
                }
                space.call(Call::awaits_tombstones)
            };
            if let Some(awaits_tombstones) = unless_dropped(read())? {
                feeds.push(FeedReading {
                    space: name,
                    counters,
                    beliefs: counts.beliefs,
                    awaits_tombstones,
                    overlaps: counts.overlaps,
                });
            }
        }
        feeds.sort_by(|a, b| a.space.cmp(&b.space));
        Ok(feeds)
    }

    fn read_placements(&self) -> Result<BTreeMap<SpaceName, SpacePlacement>> {
        let placements = if_available(self.store.cluster().placement())?;
        let entry = |placement: SpacePlacement| (placement.space.clone(), placement);
        Ok(placements.into_iter().map(entry).collect())
    }

    /// Returns the changes since the previous reading.
    fn read_all_changes(&mut self, names: &[&SpaceName]) -> Result<Vec<Value>> {
        let mut changes = Vec::new();
        let mut cursors = BTreeMap::new();
        for &name in names {
            let space = self.store.handle_of(name.clone());
            let cursor = match &self.cursors {
                None => space.cursor(),
                // A new space has no cursor, so all its patterns count as changes.
                Some(previous) => read_changes(&space, previous.get(name).copied(), &mut changes),
            };
            cursors.extend(unless_dropped(cursor)?.map(|cursor| (space.name, cursor)));
        }
        self.cursors = Some(cursors);
        Ok(changes)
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
