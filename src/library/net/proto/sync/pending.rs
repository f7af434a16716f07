//! The spaces of a session that may differ, in the order in which their pulls become due.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use consilience_crdt::model::SpaceName;

use super::progress::Progress;

/// Why further pulls cannot make two replicas equal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The log of this node is damaged, and a healthy replica does not merge a damaged one.
    OwnDamage,
    /// The log of the neighbor is damaged.
    PeerDamage,
}

/// An obstacle that lasts until an operator removes it, or a repair ends.
#[derive(Clone, Copy)]
pub struct Stall {
    pub obstacle: Obstacle,
    /// The number of consecutive pulls that have found this, and the start of the last.
    pub pulls: u32,
    pub found_at: Instant,
}

#[derive(Default)]
pub struct Pending {
    pub progress: Progress,
    /// `None` while a pull is running, unless another one must follow.
    pub due: Option<Instant>,
    /// The latest time for the next check of the link. The neighbor's own check postpones it.
    pub check_due: Option<Instant>,
    /// Consecutive failed pulls.
    pub failures: u32,
    /// The end of the backoff after a failure, or after a catch-up that has not ended a repair.
    pub blocked_until: Option<Instant>,
    /// Set if the last pull has found an obstacle that keeps the replicas apart.
    pub stall: Option<Stall>,
    /// Whether the neighbor has seen that this node is behind. It may be waiting at a barrier, so a
    /// second pull shows it at once that the first has caught up.
    pub must_confirm: bool,
}

impl Pending {
    pub fn next_pull(&self) -> Option<Instant> {
        self.due.into_iter().chain(self.check_due).min()
    }

    /// When the next pull may start, if one is needed.
    fn ready_at(&self) -> Option<Instant> {
        self.next_pull()
            .and(self.next_pull().max(self.blocked_until))
    }

    pub fn pull_by(&mut self, latest: Instant) {
        self.due = Some(self.due.map_or(latest, |due| due.min(latest)));
    }
}

/// Finding the due pulls takes no time for the others, of which a first sync has thousands.
#[derive(Default)]
pub struct PendingPulls {
    spaces: BTreeMap<SpaceName, Pending>,
    by_ready_time: BTreeSet<(Instant, SpaceName)>,
    by_check_time: BTreeSet<(Instant, SpaceName)>,
}

impl PendingPulls {
    pub fn all(&self) -> &BTreeMap<SpaceName, Pending> {
        &self.spaces
    }

    /// Adds a space without a pull, unless it is pending already.
    pub fn insert(&mut self, space: &SpaceName) {
        self.spaces.entry(space.clone()).or_default();
    }

    pub fn remove(&mut self, space: &SpaceName) {
        self.update(space, |pending| *pending = Pending::default());
        self.spaces.remove(space);
    }

    /// Changes the state of a space. Returns `None` if the space is not pending.
    pub fn update<T>(
        &mut self,
        space: &SpaceName,
        change: impl FnOnce(&mut Pending) -> T,
    ) -> Option<T> {
        let pending = self.spaces.get_mut(space)?;
        let (was_ready_at, was_check_due) = (pending.ready_at(), pending.check_due);
        let result = change(pending);

        for (order, old, new) in [
            (&mut self.by_ready_time, was_ready_at, pending.ready_at()),
            (&mut self.by_check_time, was_check_due, pending.check_due),
        ] {
            if old != new {
                if let Some(old) = old {
                    order.remove(&(old, space.clone()));
                }
                order.extend(new.map(|new| (new, space.clone())));
            }
        }
        Some(result)
    }

    /// The pulls that may start, beginning with the one that has waited longest.
    pub fn due(&self, now: Instant) -> impl Iterator<Item = (&SpaceName, &Pending)> {
        let due = self
            .by_ready_time
            .iter()
            .take_while(move |(at, _)| *at <= now);
        due.map(|(_, space)| (space, &self.spaces[space]))
    }

    /// If any check is due, makes all of them due.
    pub fn gather_checks(&mut self, now: Instant) {
        let Some(&(first, _)) = self.by_check_time.first().filter(|(at, _)| *at <= now) else {
            return;
        };
        for (_, space) in std::mem::take(&mut self.by_check_time) {
            self.update(&space, |pending| {
                pending.check_due = None;
                pending.pull_by(first);
            });
        }
    }
}
