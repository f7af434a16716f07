//! Which spaces this node replicates, and the pulls that keep them in sync with its neighbors.
//!
//! A node offers every space that it stores and selects. It creates those that a neighbor offers,
//! unless its [`SpaceSelection`] excludes them or they have no events yet. It pulls every space
//! that both offer according to the [`Schedule`].
//!
//! A change to one space visits only that space: see `spaces/matching.rs`. All are visited at the
//! start, for a new neighbor, and when the cluster key or the whole choice of spaces changes.

#[cfg(feature = "internals")]
mod checks;
mod matching;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::Outcome;
use libp2p::PeerId;

use super::neighbor::Neighbor;
use super::offer::{OfferUpdate, SpaceList};
use super::progress::Comparison;
use super::schedule::Schedule;
use super::session::{CHANGE_DELAY, CHECK_INTERVAL, Session, Urgency};
use super::stored::Stored;
use super::topics::Subscription;
use crate::net::proto::backoff::jitter;
use crate::net::proto::cluster::{Cluster, KnownNode};
use crate::net::proto::context::{Context, Safeguard};
use crate::net::proto::input::{Polled, PullResult, Pulled, SpaceState, StoredSpaces, Transfer};
use crate::net::proto::links::peer::GossipUse;
use crate::net::proto::output::Action;
use crate::net::proto::placement::selection::{Changes, SpaceSelection};
use crate::net::proto::wire::{
    Availability, CONTACTS_MAX, Contact, Hello, SpaceKey, SpaceSet, space_key,
};
use crate::spaces::SavedSpaces;
use crate::tombstone;
use crate::writer::Journal;

/// A neighbor announces its gossip topics within this time.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay between a change and a pull for a space without gossip, which is one or two ticks.
const UNSUBSCRIBED_DELAY: Duration = Duration::from_millis(50);

/// The kinds of spaces to create, most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Missing {
    /// The settings, or the tombstones of a stored space. No limit applies, because this node would
    /// otherwise show what others have removed.
    Needed,
    Application,
    /// Tombstones without their application space.
    Orphan,
}

pub struct Spaces {
    /// The spaces that the application wants to replicate.
    selection: SpaceSelection,
    member_list: SpaceName,
    stored: Stored,
    /// The stored and selected spaces, and the member list.
    offered: SpaceList,
    /// The keys of those, apart from the member list.
    keys: BTreeMap<SpaceName, SpaceKey>,
    /// The changes to `offered` that the transport has yet to get.
    unpublished: Vec<(SpaceName, Availability)>,
    /// The spaces that are being dropped, and their tombstone spaces. Peers can pull them, but this
    /// node receives none of their events.
    draining: BTreeSet<SpaceName>,
    /// The spaces to create, because a neighbor offers them.
    missing: BTreeSet<(Missing, SpaceName)>,
    is_creating: bool,
    /// The description that neighbors last received.
    hello: Hello,
    schedule: Schedule,
    subscription: Subscription,
    neighbors: BTreeMap<PeerId, Neighbor>,
    /// The application spaces whose placement may have changed.
    placement_changes: Journal,
    /// Changes whenever the placement of any space may have.
    placement_epoch: u64,
    /// How often a space has been reconciled.
    pub visits: u64,
}

impl Spaces {
    /// Nothing is offered until [`Self::refresh`] is called.
    pub fn new(
        selection: SpaceSelection,
        stored: StoredSpaces,
        member_list: SpaceName,
        epoch: u64,
    ) -> Self {
        let mut spaces = Self {
            selection,
            member_list,
            stored: Stored::default(),
            offered: SpaceList::new(),
            keys: BTreeMap::new(),
            unpublished: Vec::new(),
            draining: BTreeSet::new(),
            missing: BTreeSet::new(),
            is_creating: false,
            hello: Hello::default(),
            schedule: Schedule::default(),
            subscription: Subscription::default(),
            neighbors: BTreeMap::new(),
            placement_changes: Journal::default(),
            placement_epoch: epoch,
            visits: 0,
        };
        for (space, state) in stored {
            spaces.set_dropped(&space, state == SpaceState::Dropped);
            spaces.stored.set(space, state);
        }
        spaces
    }

    pub fn selection(&self) -> &SpaceSelection {
        &self.selection
    }

    /// Call [`Self::apply_selection`] afterwards.
    pub fn set_overrides(&mut self, overrides: SavedSpaces) {
        self.selection.set_overrides(overrides);
    }

    /// The keys of the selected spaces.
    pub fn selected(&self) -> &SpaceSet {
        self.selection.keys()
    }

    /// Whether `space` is stored, and peers may pull it.
    pub fn is_offered(&self, space: &SpaceName) -> bool {
        self.offered.contains_key(space)
    }

    /// The keys of the offered spaces, apart from the member list.
    pub fn offered_keys(&self) -> impl Iterator<Item = SpaceKey> {
        self.keys.values().copied()
    }

    pub fn key(&self, space: &SpaceName) -> SpaceKey {
        let cached = self.keys.get(space).copied();
        cached.unwrap_or_else(|| space_key(space))
    }

    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    pub fn is_stored(&self, space: &SpaceName) -> bool {
        self.stored.contains(space)
    }

    /// The application spaces whose placement may have changed, and a number that changes if that
    /// of any space may have.
    pub fn placement_changes(&self) -> (&Journal, u64) {
        (&self.placement_changes, self.placement_epoch)
    }

    /// Returns whether that has changed, in which case [`Self::apply_selection`] must be called.
    pub fn set_dropped(&mut self, space: &SpaceName, is_dropped: bool) -> bool {
        self.selection.set_dropped(space, is_dropped)
    }

    /// Returns whether any space has changed, in which case [`Self::publish`] must be called.
    pub fn set_stored(&mut self, changes: StoredSpaces, now: Instant) -> bool {
        let mut affected = Vec::new();
        for (space, state) in changes {
            affected.extend(self.stored.set(space, state));
        }
        for space in &affected {
            self.reconcile(space, now);
        }
        !affected.is_empty()
    }

    /// Sets the application spaces that are being dropped. Returns whether that has changed, in
    /// which case [`Self::publish`] must be called.
    pub fn set_draining<'a>(
        &mut self,
        spaces: impl Iterator<Item = &'a SpaceName>,
        now: Instant,
    ) -> bool {
        let draining = spaces.flat_map(|space| [space.clone(), tombstone::space_of(space)]);
        let previous = mem::replace(&mut self.draining, draining.collect());
        let changed = &previous ^ &self.draining;
        for space in &changed {
            self.reconcile(space, now);
        }
        !changed.is_empty()
    }

    /// Whether `space` is a selected application space, or holds the tombstones of one.
    pub fn replicates(&self, space: &SpaceName) -> bool {
        self.selection.contains(space)
    }

    /// The neighbors that offer a space which this node offers too.
    pub fn neighbors_with(&self, space: &SpaceName) -> Vec<PeerId> {
        self.schedule.select(|session| session.contains(space))
    }

    /// The state of the spaces that both nodes offer. `None` while the peer's list is incomplete.
    pub fn session(&self, peer: &PeerId) -> Option<&Session> {
        self.neighbors.get(peer).filter(|each| each.is_complete)?;
        self.schedule.session(peer)
    }

    /// Visits the spaces that have been selected or deselected. Call [`Self::publish`] afterwards.
    pub fn apply_selection(&mut self, now: Instant) {
        match self.selection.take_changes() {
            Changes::Only(spaces) => {
                for space in spaces {
                    // A neighbor should learn of tombstones together with their application space.
                    self.reconcile(&tombstone::space_of(&space), now);
                    self.reconcile(&space, now);
                }
            }
            Changes::All => self.refresh(&self.member_list.clone(), now),
        }
    }

    /// Visits all spaces, after the key has changed. Call [`Self::publish`] afterwards.
    pub fn refresh(&mut self, member_list: &SpaceName, now: Instant) {
        self.member_list = member_list.clone();
        self.selection.take_changes();
        self.placement_epoch = self.placement_epoch.wrapping_add(1);

        let theirs = self.neighbors.values().flat_map(|each| each.offered.keys());
        let names: BTreeSet<_> = self.stored.names().chain(theirs).collect();
        // A neighbor should learn of tombstones together with their application space.
        let mut names: Vec<_> = names.into_iter().cloned().collect();
        names.sort_by_cached_key(|space| self.stored.owner_of(space).unwrap_or(space).clone());
        for space in &names {
            self.reconcile(space, now);
        }
        // A new key also changes the topics.
        self.subscription = Subscription::default();
    }

    /// Tells the neighbors about the changes to the offered spaces, and starts to sync those.
    /// Returns the changes.
    pub fn publish(
        &mut self,
        cluster: &Cluster,
        cx: &mut Context,
    ) -> Vec<(SpaceName, Availability)> {
        let offered = self.offered.len();
        let accepts_shared = self.selection.is_nearly_everything(offered);
        let subscription = Subscription::new(&self.offered, accepts_shared).without(&self.draining);
        if subscription != self.subscription || self.offered.is_empty() {
            self.subscription = subscription.clone();
            cx.network(Action::Subscribe(subscription));
        }

        self.update_hello(cluster, cx);
        let changes = mem::take(&mut self.unpublished);
        if !changes.is_empty() {
            cx.network(Action::Offer(OfferUpdate::Spaces(changes.clone())));
        }

        self.create_missing(cx);
        self.start_pulls(cluster, cx);
        changes
    }

    /// Sends this node's description to all neighbors, if it has changed.
    pub fn update_hello(&mut self, cluster: &Cluster, cx: &mut Context) {
        let hello = Hello {
            name: cluster.own.name.clone(),
            all_spaces: self.selection.is_everything(),
            peers: contacts(cluster),
        };
        if hello != self.hello {
            self.hello = hello.clone();
            cx.network(Action::Offer(OfferUpdate::Hello(hello)));
        }
    }

    /// Stops syncing with a peer. Returns how many events were missing on either side.
    pub fn on_disconnected(&mut self, peer: &PeerId) -> u64 {
        let neighbor = self.neighbors.remove(peer).unwrap_or_default();
        for space in neighbor.only_there() {
            self.note_change(space);
        }

        let session = self.schedule.remove(peer).unwrap_or_default();
        let missing = session.pending().map(|(_, progress)| progress.behind());
        missing.fold(0, u64::saturating_add)
    }

    /// Call this when a stream to `peer` has opened. Its polls cover only what is pulled on it.
    pub fn on_stream_opened(&mut self, peer: &PeerId, now: Instant) {
        if let Some(session) = self.schedule.session_mut(peer) {
            session.unsettle_all(now);
        }
    }

    /// See [`Input::Committed`](crate::net::proto::Input::Committed).
    pub fn on_committed(
        &mut self,
        space: &SpaceName,
        local_events: u64,
        is_gossip: bool,
        cluster: &Cluster,
        cx: &mut Context,
    ) {
        let now = cx.now.instant;
        let own_topic = self.subscription.topic(space);
        let urgency = |id: &PeerId| {
            let (Some(peer), Some(neighbor)) = (cluster.peers.get(id), self.neighbors.get(id))
            else {
                return Urgency::Within(CHANGE_DELAY);
            };
            let their_topic = neighbor.subscription.topic(space);

            if own_topic.is_none() || their_topic.is_none() && local_events > 0 {
                Urgency::Within(UNSUBSCRIBED_DELAY)
            } else if is_gossip && their_topic == own_topic && peer.gossip != GossipUse::Unsupported
            {
                Urgency::Check(jitter(CHECK_INTERVAL, cx.jitter()))
            } else {
                // Gossip is not forwarded from one kind of topic to the other.
                Urgency::Within(CHANGE_DELAY)
            }
        };
        self.schedule
            .on_committed(space, local_events, urgency, now);
    }

    /// Makes a pull due at `latest` or earlier.
    pub fn request_pull(&mut self, peer: PeerId, space: &SpaceName, latest: Instant) {
        if let Some(session) = self.schedule.session_mut(&peer) {
            session.request_pull(space, latest);
        }
    }

    /// See [`Session::request_pull_since`].
    pub fn request_pull_since(
        &mut self,
        peer: PeerId,
        space: &SpaceName,
        since: Instant,
        now: Instant,
    ) {
        if let Some(session) = self.schedule.session_mut(&peer) {
            session.request_pull_since(space, since, now);
        }
    }

    /// Explains what keeps spaces from syncing with a neighbor: the limit on spaces, or a damaged
    /// log.
    pub fn problem(&self, node: &KnownNode<'_>) -> Option<String> {
        let stall = || Some(self.session(&node.id)?.stall_problem()?.into());
        self.limit_problem(node).or_else(stall)
    }

    /// Makes a poll due now.
    pub fn request_poll(&mut self, peer: &PeerId) {
        if let Some(session) = self.schedule.session_mut(peer) {
            session.request_poll();
        }
    }

    pub fn on_compared(
        &mut self,
        peer: PeerId,
        space: &SpaceName,
        at: Instant,
        comparison: Comparison,
        cx: &mut Context,
    ) {
        if let Some(session) = self.schedule.session_mut(&peer) {
            session.on_compared(space, at, comparison, cx.now.instant, cx.jitter());
        }
    }

    pub fn on_transferred(&mut self, peer: PeerId, transfer: Transfer, cx: &mut Context) {
        abort_pulls(
            self.schedule.on_transferred(peer, transfer, cx.now.instant),
            cx,
        );
        if transfer.has_fetched {
            self.on_pull_progress(peer, cx);
        }
    }

    /// Call this when a pull from `peer` has stored events or the states of patterns.
    pub fn on_pull_progress(&mut self, peer: PeerId, cx: &mut Context) {
        if cx.is_enabled(Safeguard::YieldLinks)
            && self
                .schedule
                .on_stored(peer, &self.draining, cx.now.instant)
        {
            cx.network(Action::AbortPull(peer));
        }
    }

    pub fn on_pulled(&mut self, pulled: &Pulled, cluster: &mut Cluster, cx: &mut Context) {
        let peer = pulled.peer;
        let preempted = self.schedule.on_pulled(pulled, cx.now.instant, cx.jitter());
        abort_pulls(preempted, cx);

        let Some(state) = cluster.peers.connected_mut(&peer) else {
            return;
        };
        state.comparing += pulled.comparing;
        for (space, result) in &pulled.results {
            match result {
                PullResult::Ended(Outcome::Merging { was_damaged: true }) => {
                    tracing::error!(%space, %peer, "equal versions, but different patterns: repairing");
                }
                PullResult::Ended(
                    Outcome::UpToDate { .. } | Outcome::Quarantined | Outcome::Merging { .. },
                ) => {}
                _ => continue,
            }
            state.pulls += 1;
        }
    }

    pub fn on_polled(&mut self, polled: Polled, cluster: &mut Cluster, cx: &Context) {
        if polled.changed.is_some()
            && let Some(state) = cluster.peers.connected_mut(&polled.peer)
        {
            state.pulls += 1;
            state.comparing += cx.now.since(polled.started);
        }
        self.schedule.on_polled(polled, cx.now.instant);
    }

    /// Starts all pulls and polls that are due.
    pub fn start_pulls(&mut self, cluster: &Cluster, cx: &mut Context) {
        let now = cx.now.instant;
        self.schedule
            .poll_idle(now, cx.jitter(), |peers| cluster.partner(peers, cx));

        let is_linked = |peer: &_| cluster.peers.is_linked(peer);
        for action in self.schedule.start(now, &self.draining, is_linked) {
            cx.network(action);
        }
    }

    /// Has the transport reconnect neighbors that should have announced gossip topics and did not.
    ///
    /// Gossipsub announces topics only on the first connection to a peer. After a restart that can
    /// be a dead one, and the announcement is never repeated.
    pub fn check_subscriptions(&self, cluster: &Cluster, cx: &mut Context) {
        let mut expected = Vec::new();
        for (id, peer) in cluster.peers.iter() {
            let is_overdue = peer
                .link()
                .is_some_and(|link| cx.now.since(link.opened) > SUBSCRIBE_TIMEOUT);
            let shares_space = self.session(id).is_some_and(|session| !session.is_empty());
            if is_overdue && shares_space && peer.gossip != GossipUse::Unsupported {
                expected.push(*id);
            }
        }

        if !expected.is_empty() {
            cx.network(Action::RequireSubscriptions(expected));
        }
    }
}

fn abort_pulls(peers: Vec<PeerId>, cx: &mut Context) {
    if cx.is_enabled(Safeguard::PreemptPulls) {
        for peer in peers {
            cx.network(Action::AbortPull(peer));
        }
    }
}

/// The neighbors that this node lists in its [`Hello`].
fn contacts(cluster: &Cluster) -> Vec<Contact> {
    let neighbors = cluster.peers.iter().filter(|(_, peer)| peer.is_linked());
    let contacts = neighbors.map(|(id, peer)| Contact {
        id: *id,
        addresses: peer.addresses.clone(),
    });
    contacts.take(CONTACTS_MAX).collect()
}
