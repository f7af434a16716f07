//! Health checks, metrics and the status page for a store and its peers.
//!
//! [`Monitor::update`] polls the store through its public API and caches the result as a
//! `Reading`. Responses are rendered from that cache. The cache is not locked during a poll, so a
//! stuck store cannot block a health check.

mod metrics;
mod problems;
mod reader;
mod reading;
mod spaces;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::mem;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use self::metrics::Page;
use self::reader::{RECENT_CHANGES, Reader};
use self::reading::{Reading, is_only_alive};
use self::spaces::{SpaceReading, Spaces};
use crate::concurrency::lock;
use crate::error::Result;
use crate::spaces::{NAMED_SPACES_MAX, SPACES_MAX, STORED_SPACES_MAX, list_spaces};
use crate::{
    ConfiguredPeer, ConfiguredState, Error, PeerState, PeerStatus, SpaceName, Status, Store,
};

/// The store is considered unresponsive after this long without a successful reading.
const READ_AGE_MAX: Duration = Duration::from_secs(15);
/// How long a node may take to reach the first of its configured peers. The first node of a cluster
/// must be healthy for a while, because an orchestrator may wait for that to start the second.
const JOIN_TIME_MAX: Duration = Duration::from_secs(30);
/// How long a node may take to create a space that its neighbor has.
const CREATE_TIME_MAX: Duration = Duration::from_secs(30);
/// The number of samples in each rate history: two minutes at one reading per second.
const HISTORY_LENGTH: usize = 120;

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
/// let metrics = monitor.metrics_summary(false); // for Prometheus
/// # assert!(status == 200 && health.contains("true") && metrics.unwrap().contains("log_bytes"));
/// # assert!(page.contains("cluster.json") && cluster.contains("the name of this node"));
/// # Ok(())
/// # }
/// ```
pub struct Monitor {
    reader: Mutex<Reader>,
    state: Mutex<State>,
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor").finish_non_exhaustive()
    }
}

impl Monitor {
    /// The self-contained HTML page that shows the cluster, with inline script and styles.
    pub const PAGE: &str = include_str!("monitor/page.html");

    /// Creates a monitor and takes the first reading. Fails if the store cannot be read.
    ///
    /// `node` is this node's display name. A peer that stays behind or unreachable for longer than
    /// `alarm_after` fails the health check. `None` disables this alarm, which suits machines that
    /// sleep. The same goes for a configured peer that was never reached, but a node that has
    /// reached no peer at all fails the check after 30 seconds at the latest.
    pub fn new(
        store: &Store,
        node: impl Into<String>,
        alarm_after: Option<Duration>,
    ) -> Result<Self> {
        Self::with_reader(Reader::new(store.clone()), node.into(), alarm_after)
    }

    /// Like [`Monitor::new`], without the recent changes of the status page. Its readings write
    /// nothing.
    #[cfg(feature = "net")]
    pub(crate) fn without_changes(
        store: &Store,
        node: String,
        alarm_after: Option<Duration>,
    ) -> Result<Self> {
        let mut reader = Reader::new(store.clone());
        reader.lists_changes = false;
        Self::with_reader(reader, node, alarm_after)
    }

    fn with_reader(
        mut reader: Reader,
        node: String,
        alarm_after: Option<Duration>,
    ) -> Result<Self> {
        let state = State::new(node, reader.read()?, alarm_after);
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

    /// Replaces the problems of the application, which fail the health check like the store's own.
    #[doc(hidden)]
    pub fn set_other_problems(&self, problems: Vec<String>) {
        lock(&self.state).other_problems = problems;
    }

    /// Quotes and escapes the value of a label, for metrics of the application.
    #[doc(hidden)]
    pub fn quote_label(value: &str) -> String {
        metrics::quote(value)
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
        self.render(Page::Full, is_openmetrics)
    }

    /// Like [`Monitor::metrics`], with a size that does not grow with the number of spaces.
    ///
    /// It has all series of the node and its peers, including the totals over all spaces. Only up
    /// to 100 spaces that have a problem get series of their own, and lost patterns come first.
    pub fn metrics_summary(&self, is_openmetrics: bool) -> Result<String, String> {
        self.render(Page::Summary, is_openmetrics)
    }

    fn render(&self, page: Page, is_openmetrics: bool) -> Result<String, String> {
        let state = lock(&self.state);
        state.reading_problem().map_or(Ok(()), Err)?;
        let is_healthy = state.problems().is_empty();
        Ok(metrics::text(
            &state.last,
            &state.spaces,
            page,
            is_healthy,
            is_openmetrics,
        ))
    }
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
    spaces: Spaces,
    read_at: Instant,
    failure: Option<Error>,
    other_problems: Vec<String>,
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
    /// Since when readings have listed each configured peer as never reached, keyed by address.
    unreached_since: BTreeMap<String, Instant>,
    /// Since when readings have listed each space as stranded.
    stranded_since: BTreeMap<SpaceName, Instant>,
}

impl State {
    fn new(node: String, mut first: Reading, alarm_after: Option<Duration>) -> Self {
        let mut spaces = Spaces::default();
        spaces.apply(mem::take(&mut first.spaces));
        let mut state = Self {
            node,
            last: first,
            spaces,
            read_at: Instant::now(),
            failure: None,
            other_problems: Vec::new(),
            histories: BTreeMap::new(),
            changes: VecDeque::new(),
            alarm_after,
            was_connected: false,
            lagging_since: BTreeMap::new(),
            unreached_since: BTreeMap::new(),
            stranded_since: BTreeMap::new(),
        };
        state.track_unreached_peers();
        state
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

        self.spaces.apply(mem::take(&mut reading.spaces));
        let mut counters = vec![(("events", String::new()), self.spaces.events)];
        for PeerStatus { id, traffic, .. } in &reading.peers {
            counters.push((("sent", id.clone()), traffic.sent));
            counters.push((("received", id.clone()), traffic.received));
        }

        let mut old = mem::take(&mut self.histories);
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
        self.track_unreached_peers();

        let stranded = &self.last.stranded;
        self.stranded_since
            .retain(|space, _| stranded.contains_key(space));
        for space in stranded.keys() {
            self.stranded_since
                .entry(space.clone())
                .or_insert(self.read_at);
        }
    }

    fn track_unreached_peers(&mut self) {
        let mut previous = mem::take(&mut self.unreached_since);
        for peer in &self.last.configured_peers {
            if peer.state == ConfiguredState::NeverReached {
                let since = previous.remove(&peer.address).unwrap_or(self.read_at);
                self.unreached_since
                    .entry(peer.address.clone())
                    .or_insert(since);
            }
        }
    }

    fn track_lagging_peers(&mut self, peers: &[PeerStatus]) {
        let mut previous = mem::take(&mut self.lagging_since);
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
            ..
        } = &self.last.status;
        let failed = write_failure
            .as_ref()
            .map(|why| format!("The last write failed: {why}."));
        let read_only = is_read_only.then(|| "The store is read-only.".into());
        let damage = self.last.damage.iter();
        let damage =
            damage.map(|what| format!("The store is damaged: {what}: run `consilience repair`."));
        let lost = for_first_spaces(&self.spaces.with_losses, |name| {
            let lost = self.spaces.statuses[name].status.lost;
            format!("Patterns in space {name} are lost ({lost}): run `consilience repair`.")
        });
        let full = (self.last.space_numbers >= Some(STORED_SPACES_MAX)).then(|| {
            format!(
                "The store has reached its limit of {SPACES_MAX} spaces, including erased ones: run \
                 `consilience placement drop` for some, with `--force` for a last replica, and \
                 then `consilience compact`."
            )
        });
        let waiting = for_first_spaces(&self.spaces.waiting, |space| {
            format!(
                "Space {space} shows no beliefs until a peer has sent its removals back. If no \
                 peer has the space, run `consilience placement drop --force` and add it again."
            )
        });
        let new = self.last.withholds_beliefs.then(|| {
            "This store is new, and shows no beliefs until its first sync with a peer.".into()
        });
        let is_disconnected = self.was_connected && !self.last.is_connected;
        let disconnected =
            is_disconnected.then(|| "The store is no longer connected to its peers.".into());
        let hold = self.last.hold.iter();
        let hold = hold.map(|why| format!("This node is offline: {why}."));
        let settings = self.last.settings_problem.iter();
        let settings = settings.map(|why| format!("Check the connection settings: {why}."));
        self.reading_problem()
            .or(failed)
            .or(read_only)
            .into_iter()
            .chain(hold)
            .chain(settings)
            .chain(disconnected)
            .chain(lost)
            .chain(damage)
            .chain(full)
            .chain(waiting)
            .chain(new)
            .chain(self.stranded_problems())
    }

    /// Returns a message for each cause that keeps spaces from replicating, with their names.
    fn stranded_problems(&self) -> impl Iterator<Item = String> {
        let mut by_cause = BTreeMap::<&str, Vec<&str>>::new();
        for (space, limit) in &self.last.stranded {
            let cause = match (limit, self.stranded_since.get(space)) {
                (Some(limit), _) => limit,
                (None, Some(since)) if self.read_at - *since >= CREATE_TIME_MAX => {
                    "this node or a peer has not created them"
                }
                (None, _) => continue,
            };
            by_cause.entry(cause).or_default().push(space.as_str());
        }
        by_cause.into_iter().map(|(cause, spaces)| {
            format!(
                "Spaces are missing replicas ({cause}): {}.",
                list_spaces(spaces)
            )
        })
    }

    /// Returns a message for each problem on this node or its peers.
    fn problems(&self) -> Vec<String> {
        let peers = self
            .last
            .peers
            .iter()
            .filter_map(|peer| self.peer_problem(peer));
        let configured = self.last.configured_peers.iter();
        let configured = configured.filter_map(|peer| self.configured_peer_problem(peer));
        self.node_problems()
            .chain(configured)
            .chain(peers)
            .chain(self.other_problems.clone())
            .collect()
    }

    /// Returns a message if a configured peer has never answered, and has had the time to. One that
    /// has answered is among the peers, and is reported there.
    fn configured_peer_problem(&self, peer: &ConfiguredPeer) -> Option<String> {
        let ConfiguredPeer {
            address, failure, ..
        } = peer;
        let waited = self.unreached_since.get(address)?.elapsed();
        let is_overdue = self.alarm_after.is_some_and(|limit| waited >= limit);
        // A peer may be asleep, but a node that has never met any is not part of its cluster.
        let has_joined = self
            .last
            .peers
            .iter()
            .any(|peer| peer.last_contact.is_some());
        if !is_overdue && (has_joined || waited < JOIN_TIME_MAX) {
            return None;
        }

        let why = failure.as_deref().unwrap_or("it has not answered yet");
        Some(format!(
            "The configured peer {address} was never reached: {why}."
        ))
    }

    /// Returns a message if a peer needs attention. A peer that is behind or unreachable may just
    /// be asleep, so it is only reported after `alarm_after`. A peer that this node has only heard
    /// of is ignored, as it may no longer exist.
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
            row["unconfirmed_events"] = json!(peer.unconfirmed_events);
            row["sent_per_second"] = json!(per_second("sent", &peer.id));
            row["received_per_second"] = json!(per_second("received", &peer.id));
            row
        };
        let configured = self.last.configured_peers.iter().map(|peer| {
            let age = |time: SystemTime| time.elapsed().unwrap_or_default().as_secs();
            json!({
                "address": peer.address,
                "state": peer.state.to_string(),
                "peer_id": peer.peer,
                "last_contact_seconds": peer.last_answer.map(age),
                "failure": peer.failure,
                "problem": self.configured_peer_problem(peer),
            })
        });
        let space = |reading: &SpaceReading| {
            let space = &reading.status;
            let placement = self.spaces.placements.get(&space.name);
            json!({
                "space": space.name.as_str(),
                "patterns": space.patterns,
                "lost": space.lost,
                "root": reading.has_root.then(|| space.root.to_string()),
                "placement": placement.map(|placement| placement.state.to_string()),
                "replicas": placement.map(|placement| placement.replicas),
                "unreachable_replicas": placement.map(|placement| placement.unreachable),
                "unknown_replicas": placement.map(|placement| placement.unknown),
            })
        };

        let Reading { status, peers, .. } = &self.last;
        json!({
            "node": self.node,
            "problem": self.node_problems().next(),
            "log_bytes": status.log_bytes,
            "peers": peers.iter().map(peer).collect::<Vec<_>>(),
            "configured_peers": configured.collect::<Vec<_>>(),
            "spaces": self.spaces.statuses.values().map(space).collect::<Vec<_>>(),
            "events_per_second": per_second("events", ""),
            "changes": self.changes,
        })
    }
}

/// Returns a message for each of the first few `spaces`, and one that counts the rest.
fn for_first_spaces(
    spaces: &BTreeSet<SpaceName>,
    message: impl Fn(&SpaceName) -> String,
) -> Vec<String> {
    let mut messages: Vec<_> = spaces.iter().take(NAMED_SPACES_MAX).map(message).collect();
    let more = spaces.len() - messages.len();
    if more > 0 {
        messages.push(format!("The same holds for {more} more spaces."));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::spaces::{FeedReading, SpaceChanges};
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
            damage: Vec::new(),
            is_connected: true,
            hold: None,
            settings_problem: None,
            withholds_beliefs: false,
            status: from_json(status),
            spaces: SpaceChanges::default(),
            space_numbers: None,
            feed_totals: crate::FeedCounters::default(),
            peers: vec![from_json(peer)],
            stranded: BTreeMap::new(),
            configured_peers: Vec::new(),
            free_bytes: None,
            commit_latencies: crate::writer::Latencies::default(),
            unfinished_erasures: None,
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
        assert_eq!(state.problems(), [] as [String; 0]);
        assert!(
            metrics::text(&state.last, &Spaces::default(), Page::Full, true, false)
                .contains(r#"state="alive"} 1"#)
        );

        // The peer becomes a neighbor, and is briefly behind.
        state.update(Ok(reading(&json!({ "Behind": { "events": 3 } }))));
        assert_eq!(state.problems(), [] as [String; 0]);
    }

    #[test]
    fn unreached_configured_peer_needs_no_alarm_if_the_node_has_met_no_peer() {
        let (now, later) = (Duration::ZERO, JOIN_TIME_MAX);
        for (entry, has_joined, alarm_after, waited, expected) in [
            ("NeverReached", false, None, now, 0),
            ("NeverReached", false, None, later, 1),
            ("NeverReached", false, Some(HOUR), later, 1),
            ("NeverReached", false, Some(now), now, 1),
            ("NeverReached", true, None, later, 0),
            ("NeverReached", true, Some(HOUR), later, 0),
            ("NeverReached", true, Some(later), later, 1),
            ("Unreachable", true, None, later, 0),
            ("Itself", false, Some(now), later, 0),
        ] {
            let read = || {
                let mut reading = reading(&json!("Connecting"));
                reading.peers[0].last_contact = has_joined.then(SystemTime::now);
                let peer = json!({ "address": "b:1", "state": entry, "failure": "refused" });
                reading.configured_peers.push(from_json(peer));
                reading
            };
            let mut state = State::new(String::new(), read(), alarm_after);
            for since in state.unreached_since.values_mut() {
                *since -= waited;
            }
            state.update(Ok(read()));

            let problem = "The configured peer b:1 was never reached: refused.";
            assert_eq!(
                state.problems(),
                [problem].repeat(expected),
                "{entry} {has_joined} {alarm_after:?} {waited:?}"
            );
        }
    }

    #[test]
    fn the_manual_lists_every_metric() {
        let reading = reading(&json!("InSync"));
        let mut spaces = Spaces::default();
        spaces.feeds.insert(
            SpaceName::new("space").unwrap(),
            FeedReading {
                counters: crate::FeedCounters::default(),
                beliefs: 0,
                awaits_tombstones: false,
                overlaps: crate::Overlaps::default(),
                failed_at: None,
            },
        );
        let names = |text: &str, prefix| {
            let name =
                |line: &str| Some(line.strip_prefix(prefix)?.split([' ', '`']).next()?.into());
            let mut names: Vec<String> = text.lines().filter_map(name).collect();
            names.sort();
            names
        };

        let served = names(
            &metrics::text(&reading, &spaces, Page::Full, true, false),
            "# TYPE consilience_",
        );
        let manual = include_str!("../../docs/operations/monitoring.md");
        assert_eq!(names(manual, "| `consilience_"), served);
    }

    #[test]
    fn the_summary_names_a_hundred_spaces_with_problems_and_lost_patterns_first() {
        let mut spaces = Spaces::default();
        for number in 0..1000 {
            let name = SpaceName::new(&format!("t{number:03}")).unwrap();
            let status = from_json(json!({
                "name": name, "patterns": 2, "root": consilience_crdt::model::Digest::default(),
                "events": 1, "lost": usize::from(number == 999), "forks": 0,
            }));
            let counters = crate::FeedCounters {
                failures: u64::from(number % 5 == 0),
                ..Default::default()
            };
            let feed = FeedReading {
                counters,
                beliefs: 3,
                awaits_tombstones: false,
                overlaps: crate::Overlaps::default(),
                failed_at: (counters.failures > 0).then(Instant::now),
            };
            let has_root = true;
            spaces.feeds.insert(name.clone(), feed);
            spaces
                .statuses
                .insert(name, SpaceReading { status, has_root });
        }

        let reading = reading(&json!("InSync"));
        let [full, summary] = [Page::Full, Page::Summary]
            .map(|page| metrics::text(&reading, &spaces, page, true, false));
        let summary: BTreeSet<_> = summary.lines().collect();
        for line in [
            r#"consilience_lost_patterns{space="t999"} 1"#,
            r#"consilience_feed_failures_total{space="t005"} 1"#,
            "consilience_node_spaces 1000",
            "consilience_node_spaces_with_problems 201",
            "consilience_node_patterns 2000",
            "consilience_node_lost_patterns 1",
            "consilience_node_beliefs 3000",
        ] {
            assert!(summary.contains(line), "{line}");
        }

        let is_named = |line: &&&str| line.starts_with("consilience_patterns{");
        assert_eq!(summary.iter().filter(is_named).count(), 100);
        assert!(summary.is_subset(&full.lines().collect()));
        assert!(
            full.lines()
                .all(|line| line.contains("space=") || summary.contains(line))
        );
    }

    #[test]
    fn a_stranded_space_is_named_at_once_if_a_limit_is_the_cause_and_otherwise_later() {
        let stranded = || {
            let mut reading = reading(&json!("InSync"));
            for (space, limit) in [("acme", Some("a limit".into())), ("zenith", None)] {
                reading
                    .stranded
                    .insert(SpaceName::new(space).unwrap(), limit);
            }
            reading
        };
        let mut state = State::new(String::new(), stranded(), None);
        state.update(Ok(stranded()));
        assert_eq!(
            state.problems(),
            ["Spaces are missing replicas (a limit): acme."]
        );

        state.read_at += CREATE_TIME_MAX;
        assert!(state.problems()[1].ends_with("zenith."));
        state.update(Ok(reading(&json!("InSync"))));
        assert!(state.problems().is_empty() && state.stranded_since.is_empty());
    }

    #[test]
    fn the_check_fails_before_the_space_numbers_run_out() {
        let problems = |space_numbers| {
            let reading = Reading {
                space_numbers: Some(space_numbers),
                ..reading(&json!("InSync"))
            };
            State::new(String::new(), reading, None).problems()
        };
        assert_eq!(problems(3 * SPACES_MAX + 10), [] as [String; 0]);
        assert!(problems(usize::from(u16::MAX) - 5000)[0].contains("limit of 20000 spaces"));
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
