//! Pull scheduling: decides when to pull from which neighbor, and when to poll one.
//!
//! A pull is due when a link opens, when the neighbor is known to have new events, and shortly
//! after a change, repeated until both replicas are equal. An idle node polls one neighbor at a
//! time for changes to any space, at intervals that double.
//!
//! At most one batch of pulls runs per neighbor. Pulls of the same space take turns: see
//! `turns.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::Outcome;
use libp2p::PeerId;

use super::session::{CHANGE_DELAY, Session, Urgency};
use super::turns::Turns;
use crate::net::proto::backoff::jitter;
use crate::net::proto::input::{Polled, PullResult, Pulled, Transfer};
use crate::net::proto::output::Action;

/// Bounds on the polling interval of an idle node.
const IDLE_INTERVAL_MIN: Duration = Duration::from_secs(2);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Each pull that a poll calls for delays the next idle poll by this much. Polling a neighbor that
/// cannot name its changes pulls every space, which happens once a minute for 1,000 spaces.
const IDLE_PAUSE_PER_PULL: Duration = Duration::from_millis(60);

#[derive(Default)]
pub struct Schedule {
    sessions: BTreeMap<PeerId, Session>,
    turns: Turns,
    /// `None` until there has been a neighbor.
    idle: Option<IdlePoll>,
}

/// The timer that polls a neighbor when nothing has changed.
struct IdlePoll {
    due: Instant,
    interval: Duration,
    not_before: Instant,
    /// Steady writes to one space must not keep the others from being polled.
    not_after: Instant,
}

impl IdlePoll {
    fn new(now: Instant) -> Self {
        Self {
            due: now + CHANGE_DELAY + IDLE_INTERVAL_MIN,
            interval: IDLE_INTERVAL_MIN,
            not_before: now,
            not_after: now + IDLE_INTERVAL_MAX,
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        self.due.max(self.not_before).min(self.not_after) <= now
    }
}

impl Schedule {
    /// Starts a session with `peer`, unless there is one.
    pub fn open(&mut self, peer: PeerId, now: Instant) {
        self.sessions.entry(peer).or_default();
        self.idle.get_or_insert_with(|| IdlePoll::new(now));
    }

    /// Sets whether to pull a space from `peer`. A newly added one is due immediately.
    pub fn set_common(&mut self, peer: PeerId, space: &SpaceName, is_common: bool, now: Instant) {
        if let Some(session) = self.sessions.get_mut(&peer) {
            session.set_common(space, is_common, now);
        }
        if !is_common {
            self.turns.forget(&peer, space);
        }
    }

    pub fn remove(&mut self, peer: &PeerId) -> Option<Session> {
        self.turns.on_disconnected(peer);
        self.sessions.remove(peer)
    }

    pub fn session(&self, peer: &PeerId) -> Option<&Session> {
        self.sessions.get(peer)
    }

    pub fn session_mut(&mut self, peer: &PeerId) -> Option<&mut Session> {
        self.sessions.get_mut(peer)
    }

    /// The neighbors whose sessions match `predicate`.
    pub fn select(&self, predicate: impl Fn(&Session) -> bool) -> Vec<PeerId> {
        self.sessions
            .iter()
            .filter(|(_, session)| predicate(session))
            .map(|(peer, _)| *peer)
            .collect()
    }

    /// Schedules a pull of `space` from every neighbor, and resets the polling interval. The commit
    /// has `events` local writes.
    pub fn on_committed(
        &mut self,
        space: &SpaceName,
        events: u64,
        mut urgency: impl FnMut(&PeerId) -> Urgency,
        now: Instant,
    ) {
        for (peer, session) in &mut self.sessions {
            session.on_committed(space, events, urgency(peer), now);
        }
        if let Some(idle) = &mut self.idle {
            *idle = IdlePoll {
                not_before: idle.not_before,
                not_after: idle.not_after,
                ..IdlePoll::new(now)
            };
        }
    }

    /// Schedules a poll if the polling interval has elapsed.
    ///
    /// `choose` picks one of the neighbors that share a space. `random` supplies the jitter.
    pub fn poll_idle(
        &mut self,
        now: Instant,
        random: u32,
        choose: impl FnOnce(&[PeerId]) -> Option<PeerId>,
    ) {
        let Some(idle) = self.idle.as_mut().filter(|idle| idle.is_due(now)) else {
            return;
        };
        idle.interval = IDLE_INTERVAL_MAX.min(idle.interval * 2);
        idle.due = now + jitter(idle.interval, random);
        idle.not_after = now + IDLE_INTERVAL_MAX;

        if let Some(peer) = choose(&self.select(|session| !session.is_empty()))
            && let Some(session) = self.session_mut(&peer)
        {
            session.request_poll();
        }
    }

    /// Marks the pulls and polls that may run as started, and returns them. The `draining` spaces
    /// are not pulled.
    pub fn start(
        &mut self,
        now: Instant,
        draining: &BTreeSet<SpaceName>,
        is_linked: impl Fn(&PeerId) -> bool,
    ) -> Vec<Action> {
        // The longest wait goes first, or a neighbor that is always due could keep a space busy.
        let mut sessions: Vec<_> = self
            .sessions
            .iter_mut()
            .filter_map(|(peer, session)| Some((session.due_since(now)?, *peer, session)))
            .filter(|(_, peer, _)| is_linked(peer))
            .collect();
        sessions.sort_by_key(|(due, ..)| *due);

        let mut actions = Vec::new();
        for (_, peer, session) in sessions {
            let may_start =
                |space: &_| !draining.contains(space) && self.turns.may_start(space, now);
            let spaces = session.start_pulls(now, may_start);
            if !spaces.is_empty() {
                self.turns.on_started(peer, &spaces, now);
                actions.push(Action::Pull(peer, spaces));
            }
            if session.start_poll() {
                actions.push(Action::Poll(peer));
            }
        }
        actions
    }

    /// Returns the neighbors whose batches must be aborted.
    pub fn on_transferred(
        &mut self,
        peer: PeerId,
        transfer: Transfer,
        now: Instant,
    ) -> Vec<PeerId> {
        self.turns.on_transferred(peer, transfer, now)
    }

    /// Call this when a pull from `peer` has stored something. Returns whether its batch must be
    /// aborted for other spaces. The `draining` spaces are not pulled.
    pub fn on_stored(
        &mut self,
        peer: PeerId,
        draining: &BTreeSet<SpaceName>,
        now: Instant,
    ) -> bool {
        let Some(session) = self.sessions.get(&peer) else {
            return false;
        };
        let waiting = session
            .starved(now)
            .filter(|space| !draining.contains(*space));
        self.turns.on_stored(peer, waiting, now)
    }

    /// Records the results of pulls, and returns the neighbors whose batches must be aborted.
    /// `random` supplies the jitter for retries.
    pub fn on_pulled(&mut self, pulled: &Pulled, now: Instant, random: u32) -> Vec<PeerId> {
        let Some(session) = self.sessions.get_mut(&pulled.peer) else {
            return Vec::new();
        };
        let mut is_busy = false;
        for (space, result) in &pulled.results {
            is_busy |= *result == PullResult::Ended(Outcome::Busy);
            if self.turns.on_ended(pulled.peer, space, *result, now) {
                session.on_preempted(space, now);
            } else {
                session.on_pulled(space, *result, pulled.started, now, random);
            }
        }

        if is_busy {
            self.turns.on_busy(&pulled.peer, now)
        } else {
            Vec::new()
        }
    }

    pub fn on_polled(&mut self, polled: Polled, now: Instant) {
        if let Some(session) = self.sessions.get_mut(&polled.peer)
            && let Some(idle) = &mut self.idle
        {
            let pulls = session.on_polled(polled.started, polled.changed, now);
            idle.not_before = now + IDLE_PAUSE_PER_PULL * u32::try_from(pulls).unwrap_or(u32::MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::proto::Comparison;
    use crate::net::proto::sync::session::CHECK_INTERVAL;

    const EQUAL: PullResult = PullResult::Ended(Outcome::UpToDate { has_all: true });

    struct Test {
        schedule: Schedule,
        peers: Vec<PeerId>,
        space: SpaceName,
        start: Instant,
    }

    /// Creates a schedule with one space and `peers` neighbors, all due at the start.
    fn new(peers: usize) -> Test {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let space = SpaceName::new("space").unwrap();
        let peers: Vec<PeerId> = (0..peers).map(|_| PeerId::random()).collect();
        for peer in &peers {
            schedule.open(*peer, start);
            schedule.set_common(*peer, &space, true, start);
        }

        Test {
            schedule,
            peers,
            space,
            start,
        }
    }

    impl Test {
        fn at(&self, second: u64) -> Instant {
            self.start + Duration::from_secs(second)
        }

        /// Starts what is due. Polls end at once, and find no change.
        fn start(&mut self, second: u64) -> Vec<Action> {
            let now = self.at(second);
            self.schedule
                .poll_idle(now, 0, |peers| peers.first().copied());
            let actions = self.schedule.start(now, &BTreeSet::new(), |_| true);
            for action in &actions {
                if let Action::Poll(peer) = *action {
                    let polled = Polled {
                        peer,
                        started: now,
                        changed: Some(Vec::new()),
                    };
                    self.schedule.on_polled(polled, now);
                }
            }
            actions
        }

        /// Advances from second `from` until a pull or a poll starts, and returns that second.
        fn next(&mut self, from: u64) -> u64 {
            (from..from + 200)
                .find(|second| !self.start(*second).is_empty())
                .unwrap()
        }

        fn end(&mut self, peer: PeerId, spaces: Vec<SpaceName>, result: PullResult, second: u64) {
            let pulled = Pulled {
                peer,
                started: self.at(second),
                comparing: Duration::ZERO,
                results: spaces.into_iter().map(|space| (space, result)).collect(),
            };
            self.schedule.on_pulled(&pulled, self.at(second), 0);
        }

        /// Ends all pulls that become due with `result`. Returns the number of batches and polls.
        fn run(&mut self, second: u64, result: PullResult) -> usize {
            let actions = self.start(second);
            let count = actions.len();
            for action in actions {
                if let Action::Pull(peer, spaces) = action {
                    self.end(peer, spaces, result, second);
                }
            }
            if count == 0 {
                0
            } else {
                count + self.run(second, result)
            }
        }

        fn commit(&mut self, second: u64) {
            self.schedule.on_committed(
                &self.space,
                1,
                |_| Urgency::Within(CHANGE_DELAY),
                self.at(second),
            );
        }

        fn request(&mut self, second: u64) {
            let now = self.at(second);
            let session = self.schedule.session_mut(&self.peers[0]).unwrap();
            session.request_pull(&self.space, now);
        }

        fn set_spaces(&mut self, count: usize) {
            let (peer, start) = (self.peers[0], self.start);
            self.schedule.set_common(peer, &self.space, false, start);
            for number in 0..count {
                let space = SpaceName::new(&number.to_string()).unwrap();
                self.schedule.set_common(peer, &space, true, start);
            }
        }
    }

    #[test]
    fn the_interval_doubles_until_something_changes() {
        let mut test = new(1);
        test.run(0, EQUAL);
        let mut now = 0;
        for wait in [3, 4, 8, 16, 32, 60, 60, 60] {
            assert_eq!(test.next(now), now + wait);
            now += wait;
        }
        test.commit(now);
        assert_eq!(test.next(now), now + 1);
    }

    #[test]
    fn a_change_pulls_from_all_peers_and_idle_polls_from_one() {
        let mut test = new(5);
        assert_eq!(
            [0, 2, 3, 6, 7].map(|second| test.run(second, EQUAL)),
            [5, 0, 1, 0, 1]
        );
        test.commit(8);
        assert_eq!(
            [8, 9, 10, 11].map(|second| test.run(second, EQUAL)),
            [0, 5, 0, 1]
        );
    }

    #[test]
    fn peers_take_turns_unless_one_is_silent() {
        let mut test = new(2);
        assert_eq!(test.start(0).len(), 1);
        assert_eq!(test.next(0), 1, "the first one is silent");
        assert_eq!(new(2).run(0, EQUAL), 2);
    }

    #[test]
    fn steady_gossip_checks_each_peer_once_per_interval() {
        let mut test = new(5);
        test.run(0, EQUAL);
        let mut pulls = 0;
        for second in 0..=20 {
            pulls += test.run(second, EQUAL);
            let urgency = |_: &_| Urgency::Check(CHECK_INTERVAL);
            test.schedule
                .on_committed(&test.space, 0, urgency, test.at(second));
        }
        assert_eq!(pulls, 5 * 5);
    }

    #[test]
    fn a_peer_that_is_ahead_of_gossip_is_pulled_at_once_only_if_it_insists() {
        let mut test = new(1);
        test.run(0, EQUAL);
        let urgency = |_: &_| Urgency::Check(CHECK_INTERVAL);
        test.schedule
            .on_committed(&test.space, 0, urgency, test.start);
        for pulls in [0, 2] {
            let ahead = Comparison {
                missing_here: 1,
                ..Comparison::default()
            };
            let session = test.schedule.session_mut(&test.peers[0]).unwrap();
            session.on_compared(&test.space, test.start, ahead, test.start, 0);
            assert_eq!(test.run(0, EQUAL), pulls);
        }
    }

    #[test]
    fn a_request_during_a_pull_schedules_another() {
        let mut test = new(1);
        assert_eq!(test.next(0), 0);
        test.request(0);
        assert!(test.start(0).is_empty(), "one at a time");
        test.end(test.peers[0], vec![test.space.clone()], EQUAL, 1);
        assert_eq!(test.next(1), 1);
    }

    #[test]
    fn failures_delay_even_requested_pulls() {
        let mut test = new(1);
        let mut now = test.next(0);
        for wait in [1, 1, 2, 4, 8, 16, 32, 64, 64] {
            test.end(
                test.peers[0],
                vec![test.space.clone()],
                PullResult::Failed,
                now,
            );
            test.request(now);
            assert_eq!(test.next(now), now + wait);
            now += wait;
        }
    }

    #[test]
    fn idle_spaces_share_their_polls() {
        let mut test = new(1);
        test.set_spaces(1000);
        assert_eq!(test.run(0, EQUAL), 4);
        let exchanges: usize = (1..=123).map(|second| test.run(second, EQUAL)).sum();
        assert_eq!(exchanges, 6);
    }

    #[test]
    fn a_space_that_changes_during_a_poll_is_pulled_when_the_poll_ends() {
        let mut test = new(1);
        test.run(0, EQUAL);
        test.commit(0);
        assert_eq!(test.run(0, EQUAL), 0);
        let polled = Polled {
            peer: test.peers[0],
            started: test.start,
            changed: Some(vec![test.space.clone()]),
        };
        test.schedule.on_polled(polled, test.start);
        assert_eq!(test.run(0, EQUAL), 1);
    }

    #[test]
    fn spaces_that_keep_failing_are_pulled_alone() {
        let mut test = new(1);
        test.set_spaces(3);
        assert_eq!(
            [0, 1, 2].map(|second| test.run(second, PullResult::Failed)),
            [1, 1, 3]
        );
    }

    #[test]
    fn a_peer_that_is_ahead_learns_at_once_that_its_events_have_arrived() {
        let mut test = new(1);
        test.run(0, EQUAL);
        let ahead = Comparison {
            missing_here: 1,
            ..Comparison::default()
        };
        let session = test.schedule.session_mut(&test.peers[0]).unwrap();
        session.on_compared(&test.space, test.start, ahead, test.start, 0);
        assert_eq!(test.run(0, EQUAL), 2);
    }
}
