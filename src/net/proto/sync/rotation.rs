//! Offers dormant spaces in turns, when a hello cannot list all of them.
//!
//! Two neighbors sync a space only while both offer it. A node therefore **proposes** the dormant
//! spaces that some neighbor may lack, until a pull has found the replicas equal, and **accepts**
//! the proposals of its neighbors by offering those spaces too. Its own take at most half of the
//! capacity, so two nodes with different proposals cannot block each other. A hello marks the
//! accepted spaces as unused, so that they do not count as proposals in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::offer::precedence;
use crate::model::SpaceName;

/// After this time, a space gives way to a waiting one. A neighbor may never accept a proposal, or
/// may never withdraw one.
const TURN: Duration = Duration::from_secs(10);

/// The dormant spaces that are offered at present.
#[derive(Default)]
pub struct Rotation {
    pub proposed: Queue,
    pub accepted: Queue,
}

/// Chooses a limited number of spaces, such that each candidate is chosen eventually.
#[derive(Default)]
pub struct Queue {
    /// The chosen spaces, and when their turns began.
    chosen: BTreeMap<SpaceName, Instant>,
    /// The candidates that have used up a turn, and when that began.
    expired: BTreeMap<SpaceName, Instant>,
}

impl Queue {
    pub fn chosen(&self) -> impl Iterator<Item = &SpaceName> {
        self.chosen.keys()
    }

    pub fn is_chosen(&self, space: &SpaceName) -> bool {
        self.chosen.contains_key(space)
    }

    /// Whether a space is still a candidate after a whole turn.
    pub fn has_expired(&self, space: &SpaceName) -> bool {
        self.expired.contains_key(space)
    }

    /// Chooses up to `capacity` of the candidates, and returns whether the choice has changed.
    pub fn update(
        &mut self,
        candidates: &BTreeSet<SpaceName>,
        capacity: usize,
        now: Instant,
    ) -> bool {
        let mut previous = std::mem::take(&mut self.chosen);
        let before: Vec<_> = previous.keys().cloned().collect();
        previous.retain(|space, began| {
            let is_over = *began + TURN <= now;
            if is_over {
                self.expired.insert(space.clone(), *began);
            }
            !is_over
        });
        self.expired.retain(|space, _| candidates.contains(space));

        // A neighbor creates a tombstone space only after its application space.
        let mut order: Vec<_> = candidates.iter().collect();
        order.sort_by_cached_key(|space| {
            let is_waiting = !previous.contains_key(*space);
            (is_waiting, self.expired.get(*space), precedence(space))
        });
        for space in order.into_iter().take(capacity) {
            let began = previous.get(space).copied().unwrap_or(now);
            self.chosen.insert(space.clone(), began);
        }
        !self.chosen().eq(&before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_that_never_leave_take_turns() {
        let name = |number: u32| SpaceName::new(&number.to_string()).unwrap();
        let candidates = (0..9).map(name).collect();
        let mut queue = Queue::default();
        let start = Instant::now();

        for turn in 0..6 {
            assert!(queue.update(&candidates, 3, start + turn * TURN));
            assert!(!queue.update(&candidates, 3, start + turn * TURN + TURN / 2));
            let first = turn % 3 * 3;
            assert!(queue.chosen().cloned().eq((first..first + 3).map(name)));
        }
    }
}
