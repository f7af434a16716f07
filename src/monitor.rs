//! Health checks, metrics and the status page for a store and its peers.
//!
//! [`Monitor::update`] polls the store through its public API and caches the result as a
//! `Reading`. Responses are rendered from that cache. The cache is not locked during a poll, so a
//! stuck store cannot block a health check.

mod metrics;
mod reading;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use self::reading::{FeedReading, Reading, is_only_alive};
use crate::process::{Call, NetworkCall};
use crate::writer::{Result, lock};
use crate::{
    Beliefs, Change, Cursor, Error, ErrorKind, ErrorReason, Overlaps, PeerState, PeerStatus, Space,
    SpaceName, SpacePlacement, SpaceStatus, Status, Store,
};

/// The store is considered unresponsive after this long without a successful reading.
const READ_AGE_MAX: Duration = Duration::from_secs(15);
/// The number of samples in each rate history: two minutes at one reading per second.
const HISTORY_LENGTH: usize = 120;
/// The number of recent changes shown in the web UI. Also limits how many changes a poll reads from
/// each space.
const RECENT_CHANGES: usize = 12;

/// Renders a status page, a health check and Prometheus metrics for your own HTTP server.
///
/// The responses are the same as those of `consilience serve --http`.
///
/// ```
/// # use consilience::{Monitor, Store};
/// # fn main() -> Result<(), consilience::Error> {
/// # let store = Store::in_memory()?;
/// let monitor = Monitor::new(&store, "the name of this node", None)?;
/// monitor.update(); // about once a second, on a thread that may block
/// let page = Monitor::PAGE; // HTML that loads `cluster.json` from a relative URL
/// let cluster = monitor.cluster(); // for `cluster.json`
/// let (status, health) = match monitor.health() {
///     Ok(json) => (200, json),
///     Err(json) => (503, json),
/// };
/// let metrics = monitor.metrics(false); // for Prometheus
/// # assert!(status == 200 && health.contains("true") && metrics.unwrap().contains("log_bytes"));
/// # assert!(page.contains("cluster.json") && cluster.contains("the name of this node"));
/// # Ok(())
/// # }
/// ```
pub struct Monitor {
    reader: Mutex<Reader>,
    state: Mutex<State>,
}

impl Monitor {
    /// The self-contained HTML page that shows the cluster, with inline script and styles.
    pub const PAGE: &str = include_str!("monitor/page.html");

    /// Creates a monitor and takes the first reading. Fails if the store cannot be read.
    ///
    /// `node` is this node's display name. A peer that stays behind or unreachable for longer than
    /// `alarm_after` fails the health check. `None` disables this alarm, which suits machines that
    /// sleep.
    pub fn new(
        store: &Store,
        node: impl Into<String>,
        alarm_after: Option<Duration>,
    ) -> Result<Self> {
        let mut reader = Reader {
            store: store.clone(),
            cursors: None,
            overlaps: BTreeMap::new(),
        };
        let state = State::new(node.into(), reader.read()?, alarm_after);
        Ok(Self {
            reader: Mutex::new(reader),
            state: Mutex::new(state),
        })
    }

    /// Takes a new reading. Call this about once a second. The other methods return immediately
    /// using the latest reading, and report a problem if that reading is more than 15 seconds old.
    pub fn update(&self) {
        // Hold the reader lock throughout, so an older reading cannot overwrite a newer reading.
        let mut reader = lock(&self.reader);
        let reading = reader.read();
        lock(&self.state).update(reading);
    }

    /// Returns the JSON document for `cluster.json`, which [`Monitor::PAGE`] displays.
    pub fn cluster(&self) -> String {
        format!("{}\n", lock(&self.state).cluster())
    }

    /// Returns the health status as JSON. `Err` means unhealthy and lists the reasons; serve it
    /// with HTTP status 503.
    pub fn health(&self) -> Result<String, String> {
        let reasons = lock(&self.state).problems();
        let is_healthy = reasons.is_empty();
        let text = format!("{}\n", json!({ "healthy": is_healthy, "reasons": reasons }));
        if is_healthy { Ok(text) } else { Err(text) }
    }

    /// Returns metrics in the Prometheus text format (`text/plain; version=0.0.4`), or in
    /// `OpenMetrics` format (`application/openmetrics-text; version=1.0.0`) if `is_openmetrics` is
    /// set. Fails if the latest reading failed or is stale; serve the error with HTTP status 503.
    ///
    /// For each space that has a [`CachedFeed`](crate::CachedFeed) on this store handle or a clone,
    /// the metrics include the feed's counters and the numbers of beliefs and conflicts.
    pub fn metrics(&self, is_openmetrics: bool) -> Result<String, String> {
        let state = lock(&self.state);
        state.reading_problem().map_or(Ok(()), Err)?;
        Ok(metrics::text(&state.last, is_openmetrics))
    }
}

/// Polls a store, tracking its position in each space's change stream.
struct Reader {
    store: Store,
    /// The change cursor of each space. `None` before the first reading.
    cursors: Option<BTreeMap<SpaceName, Cursor>>,
    /// The overlaps of each space with a cached feed, and the beliefs that they were counted in.
    overlaps: BTreeMap<SpaceName, (Weak<Beliefs>, Overlaps)>,
}

impl Reader {
    fn read(&mut self) -> Result<Reading> {
        let status = self.store.status()?;
        let (mut peers, is_connected) = match self.store.cluster().peers() {
            Err(error) if error.kind() == ErrorKind::NotConnected => (Vec::new(), false),
            peers => (peers?, true),
        };
        peers.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
        let placements = self.read_placements()?;
        let settings_problem = match self.store.network(&NetworkCall::settings_problem()) {
            Err(error) if error.is_unsupported() => None,
            problem => problem?,
        };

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
            status,
            peers,
            placements,
            feeds,
            changes,
        })
    }

    /// Returns `None` for a space without a cached feed, whose beliefs may not be in memory.
    fn read_feed(&mut self, name: &SpaceName, space: &Space) -> Result<Option<FeedReading>> {
        let Some(counters) = self.store.feed_counters(name) else {
            return Ok(None);
        };

        // Counting visits every episode, so do it only after a change.
        let beliefs = space.current_beliefs()?;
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
        let placements = match self.store.cluster().placement() {
            Err(error) if error.kind() == ErrorKind::NotConnected || error.is_unsupported() => {
                Vec::new()
            }
            placements => placements?,
        };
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

/// Appends a space's changes after `cursor` to `changes`, and returns the next cursor.
fn read_changes(space: &Space, cursor: Option<Cursor>, changes: &mut Vec<Value>) -> Result<Cursor> {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let mut watch = space.watch(cursor);
    for _ in 0..RECENT_CHANGES {
        let (id, label, episodes) = match watch.next_within(Duration::ZERO)? {
            Some(Change::Updated(new)) => (new.id, new.label, Some(new.episodes.len())),
            Some(Change::Removed(id)) => (id, None, None),
            Some(Change::Reset) if cursor.is_none() => continue,
            Some(Change::Reset) => break,
            None => return watch.cursor().map_or_else(|| space.cursor(), Ok),
        };
        changes.push(json!({
            "time": now.as_secs(),
            "space": space.name(),
            "pattern": label.as_ref().map_or(id.as_str(), |label| label.as_str()),
            "episodes": episodes,
        }));
    }
    // Skip the remaining changes: there are too many, or the cursor has expired.
    space.cursor()
}

/// A counter's latest value and its recent per-second rates.
#[derive(Default)]
struct History {
    total: Option<u64>,
    per_second: VecDeque<u64>,
}

/// The latest reading and recent history.
struct State {
    /// The name of this node.
    node: String,
    last: Reading,
    read_at: Instant,
    failure: Option<Error>,
    /// Rate histories, keyed by counter name and peer id. The byte counters `sent` and `received`
    /// are per peer. `events` covers the whole store and has an empty peer id.
    histories: BTreeMap<(&'static str, String), History>,
    /// Recent changes, newest first.
    changes: VecDeque<Value>,
    /// How long a peer may be behind or unreachable before it is reported. `None` means forever.
    alarm_after: Option<Duration>,
    /// The store was connected at an earlier reading.
    was_connected: bool,
    /// When each lagging peer fell out of sync, keyed by peer id.
    lagging_since: BTreeMap<String, SystemTime>,
}

impl State {
    fn new(node: String, first: Reading, alarm_after: Option<Duration>) -> Self {
        Self {
            node,
            last: first,
            read_at: Instant::now(),
            failure: None,
            histories: BTreeMap::new(),
            changes: VecDeque::new(),
            alarm_after,
            was_connected: false,
            lagging_since: BTreeMap::new(),
        }
    }

    fn update(&mut self, reading: Result<Reading>) {
        let mut reading = match reading {
            Ok(reading) => reading,
            Err(error) => {
                self.failure = Some(error);
                return;
            }
        };

        self.was_connected |= self.last.is_connected;
        let elapsed = u64::try_from(self.read_at.elapsed().as_millis())
            .unwrap_or(u64::MAX)
            .max(1);

        let events = reading.status.spaces.iter().map(|space| space.events).sum();
        let mut counters = vec![(("events", String::new()), events)];
        for PeerStatus { id, traffic, .. } in &reading.peers {
            counters.push((("sent", id.clone()), traffic.sent));
            counters.push((("received", id.clone()), traffic.received));
        }

        let mut old = std::mem::take(&mut self.histories);
        for (key, total) in counters {
            let mut history = old.remove(&key).unwrap_or_default();
            let previous_total = history.total.replace(total).unwrap_or(total);
            let growth = total.saturating_sub(previous_total);
            history
                .per_second
                .push_back(growth.saturating_mul(1000) / elapsed);
            if history.per_second.len() > HISTORY_LENGTH {
                history.per_second.pop_front();
            }
            self.histories.insert(key, history);
        }

        for change in reading.changes.drain(..) {
            self.changes.push_front(change);
        }
        self.changes.truncate(RECENT_CHANGES);
        self.track_lagging_peers(&reading.peers);

        self.last = reading;
        self.read_at = Instant::now();
        self.failure = None;
    }

    fn track_lagging_peers(&mut self, peers: &[PeerStatus]) {
        let mut previous = std::mem::take(&mut self.lagging_since);
        for peer in peers {
            if peer.state == PeerState::InSync || is_only_alive(peer) {
                continue;
            }

            // The peer may have become unreachable before this process started.
            let unreachable_since = if let PeerState::Unreachable { since } = peer.state {
                since
            } else {
                None
            };
            let since = previous
                .remove(&peer.id)
                .into_iter()
                .chain(unreachable_since)
                .min();
            self.lagging_since
                .insert(peer.id.clone(), since.unwrap_or_else(SystemTime::now));
        }
    }

    /// Returns a message if the latest reading failed or is stale.
    fn reading_problem(&self) -> Option<String> {
        let age = self.read_at.elapsed();
        match &self.failure {
            Some(error) => Some(format!("The store has failed: {error}.")),
            None if age < READ_AGE_MAX => None,
            None => Some(format!(
                "The store has not responded for {} s.",
                age.as_secs()
            )),
        }
    }

    /// Returns a message for each problem on this node.
    fn node_problems(&self) -> impl Iterator<Item = String> {
        let Status {
            is_read_only,
            write_failure,
            spaces,
            ..
        } = &self.last.status;
        let failed = write_failure
            .as_ref()
            .map(|why| format!("The last write failed: {why}."));
        let read_only = is_read_only.then(|| "The store is read-only.".into());
        let lost = spaces.iter().filter(|space| space.lost > 0);
        let lost = lost.map(|SpaceStatus { name, lost, .. }| {
            format!("Patterns in space {name} are lost ({lost}): run `consilience verify`.")
        });
        let waiting = self.last.feeds.iter().filter(|feed| feed.awaits_tombstones);
        let waiting = waiting.map(|FeedReading { space, .. }| {
            format!(
                "Space {space} shows no beliefs until a peer has sent its removals back. If no \
                 peer has the space, run `consilience placement drop --force` and add it again."
            )
        });
        let is_disconnected = self.was_connected && !self.last.is_connected;
        let disconnected =
            is_disconnected.then(|| "The store is no longer connected to its peers.".into());
        let settings = self.last.settings_problem.iter();
        let settings = settings.map(|why| format!("Check the connection settings: {why}."));
        self.reading_problem()
            .or(failed)
            .or(read_only)
            .into_iter()
            .chain(settings)
            .chain(disconnected)
            .chain(lost)
            .chain(waiting)
    }

    /// Returns a message for each problem on this node or its peers.
    fn problems(&self) -> Vec<String> {
        let peers = self
            .last
            .peers
            .iter()
            .filter_map(|peer| self.peer_problem(peer));
        self.node_problems().chain(peers).collect()
    }

    /// Returns a message if a peer needs attention. A peer that is behind or unreachable may just
    /// be asleep, so it is only reported after `alarm_after`. A peer that was never reached is
    /// ignored, as it may no longer exist.
    fn peer_problem(&self, peer: &PeerStatus) -> Option<String> {
        let lag = self
            .lagging_since
            .get(&peer.id)
            .map(|since| since.elapsed().unwrap_or_default());
        let is_overdue = self.alarm_after.is_some_and(|limit| lag >= Some(limit));

        let problem = match peer.state {
            PeerState::NeedsUpgrade => "needs an upgrade before it can sync".into(),
            _ if !is_overdue => return None,
            PeerState::Behind { events } => format!("is behind (missing events: {events})"),
            PeerState::Unreachable { since: Some(_) } => {
                format!("has been unreachable for {} s", lag?.as_secs())
            }
            _ => return None,
        };
        Some(format!("Peer {peer} {problem}."))
    }

    fn cluster(&self) -> Value {
        let per_second = |what, id: &str| {
            let history = self.histories.get(&(what, id.to_owned()));
            history.map_or_else(Vec::new, |history| {
                history.per_second.iter().copied().collect()
            })
        };
        let peer = |peer: &PeerStatus| {
            let mut row = peer.row();
            row["problem"] = json!(self.peer_problem(peer));
            row["sent_per_second"] = json!(per_second("sent", &peer.id));
            row["received_per_second"] = json!(per_second("received", &peer.id));
            row
        };
        let space = |space: &SpaceStatus| {
            let placement = self.last.placements.get(&space.name);
            json!({
                "space": space.name.as_str(),
                "patterns": space.patterns,
                "lost": space.lost,
                "root": space.root.to_string(),
                "placement": placement.map(|placement| placement.state.to_string()),
                "replicas": placement.map(|placement| placement.replicas),
                "unreachable_replicas": placement.map(|placement| placement.unreachable),
            })
        };

        let Reading { status, peers, .. } = &self.last;
        json!({
            "node": self.node,
            "problem": self.node_problems().next(),
            "log_bytes": status.log_bytes,
            "peers": peers.iter().map(peer).collect::<Vec<_>>(),
            "spaces": status.spaces.iter().map(space).collect::<Vec<_>>(),
            "events_per_second": per_second("events", ""),
            "changes": self.changes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn from_json<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    /// A reading with one peer in this state.
    fn reading(state: &Value) -> Reading {
        let status = json!({
            "replica": "", "folder": null, "is_read_only": false, "write_failure": null, "log_bytes": 0,
            "spaces": [],
        });
        let peer = json!({
            "id": "peer", "name": "", "address": null, "state": state, "last_contact": null,
            "traffic": { "sent": 0, "received": 0 }, "failure": null,
        });
        Reading {
            is_connected: true,
            settings_problem: None,
            status: from_json(status),
            peers: vec![from_json(peer)],
            placements: BTreeMap::new(),
            feeds: Vec::new(),
            changes: Vec::new(),
        }
    }

    #[test]
    fn distant_peer_with_other_spaces_is_alive_and_does_not_start_the_alarm_delay() {
        let distant = || {
            let mut reading = reading(&json!("Connecting"));
            reading.peers[0].through_others = true;
            reading
        };
        let mut state = State::new(String::new(), distant(), Some(HOUR));
        let unreachable = json!({ "Unreachable": { "since": SystemTime::now() - 2 * HOUR } });
        state.update(Ok(reading(&unreachable)));
        assert_eq!(state.problems().len(), 1);

        state.update(Ok(distant()));
        assert!(state.problems().is_empty());
        assert!(metrics::text(&state.last, false).contains(r#"state="alive"} 1"#));

        // The peer becomes a neighbor, and is briefly behind.
        state.update(Ok(reading(&json!({ "Behind": { "events": 3 } }))));
        assert!(state.problems().is_empty());
    }

    #[test]
    fn lagging_peer_is_reported_only_after_the_alarm_delay() {
        let unreachable = json!({ "Unreachable": { "since": SystemTime::now() - 2 * HOUR } });
        let behind = json!({ "Behind": { "events": 3 } });
        let in_sync = json!("InSync");
        // Each peer state, with the expected problem count for each of the `limits` below.
        let steps = [
            (&behind, [0, 0, 0, 1]),
            (&unreachable, [0, 0, 1, 1]),
            // The peer is back, but has been out of sync for 2 hours.
            (&behind, [0, 0, 1, 1]),
            (&in_sync, [0, 0, 0, 0]),
            (&behind, [0, 0, 0, 1]),
            (&json!("NeedsUpgrade"), [1, 1, 1, 1]),
        ];
        let limits = [None, Some(3 * HOUR), Some(HOUR), Some(Duration::ZERO)];
        let new = |limit| State::new(String::new(), reading(&in_sync), limit);
        let mut monitors = limits.map(new);
        for (state, expected) in steps {
            for monitor in &mut monitors {
                monitor.update(Ok(reading(state)));
            }
            assert_eq!(
                monitors.each_ref().map(|m| m.problems().len()),
                expected,
                "{state}"
            );
        }
    }
}
