//! Offers spaces in turns to a neighbor whose hellos cannot list all of them.
//!
//! Before version 9 of the protocol, two neighbors sync a space only while both hellos list it.
//! Such a version always lists its **live** spaces: those with patterns, of which it has at most
//! 1,024, and their tombstones. It lists the others, such as erased ones, in turns.
//!
//! This node does the same while its live spaces fit. It **accepts** the spaces that the neighbor
//! lists as used, by listing them too. It marks them as unused, so that they do not count as
//! proposals in turn. It also **proposes** the spaces that the neighbor may be missing, until they
//! are **delivered**: a pull has found the replicas equal. Proposals take at most half of the free
//! slots, so that two nodes with different ones cannot block each other.
//!
//! Live spaces fill any room that is left. A long hello makes the neighbor's barriers ask this node
//! whether a space is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;

use crate::net::proto::sync::offer::{SpaceList, availability_in};
use crate::net::proto::wire::{Availability, HelloLimit};

/// After this time, a space gives way to a waiting one. A neighbor may never accept a proposal, or
/// may never withdraw one.
const TURN: Duration = Duration::from_secs(10);
/// Proposed and accepted spaces each get at least this fraction of a hello. Version 8 leaves that
/// much beside its live spaces.
const RESERVE_DIVISOR: usize = 68;

/// The state of the link to a neighbor with an earlier version.
pub struct Earlier {
    pub limit: HelloLimit,
    /// The spaces in this node's hello. `None` while it has room for all.
    listed: Option<SpaceList>,
    proposed: Queue,
    accepted: Queue,
    /// The spaces without patterns that were equal after the last commit here.
    delivered: BTreeSet<SpaceName>,
    /// When the turns must be chosen again.
    due: Option<Instant>,
}

/// The spaces from which the next hello is chosen.
pub struct Candidates<'a> {
    /// The spaces that this node offers, and those that the neighbor does.
    pub ours: &'a SpaceList,
    pub theirs: &'a SpaceList,
    /// The spaces that every hello lists.
    pub permanent: [&'a SpaceName; 2],
    /// The live ones of `ours`, each application space directly after its tombstones.
    pub live: Vec<&'a SpaceName>,
    /// Those of `ours` that the neighbor may need to pull, paired likewise, most urgent first.
    pub undelivered: Vec<&'a SpaceName>,
}

impl Earlier {
    pub fn new(limit: HelloLimit) -> Self {
        Self {
            limit,
            listed: None,
            proposed: Queue::default(),
            accepted: Queue::default(),
            delivered: BTreeSet::new(),
            due: None,
        }
    }

    /// Whether the hello has no room for all spaces.
    pub fn is_rotating(&self) -> bool {
        self.listed.is_some()
    }

    /// Whether the hello lists `space`, provided that this node offers it.
    pub fn lists(&self, space: &SpaceName) -> bool {
        self.listed
            .as_ref()
            .is_none_or(|listed| listed.contains_key(space))
    }

    pub fn delivered(&self) -> impl Iterator<Item = &SpaceName> {
        self.delivered.iter()
    }

    pub fn is_delivered(&self, space: &SpaceName) -> bool {
        self.delivered.contains(space)
    }

    pub fn mark_delivered(&mut self, space: &SpaceName) {
        self.delivered.insert(space.clone());
    }

    /// Returns whether the space was delivered.
    pub fn mark_undelivered(&mut self, space: &SpaceName) -> bool {
        self.delivered.remove(space)
    }

    /// Has the turns chosen again at the next tick.
    pub fn reconsider(&mut self, now: Instant) {
        self.due = Some(now);
    }

    /// Whether [`Self::rotate`] has anything to do, if this node offers this many spaces.
    pub fn is_due(&self, offered: usize, now: Instant) -> bool {
        self.is_outgrown(offered) || self.is_rotating() && self.due.is_some_and(|due| due <= now)
    }

    /// Whether the turns must begin or end.
    pub fn is_outgrown(&self, offered: usize) -> bool {
        self.is_rotating() != (offered > self.limit.spaces)
    }

    /// The spaces in this node's hello. `None` while it has room for all.
    pub fn listed(&self) -> Option<&SpaceList> {
        self.listed.as_ref()
    }

    /// Chooses the spaces to list, and returns whether they have changed.
    pub fn rotate(&mut self, mut from: Candidates<'_>, now: Instant) -> bool {
        if from.ours.len() <= self.limit.spaces {
            return self.listed.take().is_some();
        }

        let mut listed = SpaceList::new();
        for space in from.permanent {
            listed.extend(from.ours.get(space).map(|each| (space.clone(), *each)));
        }
        let reserve = (self.limit.spaces / RESERVE_DIVISOR).max(1);
        let live = from.live.iter();
        let live = live.map(|&space| (space.clone(), Availability::Used));
        if from.permanent.len() + live.len() + 2 * reserve <= self.limit.spaces {
            listed.extend(live.clone());
        }

        let is_asked_for = |space: &SpaceName| {
            availability_in(from.theirs, space) == Availability::Used
                && from.ours.contains_key(space)
                && !listed.contains_key(space)
        };
        let asked_for = from.theirs.keys().filter(|space| is_asked_for(space));
        let asked_for: Vec<_> = asked_for.collect();
        from.undelivered
            .retain(|space| !is_asked_for(space) && !listed.contains_key(*space));

        let capacity = self.limit.spaces - listed.len();
        let proposals = capacity.saturating_sub(asked_for.len());
        let proposals = proposals.min(capacity / 2).max(reserve);
        self.proposed.update(&from.undelivered, proposals, now);
        let capacity = capacity - self.proposed.chosen().count();
        self.accepted.update(&asked_for, capacity, now);

        let has_waiting = !from.undelivered.is_empty() || asked_for.len() > capacity;
        self.due = has_waiting.then_some(now + TURN / 10);
        for (queue, availability) in [
            (&self.proposed, Availability::Used),
            (&self.accepted, Availability::Unused),
        ] {
            listed.extend(queue.chosen().map(|space| (space.clone(), availability)));
        }
        for (space, availability) in live {
            if listed.len() == self.limit.spaces {
                break;
            }
            listed.entry(space).or_insert(availability);
        }
        debug_assert!(listed.len() <= self.limit.spaces);

        let has_changed = self.listed.as_ref() != Some(&listed);
        self.listed = Some(listed);
        has_changed
    }

    /// Whether the neighbor, which offers `theirs`, has no room for another space with patterns.
    pub fn is_full(&self, theirs: &SpaceList) -> bool {
        match self.limit.applications {
            Some(limit) => theirs.keys().filter(|space| !space.is_local()).count() >= limit,
            None => theirs.len() >= self.limit.spaces,
        }
    }

    /// Whether the neighbor has had the chance to take a space: it has had a whole turn, or is
    /// listed without one.
    pub fn was_presented(&self, space: &SpaceName) -> bool {
        self.proposed.has_expired(space)
            || self.lists(space) && !self.proposed.chosen.contains_key(space)
    }

    /// Whether the neighbor, which offers `theirs`, may have further spaces that await their turn.
    pub fn may_have_more(&self, theirs: &SpaceList) -> bool {
        theirs.len() >= self.limit.spaces / 2
            || self.is_full(theirs)
            || !self
                .delivered
                .iter()
                .all(|space| theirs.contains_key(space))
    }
}

/// Chooses a limited number of spaces, such that each candidate is chosen eventually.
#[derive(Default)]
struct Queue {
    /// The chosen spaces, and when their turns began.
    chosen: BTreeMap<SpaceName, Instant>,
    /// The candidates that have used up a turn, and when that began.
    expired: BTreeMap<SpaceName, Instant>,
}

impl Queue {
    fn chosen(&self) -> impl Iterator<Item = &SpaceName> {
        self.chosen.keys()
    }

    /// Whether a space is still a candidate after a whole turn.
    fn has_expired(&self, space: &SpaceName) -> bool {
        self.expired.contains_key(space)
    }

    /// Chooses up to `capacity` of the candidates. Those that wait equally long keep their order.
    fn update(&mut self, candidates: &[&SpaceName], capacity: usize, now: Instant) {
        let mut previous = std::mem::take(&mut self.chosen);
        previous.retain(|space, began| {
            let is_over = *began + TURN <= now;
            if is_over {
                self.expired.insert(space.clone(), *began);
            }
            !is_over
        });
        let remaining: BTreeSet<_> = candidates.iter().collect();
        self.expired.retain(|space, _| remaining.contains(&space));

        let mut order = candidates.to_vec();
        order.sort_by_cached_key(|space| {
            let is_waiting = !previous.contains_key(*space);
            (is_waiting, self.expired.get(*space))
        });
        for space in order.into_iter().take(capacity) {
            let began = previous.get(space).copied().unwrap_or(now);
            self.chosen.insert(space.clone(), began);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    #[test]
    fn candidates_that_never_leave_take_turns() {
        let name = |number: u32| SpaceName::new(&number.to_string()).unwrap();
        let names: Vec<_> = (0..9).map(name).collect();
        let candidates: Vec<_> = names.iter().collect();
        let mut queue = Queue::default();
        let start = Instant::now();

        for turn in 0..6 {
            for elapsed in [Duration::ZERO, TURN / 2] {
                queue.update(&candidates, 3, start + turn * TURN + elapsed);
                let first = turn % 3 * 3;
                assert!(queue.chosen().cloned().eq((first..first + 3).map(name)));
            }
        }
    }

    /// The first hello to version 8, from a node whose spaces have these numbers.
    fn first_hello(live: Range<usize>, undelivered: Range<usize>) -> BTreeSet<usize> {
        let name = |number: usize| SpaceName::new(&number.to_string()).unwrap();
        let names: Vec<_> = (0..live.end.max(undelivered.end)).map(name).collect();
        let used = |space: &SpaceName| (space.clone(), Availability::Used);
        let hidden = [name(usize::MAX), name(usize::MAX - 1)];

        let mut earlier = Earlier::new(HelloLimit::of(8).unwrap());
        let candidates = Candidates {
            ours: &names.iter().chain(&hidden).map(used).collect(),
            theirs: &SpaceList::new(),
            permanent: hidden.each_ref(),
            live: names[live].iter().collect(),
            undelivered: names[undelivered].iter().collect(),
        };
        assert!(earlier.rotate(candidates, Instant::now()));
        let listed = earlier.listed().unwrap().keys();
        listed.map(|name| name.as_str().parse().unwrap()).collect()
    }

    #[test]
    fn the_first_hello_lists_as_many_live_spaces_as_version_8_replicates() {
        let listed = first_hello(0..2048, 0..5000);
        assert!((0..2048).all(|number| listed.contains(&number)));
        assert!(listed.contains(&2048));
    }

    #[test]
    fn a_hello_that_leaves_out_spaces_is_full_even_if_none_is_wanted() {
        let limit = HelloLimit::of(8).unwrap();
        assert_eq!(first_hello(0..5000, 0..0).len(), limit.spaces);
    }
}
