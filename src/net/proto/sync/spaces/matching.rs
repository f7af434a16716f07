//! Compares the spaces of this node with those that each neighbor offers.
//!
//! A space that only one of them offers is created here, gets a turn in the rotation, or is
//! reported as being over a limit. Until then, the neighbor is not in sync.

use std::collections::BTreeSet;
use std::time::Instant;

use libp2p::PeerId;

use super::{Spaces, Unmatched};
use crate::model::SpaceName;
use crate::net::proto::cluster::{Cluster, KnownNode};
use crate::net::proto::context::Context;
use crate::net::proto::input::{PullResult, Pulled};
use crate::net::proto::links::peer::GossipUse;
use crate::net::proto::output::Job;
use crate::net::proto::sync::offer::{Precedence, precedence};
use crate::net::proto::sync::topics::Subscription;
use crate::net::proto::wire::{
    EARLIER_OFFERED_MAX, HIDDEN_MAX, OFFERED_MAX, SET_KEYS_MAX, SPACES_MAX, SpaceKey,
};
use crate::replica::Outcome;

/// A node without free slots creates this many spaces at a time. Only a pull shows whether a space
/// is dormant. If one is not, the node is over the limit, and creates no more.
const TRIAL_SPACES_MAX: usize = 32;
/// Bounds the spaces that neighbors offer, and then never deliver.
const PROVISIONAL_MAX: usize = SPACES_MAX + TRIAL_SPACES_MAX;
/// The most tombstone spaces that are created ahead of their application spaces.
const ORPHANS_MAX: usize = HIDDEN_MAX - SPACES_MAX;

/// Returns a function that tells whether a neighbor replicates a space, even if it has yet to
/// create it.
fn wanted_by<'a>(node: &KnownNode<'a>) -> impl Fn(SpaceKey) -> bool + Copy + use<'a> {
    // An announcement is stale if the neighbor has since gone back to a version that makes none. A
    // full list may have been truncated.
    let announcement = node.announcement.filter(|entry| {
        node.peer.accepts_placement() && entry.spaces.listed().len() < SET_KEYS_MAX
    });
    let wants_all = node.peer.hello().is_some_and(|hello| hello.all_spaces);
    move |key| wants_all || announcement.is_some_and(|entry| entry.spaces.contains(key))
}

impl Spaces {
    /// Schedules pulls of exactly those spaces that both this node and `peer` offer.
    pub fn reschedule(&mut self, peer: PeerId, cluster: &Cluster, cx: &Context) {
        let Some(hello) = cluster.peers.get(&peer).and_then(|peer| peer.hello()) else {
            return;
        };
        self.record_deliveries(&peer);
        let previous = self.unmatched.remove(&peer).unwrap_or_default();

        let theirs: BTreeSet<_> = hello.spaces.iter().cloned().collect();
        let common = &theirs & &self.offered;
        let here = self
            .keys
            .iter()
            .filter(|(space, _)| !common.contains(*space) && !self.unused.contains(*space));
        let there = theirs
            .difference(&self.replicated)
            .filter(|space| self.replicates(space) && !hello.unused.contains(*space));

        let proposed = &(&theirs & &self.allocation.dormant) - &hello.unused;
        let mut delivered = previous.delivered;
        delivered.retain(|space| self.allocation.dormant.contains(space));
        let may_rotate = theirs.len() >= OFFERED_MAX / 2 || !delivered.is_subset(&theirs);

        let accepts_shared =
            hello.all_spaces || cluster.node(peer).peer.gossip == GossipUse::SharedTopic;
        let unmatched = Unmatched {
            here: here.map(|(space, key)| (space.clone(), *key)).collect(),
            there: there.cloned().collect(),
            proposed,
            delivered,
            is_full: theirs.iter().filter(|space| !space.is_local()).count() >= SPACES_MAX,
            may_rotate,
            subscription: Subscription::new(&theirs, accepts_shared),
        };
        self.unmatched.insert(peer, unmatched);
        self.is_rotation_due = true;
        self.schedule.set(peer, &common, cx.now.instant);
    }

    /// The spaces that this node and a neighbor should both offer, but one of them does not.
    pub fn absent<'a>(
        &'a self,
        node: &KnownNode<'a>,
    ) -> impl Iterator<Item = &'a SpaceName> + use<'a> {
        let is_wanted = wanted_by(node);
        let unmatched = self.unmatched.get(&node.id).into_iter();
        unmatched.flat_map(move |unmatched| {
            let here = unmatched
                .here
                .iter()
                .filter(move |(_, key)| is_wanted(*key));
            here.map(|(space, _)| space)
                .filter(|space| !unmatched.delivered.contains(*space))
                .chain(&unmatched.there)
                .chain(unmatched.proposed.difference(&self.offered))
        })
    }

    /// Explains which limit keeps spaces from syncing with a neighbor, if any does.
    pub fn limit_problem(&self, node: &KnownNode<'_>) -> Option<String> {
        if node.peer.has_earlier_limit() {
            let is_full = node.peer.hello()?.spaces.len() >= EARLIER_OFFERED_MAX;
            let is_withheld = |space| self.withheld.contains(space);
            let is_refused = |space| is_full && self.offered.contains(space);
            let mut pending = self.session(&node.id)?.pending();
            if self
                .absent(node)
                .any(|space| is_withheld(space) || is_refused(space))
                || pending.any(|(space, progress)| progress.behind() > 0 && is_withheld(space))
            {
                return Some(format!(
                    "some spaces do not sync until the peer is upgraded: its version replicates \
                     at most {EARLIER_OFFERED_MAX} spaces, including hidden ones"
                ));
            }
        }

        let is_peer_full = self.unmatched.get(&node.id)?.is_full;
        let has_overflowed = !self.allocation.over_limit.is_empty();
        if !has_overflowed && !is_peer_full {
            return None;
        }
        let is_left_out = |space: &SpaceName| match &self.rotation {
            _ if !self.replicated.contains(space) => has_overflowed,
            Some(rotation) if self.awaits_turn(space) => {
                is_peer_full && rotation.proposed.has_expired(space)
            }
            _ => is_peer_full,
        };
        // The text names no space, because barriers relay it to other nodes.
        self.absent(node)
            .any(|space| !space.is_local() && is_left_out(space))
            .then(|| format!("some spaces do not sync: a node replicates at most {SPACES_MAX}"))
    }

    /// Whether a neighbor may have spaces that it does not offer.
    pub fn may_have_more(&self, peer: &PeerId) -> bool {
        let unmatched = self.unmatched.get(peer);
        unmatched.is_some_and(|unmatched| unmatched.is_full || unmatched.may_rotate)
    }

    /// Whether a space is only offered in turns.
    pub fn awaits_turn(&self, space: &SpaceName) -> bool {
        self.rotation.is_some() && self.allocation.dormant.contains(space)
    }

    /// Creates the spaces that peers offer and this node is missing, one batch at a time.
    pub fn create_missing(&mut self, cx: &mut Context) {
        let offered = self.unmatched.values().flat_map(|spaces| &spaces.there);
        let missing: BTreeSet<_> = offered.filter(|space| !self.is_over_limit(space)).collect();
        if self.is_creating || missing.is_empty() {
            return;
        }

        self.provisional
            .retain(|space| self.keys.contains_key(space));
        let mut capacity = SPACES_MAX - self.slots().len();
        if self.allocation.over_limit.is_empty() {
            capacity = capacity.max(TRIAL_SPACES_MAX);
        }
        let is_arriving = |space: &&_| {
            self.unmatched
                .values()
                .any(|spaces| spaces.proposed.contains(*space))
        };
        let arriving = self.provisional.iter().filter(is_arriving).count();

        let (hidden, applications): (Vec<_>, Vec<_>) =
            missing.into_iter().partition(|space| space.is_local());
        let count = capacity
            .saturating_sub(arriving)
            .min(PROVISIONAL_MAX - self.provisional.len())
            .min(applications.len());
        let (created, postponed) = applications.split_at(count);

        let mut batch: Vec<_> = created.iter().copied().cloned().collect();
        self.provisional.extend(batch.iter().cloned());
        batch.extend(self.hidden_to_create(&hidden, created, postponed));
        if !batch.is_empty() {
            self.is_creating = true;
            cx.store(Job::CreateSpaces(batch));
        }
    }

    /// Selects from the `missing` hidden spaces, given which application spaces are being created.
    fn hidden_to_create(
        &self,
        missing: &[&SpaceName],
        created: &[&SpaceName],
        postponed: &[&SpaceName],
    ) -> Vec<SpaceName> {
        let stored = self.keys.keys().filter(|space| !space.is_local());
        let owners = stored.chain(created.iter().copied());
        let owners: BTreeSet<_> = owners.map(|space| self.key(space)).collect();
        let left_out = postponed.iter().copied().chain(&self.allocation.over_limit);
        let left_out: BTreeSet<_> = left_out.map(|space| self.key(space)).collect();
        let mut orphans = self
            .keys
            .values()
            .filter(|key| !owners.contains(key))
            .count();

        let mut selected = Vec::new();
        for space in missing {
            let key = self.key(space);
            let is_orphan = !owners.contains(&key) && precedence(space) == Precedence::Tombstones;
            if left_out.contains(&key) || is_orphan && orphans >= ORPHANS_MAX {
                continue;
            }
            orphans += usize::from(is_orphan);
            selected.push((*space).clone());
        }
        selected
    }

    /// Ends the provisional state of the spaces that have been pulled in full. Returns whether
    /// [`Self::refresh`] must be called.
    pub fn confirm_provisional(&mut self, pulled: &Pulled) -> bool {
        let before = self.provisional.len();
        for (space, result) in &pulled.results {
            if matches!(result, PullResult::Ended(Outcome::UpToDate { .. }))
                && !self.unused.contains(space)
            {
                self.provisional.remove(space);
            }
        }
        self.provisional.len() < before
    }

    /// After a failure, the next attempt waits for a periodic [`Self::create_missing`].
    pub fn on_created(&mut self, all_created: bool, cx: &mut Context) {
        self.is_creating = false;
        if all_created {
            self.create_missing(cx);
        }
    }

    /// Call this when a neighbor may want other spaces than before.
    pub fn on_placement_changed(&mut self) {
        self.is_rotation_due = true;
    }

    /// Call this after a commit to `space`.
    pub(super) fn mark_undelivered(&mut self, space: &SpaceName) {
        for unmatched in self.unmatched.values_mut() {
            self.is_rotation_due |= unmatched.delivered.remove(space);
        }
    }

    /// Remembers which dormant spaces are in sync with a neighbor, before their turn ends.
    fn record_deliveries(&mut self, peer: &PeerId) {
        if let Some(session) = self.schedule.session(peer)
            && let Some(unmatched) = self.unmatched.get_mut(peer)
        {
            let dormant = session
                .spaces()
                .filter(|space| self.allocation.dormant.contains(*space));
            for space in dormant.filter(|space| session.is_equal(space)) {
                unmatched.delivered.insert(space.clone());
            }
        }
    }

    /// Chooses the dormant spaces to offer, and returns whether the choice has changed.
    pub(super) fn advance_rotation(&mut self, cluster: &Cluster, now: Instant) -> bool {
        let Some(mut rotation) = self.rotation.take() else {
            return false;
        };

        let dormant = &self.allocation.dormant - &self.unused;
        // A drop asks the neighbors that offer its space to take over.
        let mut undelivered = &self.draining & &self.allocation.dormant;
        let mut proposed = BTreeSet::new();
        let neighbors: Vec<_> = self.unmatched.keys().copied().collect();
        for peer in neighbors {
            self.record_deliveries(&peer);
            let unmatched = &self.unmatched[&peer];
            let is_wanted = wanted_by(&cluster.node(peer));
            let lacking = dormant.difference(&unmatched.delivered);
            undelivered.extend(lacking.filter(|space| is_wanted(self.key(space))).cloned());
            proposed.append(&mut (&unmatched.proposed & &self.allocation.dormant));
        }

        let mut capacity = OFFERED_MAX - self.allocation.permanent.len();
        let mut has_changed = rotation.proposed.update(&undelivered, capacity / 2, now);
        capacity -= rotation.proposed.chosen().count();
        has_changed |= rotation.accepted.update(&proposed, capacity, now);
        self.is_rotation_due = !undelivered.is_empty() || proposed.len() > capacity;
        self.rotation = Some(rotation);
        has_changed
    }
}
