//! Polls a store for a [`Reading`]. That takes time only for the spaces that have changed, unless
//! another process has the store open.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use consilience_crdt::model::Key;
use serde_json::{Value, json};

use super::reading::Reading;
use super::spaces::{Changes, FeedReading, SpaceChanges, SpaceReading};
use crate::error::Result;
use crate::platform::free_space;
use crate::process::{Call, NetworkCall, PlacementCursor, QuickStatus};
use crate::store::ChangedSpaces;
use crate::writer::unless_dropped;
use crate::{
    BeliefSummaries, Cursor, ErrorKind, Overlaps, Space, SpaceName, SpacePlacement, Status, Store,
};

/// The number of recent changes shown in the web UI. Also limits how many changes a poll reads,
/// because it reads each changed pattern in full.
pub const RECENT_CHANGES: usize = 12;
/// Counting erasures gets slower with the numbers of requests and spaces, so a count is reused for
/// this multiple of the time that it took.
const RECOUNT_FACTOR: u32 = 100;
/// Limits that reuse, because a count may also have waited for the disk.
const RECOUNT_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A count is reused for this much longer while no space changes.
const RECOUNT_PAUSE_IDLE: Duration = Duration::from_secs(10);
/// A reading counts beliefs for this long, and the next one goes on with the other spaces. Loading
/// many spaces must not make the store look unresponsive.
const COUNT_TIME_MAX: Duration = Duration::from_secs(2);

/// Polls a store, tracking its position in each space's change stream.
pub struct Reader {
    store: Store,
    changed_spaces: ChangedSpaces,
    /// The position in the journal of the feeds' counters.
    counted: u64,
    placement: Option<PlacementCursor>,
    /// The spaces that the next reading visits, even if they have not changed again.
    due: BTreeSet<SpaceName>,
    /// The change cursor of each space. `None` before the first reading.
    cursors: Option<BTreeMap<SpaceName, Cursor>>,
    pub lists_changes: bool,
    /// For each space with a cached feed.
    counts: BTreeMap<SpaceName, BeliefCounts>,
    unfinished_erasures: Option<usize>,
    recount_erasures_at: Instant,
    /// Whether any space has changed since the erasures were counted.
    has_stale_erasures: bool,
}

#[derive(Default)]
struct BeliefCounts {
    beliefs: usize,
    overlaps: Overlaps,
    counted_in: Weak<BeliefSummaries>,
    checked_at: Option<Instant>,
    /// The failed reports and reads so far, and when a reading last found more of them.
    failures: u64,
    failed_at: Option<Instant>,
}

impl BeliefCounts {
    fn update(&mut self, space: &Space) -> Result<()> {
        // Counting visits every pattern, so do it only after a change.
        let beliefs = space.summaries()?;
        let current = Arc::downgrade(&beliefs);
        if !self.counted_in.ptr_eq(&current) {
            (self.beliefs, self.overlaps) = space.count_beliefs()?;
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
            changed_spaces: ChangedSpaces::default(),
            counted: 0,
            placement: None,
            due: BTreeSet::new(),
            cursors: None,
            lists_changes: true,
            counts: BTreeMap::new(),
            unfinished_erasures: None,
            recount_erasures_at: Instant::now(),
            has_stale_erasures: true,
        }
    }

    pub fn read(&mut self) -> Result<Reading> {
        let spaces = self.changed_spaces.read(&self.store);
        let is_whole = spaces.is_none();
        self.has_stale_erasures |= spaces.as_ref().is_none_or(|spaces| !spaces.is_empty());
        self.due.extend(spaces.into_iter().flatten());
        if is_whole {
            self.counted = 0;
        }
        self.due
            .extend(self.store.counted_spaces(&mut self.counted));

        let (status, statuses) = self.read_statuses(is_whole)?;
        let (mut peers, is_connected) = match self.store.cluster().peers() {
            Err(error) if error.kind() == ErrorKind::NotConnected => (Vec::new(), false),
            peers => (peers?, true),
        };
        peers.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
        let (placements, placement) = self.read_placements()?;
        let configured_peers = if_connected(self.store.cluster().configured_peers())?;
        let settings_problem = if_connected(self.store.network(&NetworkCall::settings_problem()))?;
        let commit_latencies = self.store.call(&Call::commit_latencies())?;
        let free_bytes = status
            .folder
            .as_ref()
            .and_then(|folder| free_space(folder).ok());

        let changes = if self.lists_changes {
            self.read_all_changes(&statuses)?
        } else {
            Vec::new()
        };
        let (feeds, mut unfinished) = self.read_feeds(is_whole)?;
        for (name, space) in &statuses.entries {
            // A root can become known without a change.
            if matches!(space, Some(space) if !space.has_root) {
                unfinished.insert(name.clone());
            }
        }
        let space_numbers = self.store.local().map(|local| local.writer.space_numbers());

        let reading = Reading {
            is_connected,
            hold: self
                .store
                .cluster()
                .check_released()
                .err()
                .map(|error| error.to_string()),
            settings_problem,
            damage: self.store.maintenance().known_damage()?,
            withholds_beliefs: self.store.withholds_beliefs()?,
            status,
            spaces: SpaceChanges {
                statuses,
                placements,
                feeds,
            },
            space_numbers: space_numbers.and_then(Result::ok),
            feed_totals: self.store.feed_totals(),
            peers,
            configured_peers,
            stranded: if_connected(self.store.network(&NetworkCall::stranded_spaces()))?,
            free_bytes,
            commit_latencies,
            unfinished_erasures: self.count_unfinished_erasures(),
            changes,
        };
        // After an error, the next reading has to find the same changes.
        self.due = unfinished;
        self.placement = placement;
        Ok(reading)
    }

    /// Reads the status of the store, and that of the due spaces or of all.
    fn read_statuses(&self, is_whole: bool) -> Result<(Status, Changes<SpaceReading>)> {
        let QuickStatus {
            mut status,
            unknown_roots,
        } = if is_whole {
            self.store.quick_status()?
        } else {
            self.store.quick_status_of(&self.due)?
        };

        let mut changes = Changes::new(is_whole);
        let due = self.due.iter().cloned();
        changes.entries.extend(due.map(|name| (name, None)));
        for status in mem::take(&mut status.spaces) {
            let name = status.name.clone();
            let has_root = !unknown_roots.contains(&name);
            changes
                .entries
                .insert(name, Some(SpaceReading { status, has_root }));
        }
        Ok((status, changes))
    }

    fn count_unfinished_erasures(&mut self) -> Option<usize> {
        let start = Instant::now();
        // Without a change, only the expiry of a request or a stray file makes a difference.
        let delay = if self.has_stale_erasures {
            Duration::ZERO
        } else {
            RECOUNT_PAUSE_IDLE
        };
        if start >= self.recount_erasures_at + delay {
            self.has_stale_erasures = false;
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

    /// Reads the due spaces that have a cached feed. The beliefs of the others may not be in
    /// memory. Also returns the spaces that need another visit.
    fn read_feeds(
        &mut self,
        is_whole: bool,
    ) -> Result<(Changes<FeedReading>, BTreeSet<SpaceName>)> {
        let counters = |name| Some((name, self.store.feed_counters(name)?));
        let due = self.due.iter().filter(|name| !name.is_local());
        let mut due: Vec<_> = due.filter_map(counters).collect();
        due.sort_by_cached_key(|(name, _)| self.counts.get(*name)?.checked_at);

        let start = Instant::now();
        let mut feeds = Changes::new(is_whole);
        let mut unfinished = BTreeSet::new();
        for (name, counters) in due {
            let space = self.store.handle_of(name.clone()).passive();
            let counts = self.counts.entry(name.clone()).or_default();
            let failures = counters.failures + counters.read_failures;
            if mem::replace(&mut counts.failures, failures) < failures {
                counts.failed_at = Some(start);
            }
            let mut read = || {
                // A new tenant has counters before it has a space.
                if !space.exists()? {
                    return self.store.check_not_dropping(name).map(|()| false);
                }
                if let Some(released) = space.released() {
                    if let Some(last) = released.counts {
                        (counts.beliefs, counts.overlaps) = last;
                    }
                    // The last counts stay until the tenant is used again, unless it was erased.
                    if space.is_empty()? {
                        (counts.beliefs, counts.overlaps) = Default::default();
                    }
                } else if start.elapsed() < COUNT_TIME_MAX && !space.is_storing_new_patterns() {
                    counts.update(&space)?;
                } else {
                    unfinished.insert(name.clone());
                }
                space.call(Call::awaits_tombstones)
            };
            let awaits_tombstones = unless_dropped(read())?;
            if awaits_tombstones == Some(true) {
                unfinished.insert(name.clone());
            }
            let feed = awaits_tombstones.map(|awaits_tombstones| FeedReading {
                counters,
                beliefs: counts.beliefs,
                awaits_tombstones,
                overlaps: counts.overlaps,
                failed_at: counts.failed_at,
            });
            feeds.entries.insert(name.clone(), feed);
        }
        Ok((feeds, unfinished))
    }

    /// Also returns the cursor for the next reading.
    fn read_placements(&self) -> Result<(Changes<SpacePlacement>, Option<PlacementCursor>)> {
        let call = NetworkCall::placement_changes(self.placement);
        let (placements, is_whole, cursor) =
            match if_connected(self.store.network(&call).map(Some))? {
                Some(changes) => (changes.placements, changes.is_whole, Some(changes.cursor)),
                None => (Vec::new(), true, None),
            };
        let entry = |placement: SpacePlacement| (placement.space.clone(), Some(placement));
        let entries = placements.into_iter().map(entry).collect();
        Ok((Changes { is_whole, entries }, cursor))
    }

    /// Returns the changes to patterns since the previous reading.
    fn read_all_changes(&mut self, statuses: &Changes<SpaceReading>) -> Result<Vec<Value>> {
        let mut changes = Vec::new();
        let mut cursors = BTreeMap::new();
        for (name, status) in &statuses.entries {
            // Skip local-only and internal spaces, such as the state of feeds.
            if name.is_local() || status.is_none() {
                continue;
            }
            let space = self.store.handle_of(name.clone());
            let cursor = match &self.cursors {
                None => space.cursor(),
                // A new space has no cursor, so all its patterns count as changes.
                Some(previous) => read_changes(&space, previous.get(name).copied(), &mut changes),
            };
            cursors.extend(unless_dropped(cursor)?.map(|cursor| (space.name, cursor)));
        }
        self.cursors.get_or_insert_default().extend(cursors);
        Ok(changes)
    }
}

/// Returns the default if the store is not connected.
fn if_connected<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotConnected => Ok(T::default()),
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
        let pattern = match space.find(id) {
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
