//! Pull scheduling: decides when to pull which space from which neighbor.
//!
//! A pull is due when a link opens, when the neighbor is known to have new events, and one second
//! after a change, repeated until both replicas are equal. While a space is idle, one neighbor at a
//! time is polled, at intervals that double.
//!
//! At most one pull runs per neighbor. Pulls of the same space run one after another, so that no
//! event is transferred twice, unless one of them is slow.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use libp2p::PeerId;

use crate::model::SpaceName;
use crate::net::proto::backoff::{back_off, jitter};

/// The delay between a change and a pull. Gossip takes a few milliseconds, so the pull rarely has
/// events to transfer.
const CHANGE_DELAY: Duration = Duration::from_secs(1);
/// Bounds on the polling interval of an idle space. A pull between equal replicas takes about 200
/// bytes.
const IDLE_INTERVAL_MIN: Duration = Duration::from_secs(2);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// How long a running pull keeps other pulls of the same space from starting.
const EXCLUSIVE_MAX: Duration = Duration::from_secs(5);

/// The outcome of a pull.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// Both replicas have the same events.
    Equal,
    /// One of the replicas is still missing events.
    Differ,
    Failed,
}

#[derive(Default)]
pub struct Schedule {
    pulls: BTreeMap<(PeerId, SpaceName), Pull>,
    idle: BTreeMap<SpaceName, IdlePoll>,
}

/// The schedule for one space and one neighbor.
struct Pull {
    /// `None` if the peer had the same events after the last change.
    due: Option<Instant>,
    /// Set while the pull is in progress.
    started: Option<Instant>,
    /// Consecutive failed pulls.
    failures: u32,
    /// The end of the backoff after a failure.
    blocked_until: Instant,
}

/// The timer that polls a neighbor when a space has not changed.
struct IdlePoll {
    due: Instant,
    interval: Duration,
}

impl IdlePoll {
    fn after_change(now: Instant) -> Self {
        Self {
            due: now + CHANGE_DELAY + IDLE_INTERVAL_MIN,
            interval: IDLE_INTERVAL_MIN,
        }
    }
}

impl Schedule {
    /// Sets the spaces to pull from `peer`. Newly added ones are due immediately.
    pub fn set(&mut self, peer: PeerId, spaces: &BTreeSet<SpaceName>, now: Instant) {
        self.pulls
            .retain(|(other, space), _| *other != peer || spaces.contains(space));

        let due_now = || Pull {
            due: Some(now),
            started: None,
            failures: 0,
            blocked_until: now,
        };
        for space in spaces {
            self.pulls
                .entry((peer, space.clone()))
                .or_insert_with(due_now);
            self.idle
                .entry(space.clone())
                .or_insert_with(|| IdlePoll::after_change(now));
        }
    }

    /// Schedules a pull of `space` from every neighbor, and resets its polling interval.
    pub fn changed(&mut self, space: &SpaceName, now: Instant) {
        let latest = now + CHANGE_DELAY;
        for ((_, pulled_space), pull) in &mut self.pulls {
            if pulled_space == space {
                pull.due = Some(pull.due.map_or(latest, |due| due.min(latest)));
            }
        }

        if let Some(idle) = self.idle.get_mut(space) {
            *idle = IdlePoll::after_change(now);
        }
    }

    /// Makes a pull due immediately. It still waits for any backoff.
    pub fn request(&mut self, peer: PeerId, space: &SpaceName, now: Instant) {
        if let Some(pull) = self.pulls.get_mut(&(peer, space.clone())) {
            pull.due = Some(now);
        }
    }

    /// Schedules a pull for each space whose polling interval has elapsed.
    ///
    /// `choose` picks one of the neighbors that share the space. `random` supplies the jitter.
    pub fn poll_idle(
        &mut self,
        now: Instant,
        random: u32,
        mut choose: impl FnMut(&[PeerId]) -> Option<PeerId>,
    ) {
        for (space, idle) in self.idle.iter_mut().filter(|(_, idle)| idle.due <= now) {
            idle.interval = IDLE_INTERVAL_MAX.min(idle.interval * 2);
            idle.due = now + jitter(idle.interval, random);

            let with_space = self.pulls.keys().filter(|(_, other)| other == space);
            let peers: Vec<PeerId> = with_space.map(|(peer, _)| *peer).collect();
            let chosen = choose(&peers).map(|peer| (peer, space.clone()));
            if let Some(pull) = chosen.and_then(|key| self.pulls.get_mut(&key)) {
                pull.due.get_or_insert(now);
            }
        }
    }

    /// Marks the most overdue pull that may run as started, and returns it.
    pub fn next(&mut self, now: Instant) -> Option<(PeerId, SpaceName)> {
        let is_due = |pull: &Pull| {
            pull.due
                .is_some_and(|due| due.max(pull.blocked_until) <= now)
        };
        if !self.pulls.values().any(is_due) {
            return None;
        }

        let mut busy_peers = BTreeSet::new();
        let mut busy_spaces = BTreeSet::new();
        for ((peer, space), pull) in &self.pulls {
            if let Some(started) = pull.started {
                busy_peers.insert(*peer);
                if started + EXCLUSIVE_MAX > now {
                    busy_spaces.insert(space.clone());
                }
            }
        }

        let runnable = self.pulls.iter_mut().filter(|((peer, space), pull)| {
            is_due(pull) && !busy_peers.contains(peer) && !busy_spaces.contains(space)
        });
        let ((peer, space), pull) = runnable.min_by_key(|(_, pull)| pull.due)?;

        pull.started = Some(now);
        pull.due = None;
        Some((*peer, space.clone()))
    }

    /// Records the outcome of a pull, and schedules a retry if needed. `random` supplies the
    /// jitter.
    pub fn ended(
        &mut self,
        peer: PeerId,
        space: &SpaceName,
        outcome: Ended,
        now: Instant,
        random: u32,
    ) {
        let Some(pull) = self.pulls.get_mut(&(peer, space.clone())) else {
            return;
        };

        pull.started = None;
        pull.failures = if outcome == Ended::Failed {
            pull.failures + 1
        } else {
            0
        };

        match outcome {
            Ended::Equal => {}
            Ended::Differ => pull.due = pull.due.or(Some(now + jitter(CHANGE_DELAY, random))),
            Ended::Failed => {
                pull.blocked_until = now + back_off(pull.failures, random);
                pull.due.get_or_insert(now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let spaces = [space.clone()].into();
        for peer in &peers {
            schedule.set(*peer, &spaces, start);
        }

        Test {
            schedule,
            peers,
            space,
            start,
        }
    }

    impl Test {
        /// Advances from second `from` until a pull starts, and returns that second.
        fn next(&mut self, from: u64) -> Option<u64> {
            let at = |second| self.start + Duration::from_secs(second);
            (from..from + 200).find(|second| {
                self.schedule
                    .poll_idle(at(*second), 0, |peers| peers.first().copied());
                self.schedule.next(at(*second)).is_some()
            })
        }

        fn ended(&mut self, peer: usize, ended: Ended, second: u64) {
            let now = self.start + Duration::from_secs(second);
            self.schedule
                .ended(self.peers[peer], &self.space, ended, now, 0);
        }
    }

    #[test]
    fn the_interval_doubles_until_something_changes() {
        let mut test = new(1);
        let mut now = test.next(0).unwrap();
        let mut waits = Vec::new();
        for _ in 0..8 {
            test.ended(0, Ended::Equal, now);
            let next = test.next(now).unwrap();
            waits.push(next - now);
            now = next;
        }
        assert_eq!(waits, [3, 4, 8, 16, 32, 60, 60, 60]);
        test.ended(0, Ended::Equal, now);
        test.schedule
            .changed(&test.space, test.start + Duration::from_secs(now));
        assert_eq!(test.next(now), Some(now + 1));
    }

    #[test]
    fn a_change_pulls_from_all_peers_and_idle_polls_from_one() {
        let mut test = new(5);
        let pulls = |test: &mut Test, second| {
            let now = test.start + Duration::from_secs(second);
            let choose = |peers: &[PeerId]| peers.first().copied();
            test.schedule.poll_idle(now, 0, choose);
            let mut count = 0;
            while let Some((peer, space)) = test.schedule.next(now) {
                test.schedule.ended(peer, &space, Ended::Equal, now, 0);
                count += 1;
            }
            count
        };
        assert_eq!(
            [0, 2, 3, 6, 7].map(|second| pulls(&mut test, second)),
            [5, 0, 1, 0, 1]
        );
        test.schedule
            .changed(&test.space, test.start + Duration::from_secs(8));
        assert_eq!(
            [8, 9, 10, 11].map(|second| pulls(&mut test, second)),
            [0, 5, 0, 1]
        );
    }

    #[test]
    fn peers_take_turns_unless_one_is_slow() {
        let mut test = new(2);
        assert_eq!(test.next(0), Some(0));
        assert_eq!(test.next(0), Some(5), "the first one is slow");
        let mut test = new(2);
        let (first, _) = test.schedule.next(test.start).unwrap();
        test.schedule
            .ended(first, &test.space, Ended::Equal, test.start, 0);
        let (second, _) = test.schedule.next(test.start).unwrap();
        assert_ne!(first, second);
    }

    #[test]
    fn a_request_during_a_pull_schedules_another() {
        let mut test = new(1);
        assert_eq!(test.next(0), Some(0));
        test.schedule
            .request(test.peers[0], &test.space, test.start);
        assert!(test.schedule.next(test.start).is_none(), "one at a time");
        test.ended(0, Ended::Equal, 1);
        assert_eq!(test.next(1), Some(1));
    }

    #[test]
    fn failures_delay_even_requested_pulls() {
        let mut test = new(1);
        let mut now = test.next(0).unwrap();
        for wait in [1, 1, 2, 4, 8, 16, 32, 64, 64] {
            test.ended(0, Ended::Failed, now);
            let at = test.start + Duration::from_secs(now);
            test.schedule.request(test.peers[0], &test.space, at);
            let next = test.next(now).unwrap();
            assert_eq!(next - now, wait);
            now = next;
        }
    }
}
