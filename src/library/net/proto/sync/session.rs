//! The state of each space that this node has in common with one neighbor.
//!
//! A space is *settled* once a pull has found both replicas equal, and *pending* from the time that
//! either may have changed. Only pending spaces are pulled, or visited by periodic work. One poll
//! covers all settled spaces: it names those that have changed at either end since their last pull,
//! and so shows that the others were still equal when the poll started.
//!
//! That conclusion needs the pull and the poll to have run on the same stream, one after the other.
//! A new stream therefore makes every space pending.
//!
//! After a change that gossip has carried, a pull should get no further than its check. A link is
//! checked as a whole: the first such pull that is due takes all others along in its batch, so the
//! number of batches does not depend on how many spaces have changed.

use std::collections::BTreeMap;
use std::mem;
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::Outcome;

use super::pending::{Obstacle, Pending, PendingPulls, Stall};
use super::progress::{Comparison, Progress};
use crate::net::proto::backoff::{back_off, jitter};
use crate::net::proto::input::PullResult;
use crate::net::proto::wire::BATCH_SPACES_MAX;

/// The delay between a change and a pull. Gossip takes a few milliseconds, so the pull rarely has
/// events to transfer.
pub const CHANGE_DELAY: Duration = Duration::from_secs(1);
/// How often a neighbor is checked while gossip carries all changes. Less than the grace period in
/// `progress.rs`, so that the neighbor does not appear to be behind.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// How long gossip gets to deliver the events by which a neighbor is ahead.
const IN_FLIGHT_DELAY: Duration = Duration::from_millis(500);
/// A preempted pull waits for its stream to reopen, and for the retry of a pull that was busy.
const PREEMPTED_DELAY: Duration = Duration::from_secs(2);
/// A pull that fails takes its batch with it, so a space is pulled alone after this many failures.
const BATCH_FAILURES_MAX: u32 = 2;

/// How soon a commit calls for a pull.
#[derive(Clone, Copy)]
pub enum Urgency {
    /// The neighbor learns of the change through the pull.
    Within(Duration),
    /// Gossip has probably delivered the change, which a pull checks at about this interval.
    Check(Duration),
}

#[derive(Default)]
pub struct Session {
    /// The start of the pull that has settled each space.
    settled: BTreeMap<SpaceName, Instant>,
    pending: PendingPulls,
    /// The unfinished pulls of the current batch, and when each was due.
    running: BTreeMap<SpaceName, Instant>,
    batch_started: Option<Instant>,
    /// When either node last started a pull.
    compared_at: Option<Instant>,
    /// The start of the last poll that was answered.
    polled_at: Option<Instant>,
    is_poll_due: bool,
    is_polling: bool,
}

impl Session {
    /// Adds or removes a common space. The pull of a new one is due immediately.
    pub fn set_common(&mut self, space: &SpaceName, is_common: bool, now: Instant) {
        if !is_common {
            self.settled.remove(space);
            self.pending.remove(space);
        } else if !self.contains(space) {
            self.pending.insert(space);
            self.request_pull(space, now);
        }
    }

    pub fn contains(&self, space: &SpaceName) -> bool {
        self.settled.contains_key(space) || self.pending.all().contains_key(space)
    }

    pub fn is_empty(&self) -> bool {
        self.settled.is_empty() && self.pending.all().is_empty()
    }

    pub fn spaces(&self) -> impl Iterator<Item = &SpaceName> {
        self.settled.keys().chain(self.pending.all().keys())
    }

    pub fn pending(&self) -> impl Iterator<Item = (&SpaceName, &Progress)> {
        let pending = self.pending.all().iter();
        pending.map(|(space, pending)| (space, &pending.progress))
    }

    /// The spaces that need a pull to show that both nodes have all events from before `time`.
    pub fn unpulled_since(&self, time: Instant) -> impl Iterator<Item = &SpaceName> {
        self.pending()
            .filter(move |(_, progress)| !progress.is_complete_since(time))
            .map(|(space, _)| space)
    }

    /// The spaces that need a poll to show that both nodes have all events from before `time`.
    pub fn unpolled_since(&self, time: Instant) -> impl Iterator<Item = &SpaceName> {
        let is_polled = self.polled_at >= Some(time);
        self.settled
            .iter()
            .take_while(move |_| !is_polled)
            .filter(move |(_, pulled_at)| **pulled_at < time)
            .map(|(space, _)| space)
    }

    /// Whether a pull of `space` is running that started at `time` or later.
    pub fn is_pulling_since(&self, space: &SpaceName, time: Instant) -> bool {
        self.batch_started >= Some(time) && self.running.contains_key(space)
    }

    /// When the running batch of pulls started, if there is one.
    pub fn pulling_since(&self) -> Option<Instant> {
        self.batch_started.filter(|_| !self.running.is_empty())
    }

    /// Makes a pull due at `latest` or earlier. It still waits for any backoff.
    pub fn request_pull(&mut self, space: &SpaceName, latest: Instant) {
        self.unsettle(space, |pending| pending.pull_by(latest));
    }

    /// Makes a pull due for a barrier that has started at `since`. A stall that was found
    /// before that does not delay it, because its obstacle may be gone.
    pub fn request_pull_since(&mut self, space: &SpaceName, since: Instant, now: Instant) {
        self.unsettle(space, |pending| {
            if matches!(pending.stall, Some(stall) if stall.found_at < since) {
                pending.stall = None;
                pending.blocked_until = None;
            }
            pending.pull_by(now);
        });
    }

    /// Says what keeps a space from syncing, if anything does. The text names no space, because
    /// barriers relay it to other nodes.
    pub fn stall_problem(&self) -> Option<&'static str> {
        let mut pending = self.pending.all().values();
        let stall = pending.find_map(|each| each.stall.filter(|_| !each.progress.is_equal()))?;
        Some(match stall.obstacle {
            Obstacle::OwnDamage => {
                "it refuses the changes of this node, whose log is damaged: run `consilience repair`"
            }
            Obstacle::PeerDamage => {
                "its log is damaged, so its changes are refused: run `consilience repair` there"
            }
        })
    }

    /// Whether pulls since `time` have left nothing to do but to send what the neighbor refuses,
    /// because the log of this node is damaged.
    pub fn is_refused_since(&self, time: Instant) -> bool {
        let pending = self.pending.all().values();
        let mut behind = pending
            .filter(|each| !each.progress.is_complete_since(time))
            .peekable();
        let is_refused = |each: &Pending| match each.stall {
            Some(stall) => stall.obstacle == Obstacle::OwnDamage && stall.found_at >= time,
            None => false,
        };
        behind.peek().is_some() && behind.all(is_refused)
    }

    pub fn request_poll(&mut self) {
        self.is_poll_due = true;
    }

    /// Makes a pull of every settled space due. Returns their number.
    pub fn unsettle_all(&mut self, now: Instant) -> usize {
        let spaces: Vec<_> = self.settled.keys().cloned().collect();
        for space in &spaces {
            self.request_pull(space, now);
        }
        spaces.len()
    }

    /// Records a commit with `events` local writes, and schedules a pull.
    pub fn on_committed(&mut self, space: &SpaceName, events: u64, urgency: Urgency, now: Instant) {
        let has_paused = self.compared_at.is_none_or(|at| at + CHECK_INTERVAL < now);
        self.unsettle(space, |pending| {
            pending.progress.changed(events, now);

            let interval = match urgency {
                Urgency::Within(delay) => return pending.pull_by(now + delay),
                Urgency::Check(interval) => interval,
            };
            let mut due = *pending.check_due.get_or_insert(now + interval);
            // After a pause, the author checks early: nothing shows that gossip still arrives.
            if events > 0 && has_paused {
                due = due.min(now + CHANGE_DELAY);
            }
            pending.check_due = Some(due);
        });
    }

    /// Records the version vector of a pull by the neighbor, which was compared just after `at`.
    pub fn on_compared(
        &mut self,
        space: &SpaceName,
        at: Instant,
        comparison: Comparison,
        now: Instant,
        random: u32,
    ) {
        self.compared_at = self.compared_at.max(Some(at));
        if self.settled.contains_key(space) && comparison != Comparison::default() {
            self.request_pull(space, now + CHANGE_DELAY);
        }
        self.pending.update(space, |pending| {
            let has_gossip = pending.check_due.is_some();
            if comparison.missing_here > 0 {
                // A neighbor that waits at a barrier reports its lead again within a tick.
                if has_gossip && !pending.progress.is_missing_events() {
                    pending.pull_by(now + IN_FLIGHT_DELAY);
                } else {
                    pending.pull_by(now);
                    pending.must_confirm = true;
                }
            } else if has_gossip && comparison == Comparison::default() {
                pending.check_due = Some(at + jitter(CHECK_INTERVAL, random));
            }
            pending.progress.reported(comparison, at);
        });
    }

    /// Since when a pull or a poll has been waiting to start, if any has.
    pub fn due_since(&self, now: Instant) -> Option<Instant> {
        let poll = self.is_poll_due.then_some(now);
        if !self.running.is_empty() {
            return poll;
        }
        let first = self.pending.due(now).next();
        first.and_then(|(_, pending)| pending.next_pull()).or(poll)
    }

    /// The spaces that are new or are known to lack events, and whose pulls have been waiting for
    /// longer than gossip takes. Leaves out those that the last pull could not help.
    pub fn starved(&self, now: Instant) -> impl Iterator<Item = &SpaceName> {
        let is_starved = move |pending: &Pending| {
            (!pending.progress.was_pulled() || pending.progress.is_missing_events())
                && matches!(pending.next_pull(), Some(due) if due + CHANGE_DELAY <= now)
                && pending.failures == 0
                && pending.stall.is_none()
        };
        let due = self.pending.due(now);
        due.filter_map(move |(space, pending)| is_starved(pending).then_some(space))
    }

    /// Returns whether a poll is due. If so, the caller must start it.
    pub fn start_poll(&mut self) -> bool {
        if self.is_polling {
            return false;
        }
        self.is_polling = mem::take(&mut self.is_poll_due) && !self.settled.is_empty();
        self.is_polling
    }

    /// Records the result of a poll, and returns how many pulls it calls for.
    pub fn on_polled(
        &mut self,
        started: Instant,
        changed: Option<Vec<SpaceName>>,
        now: Instant,
    ) -> usize {
        self.is_polling = false;
        // A barrier may have counted on this poll for a space that has become pending since.
        let mut waiting: Vec<_> = self.pending.all().keys().cloned().collect();
        waiting.retain(|space| !self.running.contains_key(space));
        for space in &waiting {
            self.request_pull(space, now);
        }

        let Some(mut changed) = changed else {
            return self.unsettle_all(now);
        };

        changed.retain(|space| self.settled.contains_key(space));
        for space in &changed {
            self.request_pull(space, now);
        }
        self.polled_at = Some(started);
        changed.len()
    }

    /// Returns the most overdue pulls that `may_start`, unless a batch is running. The caller must
    /// start them.
    pub fn start_pulls(
        &mut self,
        now: Instant,
        may_start: impl Fn(&SpaceName) -> bool,
    ) -> Vec<SpaceName> {
        if !self.running.is_empty() {
            return Vec::new();
        }
        self.pending.gather_checks(now);

        let runs_alone = |pending: &Pending| pending.failures >= BATCH_FAILURES_MAX;
        let mut due = self.pending.due(now).filter(|(space, _)| may_start(space));
        let mut spaces = Vec::new();
        if let Some((first, pending)) = due.next() {
            spaces.push(first.clone());
            if !runs_alone(pending) {
                let others = due.by_ref().filter(|(_, pending)| !runs_alone(pending));
                spaces.extend(
                    others
                        .take(BATCH_SPACES_MAX - 1)
                        .map(|(space, _)| space.clone()),
                );
            }
        }
        drop(due);

        self.batch_started = Some(now);
        for space in &spaces {
            let due = self.pending.update(space, |pending| {
                let due = pending.next_pull();
                pending.due = None;
                pending.check_due = None;
                due
            });
            self.running
                .insert(space.clone(), due.flatten().unwrap_or(now));
            self.compared_at = Some(now);
        }
        spaces
    }

    /// Records the result of a pull, and either settles the space or schedules another pull.
    /// `random` supplies the jitter.
    pub fn on_pulled(
        &mut self,
        space: &SpaceName,
        result: PullResult,
        started: Instant,
        now: Instant,
        random: u32,
    ) {
        let was_due = self.running.remove(space).unwrap_or(now);
        let is_settled = self.unsettle(space, |pending| {
            let outcome = match result {
                PullResult::Ended(outcome) => outcome,
                PullResult::Deferred => {
                    pending.pull_by(was_due);
                    return false;
                }
                PullResult::Failed => {
                    pending.failures += 1;
                    pending.blocked_until = Some(now + back_off(pending.failures, random));
                    pending.pull_by(now);
                    return false;
                }
            };

            pending.failures = 0;
            match outcome {
                Outcome::UpToDate { has_all } => {
                    pending.stall = None;
                    pending.progress.pulled(started, has_all);
                    if mem::take(&mut pending.must_confirm) {
                        pending.pull_by(now);
                    }
                    if has_all {
                        return pending.next_pull().is_none();
                    }
                }
                Outcome::Quarantined | Outcome::PeerQuarantined => {
                    let obstacle = match outcome {
                        Outcome::Quarantined => Obstacle::OwnDamage,
                        _ => Obstacle::PeerDamage,
                    };
                    let pulls = pending.stall.map_or(0, |earlier| earlier.pulls) + 1;
                    pending.stall = Some(Stall {
                        obstacle,
                        pulls,
                        found_at: started,
                    });
                    let retry = now + back_off(pulls, random);
                    pending.pull_by(retry);
                    if obstacle == Obstacle::OwnDamage {
                        pending.progress.pulled(started, false);
                        // Refusing a flagged peer is cheap, but these pulls are catch-ups.
                        pending.blocked_until = Some(retry);
                    }
                    return false;
                }
                Outcome::Merging { .. } | Outcome::Busy => {}
            }
            pending
                .due
                .get_or_insert(now + jitter(CHANGE_DELAY, random));
            false
        });

        if is_settled == Some(true) {
            self.pending.remove(space);
            self.settled.insert(space.clone(), started);
        }
    }

    /// Puts an aborted pull behind those of the other neighbors and spaces.
    pub fn on_preempted(&mut self, space: &SpaceName, now: Instant) {
        self.running.remove(space);
        self.unsettle(space, |pending| {
            pending.due = Some(now);
            pending.check_due = None;
            pending.blocked_until = Some(now + PREEMPTED_DELAY);
        });
    }

    /// Makes a common space pending, and calls `schedule` to schedule its pull. Returns `None` for
    /// any other space.
    fn unsettle<T>(
        &mut self,
        space: &SpaceName,
        schedule: impl FnOnce(&mut Pending) -> T,
    ) -> Option<T> {
        if let Some(pulled_at) = self.settled.remove(space) {
            let equal_at = pulled_at.max(self.polled_at.unwrap_or(pulled_at));
            self.pending.insert(space);
            self.pending
                .update(space, |pending| pending.progress.pulled(equal_at, true));
        }
        self.pending.update(space, schedule)
    }
}
