//! Compares the spaces of this node with those that each neighbor offers, one name at a time.
//!
//! A space that only one of them offers is created here, or is reported as being over a limit.
//! Until then, the neighbor is not in sync.

use std::collections::btree_map::Entry;
use std::time::Instant;

use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

use super::{Missing, Spaces};
use crate::net::proto::cluster::{Cluster, KnownNode, Wants};
use crate::net::proto::context::{Context, Safeguard};
use crate::net::proto::links::peer::GossipUse;
use crate::net::proto::output::Job;
use crate::net::proto::sync::inquiries::full_store_problem;
use crate::net::proto::sync::neighbor::{Neighbor, Own, close_stream};
use crate::net::proto::sync::offer::{ReceivedOffer, availability_in, set_availability};
use crate::net::proto::sync::topics::{SETTINGS, Subscription};
use crate::net::proto::wire::Availability;
use crate::spaces::STORED_SPACES_MAX;
use crate::tombstone;

/// The most spaces that one job creates, besides their tombstone spaces. Writes wait for that job.
const CREATED_MAX: usize = 512;

impl Spaces {
    /// Brings everything that depends on one space up to date. Call [`Self::publish`] afterwards.
    pub(super) fn reconcile(&mut self, space: &SpaceName, now: Instant) {
        let own = self.own(space);
        if availability_in(&self.offered, space) != own.availability {
            set_availability(&mut self.offered, space, own.availability);
            self.unpublished.push((space.clone(), own.availability));
        }
        match own.key {
            Some(key) if self.offered.contains_key(space) => self.keys.insert(space.clone(), key),
            _ => self.keys.remove(space),
        };

        let peers: Vec<_> = self.neighbors.keys().copied().collect();
        for peer in peers {
            self.compare(peer, space, own, now);
        }
        self.note_change(space);
    }

    /// Like [`Self::reconcile`], after a change that concerns only one neighbor.
    fn reconcile_with(&mut self, peer: PeerId, spaces: &[SpaceName], now: Instant) {
        for space in spaces {
            self.compare(peer, space, self.own(space), now);
            self.note_change(space);
        }
    }

    /// Returns a neighbor. One that is new offers nothing so far.
    fn neighbor(&mut self, peer: PeerId, now: Instant) -> &mut Neighbor {
        if let Entry::Vacant(entry) = self.neighbors.entry(peer) {
            entry.insert(Neighbor::default());
            let spaces: Vec<_> = self.offered.keys().cloned().collect();
            self.reconcile_with(peer, &spaces, now);
        }
        self.neighbors.entry(peer).or_default()
    }

    pub(super) fn own(&self, space: &SpaceName) -> Own {
        let key = self.replicates(space).then(|| self.key(space));
        let is_shared = key.is_some() || *space == self.member_list;
        let availability = if !is_shared || !self.stored.contains(space) {
            Availability::Withdrawn
        } else if self.stored.is_unused(space) {
            Availability::Unused
        } else {
            Availability::Used
        };
        Own { availability, key }
    }

    fn compare(&mut self, peer: PeerId, space: &SpaceName, own: Own, now: Instant) {
        if let Some(neighbor) = self.neighbors.get_mut(&peer) {
            let is_common = neighbor.compare(space, own);
            self.schedule.set_common(peer, space, is_common, now);
        }
    }

    /// Updates whether a space has to be created, and records that its placement may have changed.
    pub(super) fn note_change(&mut self, space: &SpaceName) {
        self.visits += 1;
        for kind in [Missing::Needed, Missing::Application, Missing::Orphan] {
            self.missing.remove(&(kind, space.clone()));
        }
        self.missing
            .extend(self.missing_kind(space).map(|kind| (kind, space.clone())));

        // A neighbor can offer any name, and must not make the journal grow.
        if !space.is_local() && (self.stored.contains(space) || self.selection.names(space)) {
            self.placement_changes.record(space);
        }
    }

    pub(super) fn missing_kind(&self, space: &SpaceName) -> Option<Missing> {
        let mut neighbors = self.neighbors.values();
        if self.stored.contains(space) || !neighbors.any(|each| each.only_there().contains(space)) {
            None
        } else if !space.is_local() {
            Some(Missing::Application)
        } else if *space == *SETTINGS || self.stored.owner_of(space).is_some() {
            Some(Missing::Needed)
        } else {
            Some(Missing::Orphan)
        }
    }

    /// Applies a change to the list of a neighbor that is connected.
    pub fn on_offer(
        &mut self,
        peer: PeerId,
        mut received: ReceivedOffer,
        cluster: &Cluster,
        cx: &mut Context,
    ) {
        let neighbor = self.neighbor(peer, cx.now.instant);
        if !neighbor.expects(&received) && cx.is_enabled(Safeguard::IgnoreReplacedStreams) {
            return close_stream(peer, &received, cx);
        }
        received.offer.is_complete |= !cx.is_enabled(Safeguard::AwaitCompleteOffers);
        let changed = neighbor.receive(received);

        self.schedule.open(peer, cx.now.instant);
        self.reconcile_with(peer, &changed, cx.now.instant);
        self.update_topics_of(peer, cluster);
        self.create_missing(cx);
    }

    /// Works out which gossip a neighbor receives.
    pub fn update_topics_of(&mut self, id: PeerId, cluster: &Cluster) {
        if let Some(neighbor) = self.neighbors.get_mut(&id)
            && let Some(peer) = cluster.peers.get(&id)
        {
            let selects_all = peer.hello().is_some_and(|hello| hello.all_spaces);
            let accepts_shared = selects_all || peer.gossip == GossipUse::SharedTopic;
            neighbor.subscription = Subscription::new(&neighbor.offered, accepts_shared);
        }
    }

    /// The spaces that this node and a neighbor should both offer, but one of them does not.
    pub fn absent<'a>(
        &'a self,
        node: &KnownNode<'a>,
    ) -> impl Iterator<Item = &'a SpaceName> + use<'a> {
        let neighbor = self.neighbors.get(&node.id).filter(|each| each.is_complete);
        neighbor.map(|each| each.absent(node)).into_iter().flatten()
    }

    /// Whether a neighbor has a replica of `space`. `None` while its list is incomplete.
    pub fn is_replica(&self, peer: &PeerId, space: &SpaceName) -> Option<bool> {
        let neighbor = self.neighbors.get(peer).filter(|each| each.is_complete)?;
        Some(neighbor.offered.contains_key(space))
    }

    /// Explains that this store has no room for the spaces of a neighbor, if so. The text names no
    /// space, because barriers relay it to other nodes.
    pub fn limit_problem(&self, node: &KnownNode<'_>) -> Option<String> {
        let neighbor = self.neighbors.get(&node.id)?;
        let is_missing = |space| !self.stored.contains(space);
        let is_full = self.stored.len() >= STORED_SPACES_MAX;
        (is_full && neighbor.only_there().iter().any(is_missing)).then(full_store_problem)
    }

    /// Whether only a neighbor itself can tell that it is missing no space.
    pub fn may_have_more(&self, node: &KnownNode<'_>) -> bool {
        let Some(neighbor) = self.neighbors.get(&node.id) else {
            return false;
        };
        matches!(node.wants(), Wants::Unknown) && !neighbor.only_here().is_empty()
    }

    /// Whether a neighbor may not see that this node has yet to sync spaces with it.
    pub fn has_unseen_spaces(&self, peer: &PeerId) -> bool {
        matches!(self.neighbors.get(peer), Some(neighbor) if !neighbor.only_there().is_empty())
    }

    /// Creates the spaces that peers offer and this node is missing, one batch at a time.
    pub fn create_missing(&mut self, cx: &mut Context) {
        if self.is_creating {
            return;
        }
        let capacity = STORED_SPACES_MAX.saturating_sub(self.stored.len());
        let mut batch = Vec::new();
        for (kind, space) in self.missing.iter().take(CREATED_MAX) {
            if *kind != Missing::Needed && batch.len() >= capacity {
                break;
            }
            let tombstones = (*kind == Missing::Application).then(|| tombstone::space_of(space));
            batch.extend(tombstones.filter(|name| self.missing_kind(name).is_some()));
            batch.push(space.clone());
        }

        if !batch.is_empty() {
            self.is_creating = true;
            cx.store(Job::CreateSpaces(batch));
        }
    }

    /// After a failure, the next attempt waits for a periodic [`Self::create_missing`].
    pub fn on_created(&mut self, all_created: bool, cx: &mut Context) {
        self.is_creating = false;
        if all_created {
            self.create_missing(cx);
        }
    }
}
