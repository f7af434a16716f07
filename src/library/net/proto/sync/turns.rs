//! Lets one neighbor at a time send the events of a space, so that none is downloaded twice.
//!
//! A running pull keeps other pulls of its space from starting until it stalls or its turn is over.
//! Another one may then begin, because its neighbor may be faster, or the only one to have some
//! event. If both turn out to be long, the older one is **preempted**. That wastes the bytes in
//! flight, so the turns of a space double each time. A short pull never preempts, and is never
//! preempted.
//!
//! A node runs one catch-up at a time. A pull that ends as busy preempts a catch-up whose turn is
//! over.
//!
//! A link runs one batch at a time, so spaces take turns on it too. A long pull whose turn is over
//! **yields** to a space that is new or is known to lack events. It does so right after it has
//! stored something, so every turn makes progress, however slow the link is. A space that has
//! yielded cannot make another one yield, or two long pulls would keep interrupting each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::Outcome;
use itertools::Itertools;
use libp2p::PeerId;

use crate::net::proto::input::{PullResult, Transfer};

/// The first turn of a space.
const TURN: Duration = Duration::from_secs(10);
/// The first turn of a neighbor that is [`SLOW_FACTOR`] times slower than one that was preempted.
/// It must outlast TCP's slow start, and the bytes that were in flight.
const SLOW_TURN: Duration = Duration::from_secs(3);
const SLOW_FACTOR: u64 = 4;
/// A pull has stalled if no byte has moved for this long. It doubles when the pull is preempted.
const STALL: Duration = Duration::from_secs(1);
/// The longest turn exceeds the time that a peer has to send one frame.
const DOUBLINGS_MAX: u32 = 4;
/// A batch is long once it has received this much. Answers without events take far less.
const LONG_BYTES: u64 = 32 * 1024;

/// The running pulls of all neighbors.
#[derive(Default)]
pub struct Turns {
    batches: BTreeMap<PeerId, Batch>,
    /// The neighbors that were preempted, and have not completed a pull of the space since.
    preempted: BTreeMap<SpaceName, BTreeMap<PeerId, Preempted>>,
    /// The pulls that have yielded their link, and have not been completed since.
    yielded: BTreeSet<(PeerId, SpaceName)>,
}

struct Batch {
    peer: PeerId,
    /// The unfinished pulls.
    spaces: BTreeSet<SpaceName>,
    /// Those of them that a newer, long batch has taken over.
    superseded: BTreeSet<SpaceName>,
    started: Instant,
    /// When it first stored something. Its turn on the link begins then, so that the work of
    /// resuming a pull does not use up the turn.
    first_stored: Option<Instant>,
    last_transfer: Instant,
    received: u64,
    is_catching_up: bool,
    is_finishing: bool,
    abort: Option<Abort>,
}

/// Why a batch is being aborted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Abort {
    /// Another neighbor takes over.
    Preempted,
    /// Other spaces need the link.
    Yielded,
}

#[derive(Default)]
struct Preempted {
    times: u32,
    /// Bytes per second in the last turn.
    rate: u64,
}

impl Batch {
    fn is_long(&self) -> bool {
        self.received >= LONG_BYTES
    }

    fn rate(&self, now: Instant) -> u64 {
        self.received / (now - self.started).as_secs().max(1)
    }
}

fn doubled(duration: Duration, times: u32) -> Duration {
    duration * (1 << times.min(DOUBLINGS_MAX))
}

impl Turns {
    /// Whether another pull of `space` may start.
    pub fn may_start(&self, space: &SpaceName, now: Instant) -> bool {
        self.batches.values().all(|batch| {
            !batch.spaces.contains(space)
                || batch.last_transfer + doubled(STALL, self.times_preempted(batch, space)) <= now
                || self.is_turn_over(batch, space, now)
        })
    }

    pub fn on_started(&mut self, peer: PeerId, spaces: &[SpaceName], now: Instant) {
        let batch = Batch {
            peer,
            spaces: spaces.iter().cloned().collect(),
            superseded: BTreeSet::new(),
            started: now,
            first_stored: None,
            last_transfer: now,
            received: 0,
            is_catching_up: false,
            is_finishing: false,
            abort: None,
        };
        let running = self.batches.insert(peer, batch);
        debug_assert!(running.is_none(), "a link runs one batch at a time");
    }

    /// Records the activity of a stream, and returns the neighbors whose batches must be aborted.
    pub fn on_transferred(
        &mut self,
        peer: PeerId,
        transfer: Transfer,
        now: Instant,
    ) -> Vec<PeerId> {
        let Some(batch) = self.batches.get_mut(&peer) else {
            return Vec::new();
        };
        let was_long = batch.is_long();
        batch.received += transfer.received;
        batch.last_transfer = now;
        batch.is_catching_up = transfer.is_catching_up;
        batch.is_finishing = transfer.is_finishing;
        if was_long || !batch.is_long() {
            return Vec::new();
        }

        let started = batch.started;
        let spaces = batch.spaces.clone();
        for older in self
            .batches
            .values_mut()
            .filter(|other| other.started < started)
        {
            older.superseded.append(&mut (&older.spaces & &spaces));
        }
        self.preempt(
            |_, batch| batch.is_long() && !batch.superseded.is_empty(),
            now,
        )
    }

    /// Call this when a pull from `peer` has ended as busy. Returns the neighbors whose batches
    /// must be aborted.
    pub fn on_busy(&mut self, peer: &PeerId, now: Instant) -> Vec<PeerId> {
        // A stream must not preempt its own catch-ups.
        if self.batches.get(peer).is_some_and(|own| own.is_catching_up) {
            return Vec::new();
        }
        let is_overdue = |turns: &Self, batch: &Batch| {
            let mut spaces = batch.spaces.iter();
            batch.is_catching_up && spaces.all(|space| turns.is_turn_over(batch, space, now))
        };
        self.preempt(is_overdue, now)
    }

    /// Call this when a pull from `peer` has stored something. `waiting` are the spaces that are
    /// new or behind, and need that link. Returns whether the batch must be aborted.
    pub fn on_stored<'a>(
        &mut self,
        peer: PeerId,
        mut waiting: impl Iterator<Item = &'a SpaceName>,
        now: Instant,
    ) -> bool {
        let Some(batch) = self.batches.get_mut(&peer) else {
            return false;
        };
        let first_stored = *batch.first_stored.get_or_insert(now);

        let batch = &self.batches[&peer];
        // A catch-up would have to repeat all of its last step.
        let may_yield = batch.abort.is_none()
            && batch.is_long()
            && !batch.is_finishing
            && first_stored + TURN <= now;
        let may_go_first = |space: &SpaceName| {
            !batch.spaces.contains(space)
                && !self.yielded.contains(&(peer, space.clone()))
                && self.may_start(space, now)
        };
        if !may_yield || !waiting.any(may_go_first) {
            return false;
        }

        tracing::debug!(%peer, "interrupting a long pull for other spaces");
        // Of several unfinished pulls, it is not known which one is long.
        if let Ok(space) = batch.spaces.iter().exactly_one() {
            self.yielded.insert((peer, space.clone()));
        }
        let abort = |batch: &mut Batch| batch.abort = Some(Abort::Yielded);
        self.batches.entry(peer).and_modify(abort);
        true
    }

    /// Records the result of a pull. Returns whether it has only failed because it was aborted.
    pub fn on_ended(
        &mut self,
        peer: PeerId,
        space: &SpaceName,
        result: PullResult,
        now: Instant,
    ) -> bool {
        let Some(batch) = self.batches.get_mut(&peer) else {
            return false;
        };
        let abort = batch.abort.filter(|_| result == PullResult::Failed);
        let rate = batch.rate(now);
        batch.spaces.remove(space);
        batch.superseded.remove(space);
        if batch.spaces.is_empty() {
            self.batches.remove(&peer);
        }

        match (abort, result) {
            (Some(Abort::Preempted), _) => {
                let peers = self.preempted.entry(space.clone()).or_default();
                let preempted = peers.entry(peer).or_default();
                preempted.times += 1;
                preempted.rate = rate;
            }
            (Some(Abort::Yielded), _)
            | (None, PullResult::Deferred | PullResult::Ended(Outcome::Busy)) => {}
            (None, _) => self.forget(&peer, space),
        }
        abort.is_some()
    }

    pub fn on_disconnected(&mut self, peer: &PeerId) {
        self.batches.remove(peer);
        self.yielded.retain(|(other, _)| other != peer);
        self.preempted.retain(|_, peers| {
            peers.remove(peer);
            !peers.is_empty()
        });
    }

    /// Forgets the earlier turns of a neighbor in a space.
    pub fn forget(&mut self, peer: &PeerId, space: &SpaceName) {
        self.yielded.remove(&(*peer, space.clone()));
        if let Some(peers) = self.preempted.get_mut(space) {
            peers.remove(peer);
            if peers.is_empty() {
                self.preempted.remove(space);
            }
        }
    }

    fn preempt(
        &mut self,
        is_selected: impl Fn(&Self, &Batch) -> bool,
        now: Instant,
    ) -> Vec<PeerId> {
        let running = self
            .batches
            .iter()
            .filter(|(_, batch)| batch.abort.is_none());
        let selected = running.filter(|(_, batch)| is_selected(self, batch));
        let peers: Vec<_> = selected.map(|(peer, _)| *peer).collect();
        for peer in &peers {
            if let Some(batch) = self.batches.get_mut(peer) {
                tracing::debug!(%peer, bytes_per_second = batch.rate(now), "preempting a pull");
                debug_assert!(batch.is_long() || batch.is_catching_up);
                debug_assert!(batch.superseded.is_subset(&batch.spaces));
                batch.abort = Some(Abort::Preempted);
            }
        }
        peers
    }

    fn times_preempted(&self, batch: &Batch, space: &SpaceName) -> u32 {
        let preempted = self
            .preempted
            .get(space)
            .and_then(|peers| peers.get(&batch.peer));
        preempted.map_or(0, |preempted| preempted.times)
    }

    fn is_turn_over(&self, batch: &Batch, space: &SpaceName, now: Instant) -> bool {
        let preempted = self
            .preempted
            .get(space)
            .into_iter()
            .flat_map(BTreeMap::values);
        let best_rate = preempted.clone().map(|peer| peer.rate).max().unwrap_or(0);
        let turn = if SLOW_FACTOR * batch.rate(now) < best_rate {
            doubled(SLOW_TURN, self.times_preempted(batch, space))
        } else {
            doubled(TURN, preempted.map(|peer| peer.times).sum())
        };
        batch.started + turn <= now
    }
}
