//! Keeps spaces in sync with neighbors whose protocol is older than version 9.
//!
//! The hello of such a neighbor lists only a limited number of spaces, so the others take turns.
//! [`Earlier`] holds that state for one link. The methods here feed it from the matching of spaces,
//! and do nothing for a neighbor with the current protocol.

pub mod hello;

use std::mem;
use std::time::Instant;

use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

use self::hello::{Candidates, Earlier};
use super::Spaces;
use crate::net::proto::cluster::{Cluster, KnownNode, Wants};
use crate::net::proto::context::Context;
use crate::net::proto::output::Action;
use crate::net::proto::sync::offer::OfferUpdate;
use crate::net::proto::sync::topics::SETTINGS;
use crate::net::proto::wire::{Availability, HelloLimit};

impl Spaces {
    fn earlier(&self, peer: &PeerId) -> Option<&Earlier> {
        self.neighbors.get(peer)?.earlier.as_ref()
    }

    fn earlier_mut(&mut self, peer: &PeerId) -> Option<&mut Earlier> {
        self.neighbors.get_mut(peer)?.earlier.as_mut()
    }

    /// Call this when an outbound stream has opened. `limit` is that of the peer's version.
    pub fn set_hello_limit(
        &mut self,
        peer: PeerId,
        limit: Option<HelloLimit>,
        cluster: &Cluster,
        cx: &mut Context,
    ) {
        let neighbor = self.neighbor(peer, cx.now.instant);
        // The peer may have dropped a space and added it again, so nothing counts as delivered.
        let previous = mem::replace(&mut neighbor.earlier, limit.map(Earlier::new));
        if previous.is_none() && limit.is_none() {
            return;
        }
        if previous.is_some_and(|earlier| earlier.is_rotating()) {
            cx.network(Action::Offer(OfferUpdate::Turn(peer, None)));
        }
        self.rotate(peer, cluster, cx);
        self.reconcile_all_with(peer, cx.now.instant);
    }

    /// The spaces that are in sync with an earlier version, which may have stopped listing them.
    pub fn delivered(&self, peer: &PeerId) -> impl Iterator<Item = &SpaceName> + use<'_> {
        self.earlier(peer).into_iter().flat_map(Earlier::delivered)
    }

    /// Whether spaces are offered to a neighbor in turns.
    pub fn is_rotating(&self, peer: &PeerId) -> bool {
        self.earlier(peer).is_some_and(Earlier::is_rotating)
    }

    /// Whether a neighbor's list shows, for every space, whether the neighbor has a replica.
    pub fn lists_all_spaces(&self, peer: &PeerId) -> bool {
        matches!(self.neighbors.get(peer), Some(each) if each.is_complete && each.earlier.is_none())
    }

    /// Whether a neighbor may have a replica of `space` although its hello does not list it. An
    /// earlier version may list a space only while this node needs it.
    pub(super) fn may_be_unlisted(&self, peer: &PeerId, space: &SpaceName) -> bool {
        match self.earlier(peer) {
            Some(earlier) => earlier.is_delivered(space) || !self.is_offered(space),
            None => false,
        }
    }

    /// Whether a neighbor may have spaces for which its hello has no room.
    pub(super) fn may_have_unlisted(&self, peer: &PeerId) -> bool {
        match self.earlier(peer) {
            Some(earlier) => earlier.may_have_more(&self.neighbors[peer].offered),
            None => false,
        }
    }

    /// Explains that the size of a neighbor's hello keeps spaces from syncing, if it does.
    pub(super) fn hello_limit_problem(&self, node: &KnownNode<'_>) -> Option<String> {
        let neighbor = self.neighbors.get(&node.id)?;
        let earlier = neighbor.earlier.as_ref()?;
        let mut absent = self
            .absent(node)
            .filter(|space| self.stored.contains(space));
        let limit = match earlier.limit.applications {
            Some(limit)
                if absent.any(|space| !space.is_local() && earlier.was_presented(space))
                    && earlier.is_full(&neighbor.offered) =>
            {
                format!("{limit} spaces")
            }
            None if absent.next().is_some()
                && (earlier.is_rotating() || earlier.is_full(&neighbor.offered)) =>
            {
                format!("{} spaces, including hidden ones", earlier.limit.spaces)
            }
            _ => return None,
        };
        Some(format!(
            "some spaces do not sync until the peer is upgraded: its version replicates at most \
             {limit}"
        ))
    }

    /// Call this when a neighbor may want other spaces than before, or has pulled some.
    pub fn reconsider_turns(&mut self, now: Instant) {
        let neighbors = self.neighbors.values_mut();
        for earlier in neighbors.filter_map(|neighbor| neighbor.earlier.as_mut()) {
            earlier.reconsider(now);
        }
    }

    /// Call this when the comparison of a space with one neighbor has changed.
    pub(super) fn reconsider_turns_of(&mut self, peer: PeerId, now: Instant) {
        if let Some(earlier) = self.earlier_mut(&peer) {
            earlier.reconsider(now);
        }
    }

    /// Call this after a commit to `space`.
    pub(super) fn on_changed(&mut self, space: &SpaceName, now: Instant) {
        let peers: Vec<_> = self.neighbors.keys().copied().collect();
        for peer in peers {
            if self.mark_undelivered(peer, space) {
                self.reconcile_with(peer, std::slice::from_ref(space), now);
            }
        }
    }

    /// Forgets that a space is in sync with a neighbor, and returns whether that was recorded.
    pub(super) fn mark_undelivered(&mut self, peer: PeerId, space: &SpaceName) -> bool {
        self.earlier_mut(&peer)
            .is_some_and(|earlier| earlier.mark_undelivered(space))
    }

    /// Remembers that a space is in sync with an earlier version, which withdraws it as soon as it
    /// is equal. A space with patterns is not recorded: its absence means that it is over the
    /// version's limit.
    pub(super) fn record_delivery(&mut self, peer: PeerId, space: &SpaceName) {
        if let Some(earlier) = self
            .neighbors
            .get_mut(&peer)
            .and_then(|each| each.earlier.as_mut())
            && matches!(self.schedule.session(&peer), Some(session) if session.is_equal(space))
            && self.offered.contains_key(space)
            && !self.stored.has_patterns(space)
        {
            earlier.mark_delivered(space);
        }
    }

    /// Gives the next spaces their turn with earlier versions. Call this on every tick.
    pub fn rotate_due(&mut self, cluster: &Cluster, cx: &mut Context) {
        let (offered, now) = (self.offered.len(), cx.now.instant);
        self.rotate_where(|earlier| earlier.is_due(offered, now), cluster, cx);
    }

    /// Chooses the turns again where `changes` to the offered spaces have made that necessary.
    pub(super) fn rotate_after(
        &mut self,
        changes: &[(SpaceName, Availability)],
        cluster: &Cluster,
        cx: &mut Context,
    ) {
        // An earlier version must not be told of a space that is no longer offered.
        let has_withdrawn = changes
            .iter()
            .any(|(_, new)| *new == Availability::Withdrawn);
        let offered = self.offered.len();
        self.rotate_where(
            |earlier| has_withdrawn || earlier.is_outgrown(offered),
            cluster,
            cx,
        );
    }

    /// Gives the next spaces their turn with each neighbor for which `is_due` holds.
    fn rotate_where(
        &mut self,
        is_due: impl Fn(&Earlier) -> bool,
        cluster: &Cluster,
        cx: &mut Context,
    ) {
        let neighbors = self.neighbors.iter();
        let due = neighbors.filter(|(_, each)| each.earlier.as_ref().is_some_and(&is_due));
        let peers: Vec<_> = due.map(|(peer, _)| *peer).collect();
        for peer in peers {
            // Only a space that the neighbor lists can be or become common.
            let spaces: Vec<_> = self.neighbors[&peer].offered.keys().cloned().collect();
            for space in &spaces {
                self.record_delivery(peer, space);
            }
            if self.rotate(peer, cluster, cx) {
                self.reconcile_with(peer, &spaces, cx.now.instant);
            }
        }
    }

    /// Chooses the spaces to list for a neighbor, and returns whether they have changed.
    fn rotate(&mut self, peer: PeerId, cluster: &Cluster, cx: &mut Context) -> bool {
        let Some(neighbor) = self.neighbors.get_mut(&peer) else {
            return false;
        };
        let Some(earlier) = &mut neighbor.earlier else {
            return false;
        };

        // Without an announcement, the neighbor may want any space.
        let wants = cluster.node(peer).wants();
        let mut live = Vec::new();
        let [mut urgent, mut others] = [const { Vec::new() }; 2];
        for (space, owner) in self.stored.pairs() {
            let (Some(key), Some(Availability::Used)) =
                (self.keys.get(space), self.offered.get(space))
            else {
                continue;
            };
            let is_live = self.stored.has_patterns(owner);
            live.extend(is_live.then_some(space));

            // A drop asks the neighbors that offer its space to take over.
            let is_new = !earlier.is_delivered(space) || self.draining.contains(space);
            let is_wanted = matches!(wants, Wants::Unknown)
                || wants.contains(*key)
                || neighbor.offered.contains_key(space);
            if is_new && is_wanted {
                if is_live { &mut urgent } else { &mut others }.push(space);
            }
        }
        let candidates = Candidates {
            ours: &self.offered,
            theirs: &neighbor.offered,
            permanent: [&self.member_list, &SETTINGS],
            live,
            undelivered: [urgent, others].concat(),
        };
        if !earlier.rotate(candidates, cx.now.instant) {
            return false;
        }
        let listed = earlier.listed().cloned();
        cx.network(Action::Offer(OfferUpdate::Turn(peer, listed)));
        true
    }
}
