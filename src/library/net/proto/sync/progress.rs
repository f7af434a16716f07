//! Tracks how far one peer has synced one space, based on the pulls in both directions.
//!
//! A peer is in sync if it has every event that this node had [`GRACE`] ago, and this node has
//! every event that the peer had reported by then. The grace period keeps a steady stream of writes
//! from making a peer appear to be behind.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use consilience_crdt::model::{Actor, Versions};

/// Events younger than this may still be in flight.
const GRACE: Duration = Duration::from_secs(5);

/// The difference between a peer's version vector and this node's.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Comparison {
    /// The events that the peer is missing.
    pub missing_there: Missing,
    /// The number of events that this node is missing.
    pub missing_here: u64,
}

/// For each actor on which the peer is behind, the range from the peer's sequence number to ours.
type Missing = BTreeMap<Actor, Range<u64>>;

impl Comparison {
    /// Compares two version vectors in one pass over each.
    pub fn new(ours: &Versions, theirs: &Versions) -> Self {
        let gaps = ours
            .iter()
            .map(|dot| (*dot.actor, theirs.get(dot.actor)..dot.counter));
        let lead = |dot: crdts::Dot<&Actor>| dot.counter.saturating_sub(ours.get(dot.actor));
        Self {
            missing_there: gaps.filter(|(_, gap)| !gap.is_empty()).collect(),
            // A hostile peer can claim any number.
            missing_here: theirs.iter().map(lead).fold(0, u64::saturating_add),
        }
    }
}

#[derive(Default)]
pub struct Progress {
    /// The peer has every event that we had at this time.
    complete_at: Option<Instant>,
    /// A lower bound on the time of the first local change after `complete_at`.
    first_change: Option<Instant>,
    last_change: Option<Instant>,
    /// The time of an earlier report, and the events that the peer was missing then. Once it has
    /// them, `complete_at` advances to that time.
    target: Option<(Instant, Missing)>,
    /// The number of events that the peer was missing at its last report, plus local writes since.
    missing_there: u64,
    missing_here: u64,
    /// Since when the peer has been reporting events that this node is missing.
    missing_since: Option<Instant>,
    /// We have every event that the peer had at this time.
    pulled_at: Option<Instant>,
}

impl Progress {
    /// Records a change to the local replica that includes `events` local writes.
    pub fn changed(&mut self, events: u64, now: Instant) {
        self.missing_there += events;
        self.first_change.get_or_insert(now);
        self.last_change = Some(now);
    }

    /// Records a version vector from the peer. `at` is a time just before the comparison.
    pub fn reported(&mut self, comparison: Comparison, at: Instant) {
        let Comparison {
            missing_there,
            missing_here,
        } = comparison;
        self.missing_here = missing_here;
        self.missing_since = (missing_here > 0).then(|| self.missing_since.unwrap_or(at));
        self.missing_there = missing_there.values().map(|gap| gap.end - gap.start).sum();

        let peer_has = |actor: &_, counter| {
            missing_there
                .get(actor)
                .is_none_or(|gap| gap.start >= counter)
        };
        let has_all = |gaps: &Missing| gaps.iter().all(|(actor, gap)| peer_has(actor, gap.end));
        if let Some((reported_at, _)) = self.target.take_if(|(_, gaps)| has_all(gaps)) {
            self.advance_complete_at(reported_at);
        }

        if missing_there.is_empty() {
            self.advance_complete_at(at);
        } else {
            self.target.get_or_insert((at, missing_there));
        }
    }

    /// Records a pull that started at `at` and fetched all of the peer's events. `has_all` is set
    /// if the peer also had all of ours.
    pub fn pulled(&mut self, at: Instant, has_all: bool) {
        self.missing_here = 0;
        self.missing_since = None;
        self.pulled_at = Some(at);
        if has_all {
            self.missing_there = 0;
            self.advance_complete_at(at);
        }
    }

    fn advance_complete_at(&mut self, at: Instant) {
        if self.complete_at < Some(at) {
            self.complete_at = Some(at);
            self.first_change = self.last_change.filter(|last| *last > at).map(|_| at);
        }
    }

    /// Whether the peer's state has been compared with ours at least once.
    pub fn is_known(&self) -> bool {
        self.complete_at.is_some() || self.target.is_some()
    }

    /// Whether both replicas have the same events, apart from those within the grace period.
    pub fn is_in_sync(&self, now: Instant) -> bool {
        let is_recent = |at: Instant| at + GRACE > now;
        let peer_has_old_events = |at| is_recent(at) || self.first_change.is_none_or(is_recent);
        // The grace period does not apply before the first pull, when the missing events may be
        // old.
        let is_behind_peer = self
            .missing_since
            .is_some_and(|at| self.pulled_at.is_none() || !is_recent(at));
        !is_behind_peer && self.complete_at.is_some_and(peer_has_old_events)
    }

    /// Whether both replicas have every event that either had at `time`.
    pub fn is_complete_since(&self, time: Instant) -> bool {
        self.missing_here == 0 && self.complete_at >= Some(time) && self.pulled_at >= Some(time)
    }

    /// Whether the last comparison found no difference, and nothing has changed here since.
    pub fn is_equal(&self) -> bool {
        self.complete_at.is_some() && self.first_change.is_none() && self.behind() == 0
    }

    /// Whether the peer has reported events that no pull has fetched since.
    pub fn is_missing_events(&self) -> bool {
        self.missing_here > 0
    }

    /// Whether a pull has fetched all of the peer's events at least once.
    pub fn was_pulled(&self) -> bool {
        self.pulled_at.is_some()
    }

    /// The number of events that the peer has not confirmed.
    pub fn missing_there(&self) -> u64 {
        self.missing_there
    }

    /// The number of events that are known to be missing on either side.
    pub fn behind(&self) -> u64 {
        self.missing_here.saturating_add(self.missing_there)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares a peer that has `theirs` events with a local replica that has `ours`.
    fn report(theirs: u64, ours: u64) -> Comparison {
        let versions = |count| Versions::from(crdts::Dot::new(Actor(1), count));
        Comparison::new(&versions(ours), &versions(theirs))
    }

    #[test]
    fn a_peer_that_is_missing_only_recent_events_is_in_sync() {
        let start = Instant::now();
        let mut progress = Progress::default();
        let at = |second| start + Duration::from_secs(second);
        assert!(!progress.is_known() && !progress.is_in_sync(at(0)));
        // Ten events a second, and each report is one event behind.
        for second in 0..20 {
            progress.changed(1, at(second));
            progress.reported(report(10 * second, 10 * second + 1), at(second));
            assert_eq!(progress.is_in_sync(at(second)), second > 0, "{second}");
        }

        // The peer stalls.
        progress.changed(109, at(21));
        progress.reported(report(190, 300), at(21));
        assert_eq!(progress.behind(), 110);
        progress.changed(5, at(21));
        assert_eq!(progress.behind(), 115);
        assert!(progress.is_in_sync(at(22)) && !progress.is_in_sync(at(26)));
    }

    #[test]
    fn a_peer_stays_in_sync_while_nothing_changes() {
        let start = Instant::now();
        let mut progress = Progress::default();
        progress.changed(1, start);
        progress.pulled(start, true);
        let later = start + Duration::from_secs(1000);
        assert!(progress.is_in_sync(later));
        assert!(!progress.is_complete_since(later));
        progress.changed(1, later);
        assert!(progress.is_in_sync(later + Duration::from_secs(4)));
        assert!(!progress.is_in_sync(later + Duration::from_secs(5)));
    }

    #[test]
    fn a_peer_that_is_ahead_is_not_in_sync() {
        let start = Instant::now();
        let mut progress = Progress::default();
        progress.reported(report(7, 3), start);
        assert_eq!(progress.behind(), 4);
        assert!(!progress.is_in_sync(start));
        progress.pulled(start, true);
        assert!(progress.is_in_sync(start) && progress.is_complete_since(start));
    }

    #[test]
    fn events_in_flight_do_not_count_as_missing() {
        let start = Instant::now();
        let mut progress = Progress::default();
        let at = |second| start + Duration::from_secs(second);
        progress.pulled(start, true);
        // The peer writes all the time, and gossip is slower than its requests.
        for second in 1..20 {
            progress.reported(report(10 * second + 1, 10 * second), at(second));
            assert!(progress.is_in_sync(at(second)) && !progress.is_complete_since(at(second)));
            progress.reported(report(10 * second + 1, 10 * second + 1), at(second));
        }

        // This node stalls.
        progress.reported(report(300, 200), at(20));
        progress.reported(report(310, 200), at(24));
        assert!(progress.is_in_sync(at(24)) && !progress.is_in_sync(at(25)));
        assert_eq!(progress.behind(), 110);
    }
}
