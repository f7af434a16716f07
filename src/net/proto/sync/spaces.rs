//! Which spaces this node replicates, and the pulls that keep them in sync with its neighbors.
//!
//! Neighbors list their spaces in a [`Hello`]. This node creates those that it is missing, unless
//! its [`Selection`] excludes them or they have no events yet. It pulls every space that both have
//! according to the [`Schedule`]. `spaces/matching.rs` handles the spaces that only one of them
//! offers.

mod matching;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant};

use libp2p::PeerId;

use super::offer::{Allocation, withhold_from_earlier};
use super::progress::Comparison;
use super::rotation::Rotation;
use super::schedule::{IDLE_INTERVAL_MAX, Schedule};
use super::session::{CHANGE_DELAY, CHECK_INTERVAL, Session, Urgency};
use super::topics::Subscription;
use crate::model::{SavedSpaces, SpaceName};
use crate::net::proto::backoff::jitter;
use crate::net::proto::cluster::Cluster;
use crate::net::proto::context::{Context, Safeguard};
use crate::net::proto::input::{Polled, PullResult, Pulled, StoredSpaces, Transfer};
use crate::net::proto::links::peer::GossipUse;
use crate::net::proto::output::Action;
use crate::net::proto::placement::selection::Selection;
use crate::net::proto::wire::{
    CONTACTS_MAX, Contact, Hello, OFFERED_MAX, SPACES_MAX, SpaceKey, SpaceSet, space_key,
};
use crate::replica::Outcome;
use crate::replica::erasure::ErasedSpaces;
use crate::tombstone;

/// A neighbor announces its gossip topics within this time.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay between a change and a pull for a space without gossip, which is one or two ticks.
const UNSUBSCRIBED_DELAY: Duration = Duration::from_millis(50);
/// This space spreads even without events, because programs choose their space by whether it
/// exists.
const DEFAULT_SPACE: &str = "default";

pub struct Spaces {
    /// The spaces that the application wants to replicate.
    selection: Selection,
    announced: SpaceSet,
    /// All spaces in the store.
    stored: Vec<SpaceName>,
    /// The application spaces without events, and their tombstone spaces. A mistyped name must not
    /// spread through the cluster.
    unused: BTreeSet<SpaceName>,
    /// The stored spaces without patterns.
    empty: BTreeSet<SpaceName>,
    erased: ErasedSpaces,
    allocation: Allocation,
    /// The stored and selected spaces that are not over the limit, including the member list.
    replicated: BTreeSet<SpaceName>,
    /// Those of them that the hello lists.
    offered: BTreeSet<SpaceName>,
    /// `None` while the hello can list all of them.
    rotation: Option<Rotation>,
    /// Whether the rotation may have anything to do.
    is_rotation_due: bool,
    /// The offered spaces that peers with the earlier limit are not told about.
    withheld: BTreeSet<SpaceName>,
    /// The keys of the stored and selected spaces.
    keys: BTreeMap<SpaceName, SpaceKey>,
    /// The spaces that are being dropped, and their tombstone spaces. Peers can pull them, but this
    /// node receives none of their events.
    draining: BTreeSet<SpaceName>,
    is_creating: bool,
    /// The application spaces that were created for a neighbor, and have yet to be pulled.
    provisional: BTreeSet<SpaceName>,
    /// The description that neighbors last received.
    hello: Hello,
    schedule: Schedule,
    subscription: Subscription,
    /// Has an entry for each neighbor with a session.
    unmatched: BTreeMap<PeerId, Unmatched>,
}

/// The selected spaces with events that this node and a neighbor do not both offer.
#[derive(Default)]
struct Unmatched {
    /// Those that this node stores, whether or not the neighbor wants them.
    here: Vec<(SpaceName, SpaceKey)>,
    /// Those that the neighbor offers, and this node does not replicate.
    there: Vec<SpaceName>,
    /// The spaces that are dormant here, and that the neighbor offers on its own account.
    proposed: BTreeSet<SpaceName>,
    /// The dormant spaces that a pull has found equal, since the last commit here.
    delivered: BTreeSet<SpaceName>,
    /// Whether the neighbor offers as many application spaces as it has slots.
    is_full: bool,
    /// Whether its hello suggests that further spaces are waiting for their turn.
    may_rotate: bool,
    /// The gossip that it receives.
    subscription: Subscription,
}

impl Spaces {
    /// Nothing is offered until [`Self::refresh`] is called.
    pub fn new(selection: Selection, stored: StoredSpaces, slots: BTreeSet<SpaceKey>) -> Self {
        let mut spaces = Self {
            announced: selection.to_set(),
            selection,
            stored: Vec::new(),
            unused: BTreeSet::new(),
            offered: BTreeSet::new(),
            empty: BTreeSet::new(),
            erased: ErasedSpaces::default(),
            allocation: Allocation {
                slots,
                ..Allocation::default()
            },
            replicated: BTreeSet::new(),
            rotation: None,
            is_rotation_due: false,
            provisional: BTreeSet::new(),
            withheld: BTreeSet::new(),
            keys: BTreeMap::new(),
            draining: BTreeSet::new(),
            is_creating: false,
            hello: Hello::default(),
            schedule: Schedule::default(),
            subscription: Subscription::default(),
            unmatched: BTreeMap::new(),
        };
        spaces.set_stored(stored);
        spaces
    }

    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// Call [`Self::refresh`] afterwards.
    pub fn set_overrides(&mut self, overrides: SavedSpaces) {
        self.selection.set_overrides(overrides);
    }

    /// The selected spaces, in the form that is announced to other nodes.
    pub fn announced(&self) -> &SpaceSet {
        &self.announced
    }

    /// The spaces that are offered to peers, always or in turns.
    pub fn replicated(&self) -> &BTreeSet<SpaceName> {
        &self.replicated
    }

    /// The keys of the replicated spaces, apart from the member list.
    pub fn replicated_keys(&self) -> impl Iterator<Item = SpaceKey> {
        self.replicated
            .iter()
            .filter_map(|space| self.keys.get(space))
            .copied()
    }

    /// The keys of the spaces that count toward the limit.
    pub fn slots(&self) -> &BTreeSet<SpaceKey> {
        &self.allocation.slots
    }

    pub fn key(&self, space: &SpaceName) -> SpaceKey {
        let cached = self.keys.get(space).copied();
        cached.unwrap_or_else(|| space_key(space))
    }

    pub fn stored(&self) -> &[SpaceName] {
        &self.stored
    }

    pub fn is_stored(&self, space: &SpaceName) -> bool {
        self.stored.contains(space)
    }

    /// Call [`Self::refresh`] afterwards.
    pub fn set_stored(&mut self, stored: StoredSpaces) {
        self.stored = stored.existing;
        self.empty = stored.empty;
        let unused = stored
            .unused
            .into_iter()
            .filter(|space| !space.is_local() && *space != DEFAULT_SPACE);
        self.unused = unused
            .flat_map(|space| [tombstone::space_of(&space), space])
            .collect();
        self.selection.set_dropped(stored.dropped);
    }

    /// Returns whether the spaces have changed, in which case [`Self::refresh`] must be called.
    pub fn set_erased(&mut self, erased: ErasedSpaces) -> bool {
        mem::replace(&mut self.erased, erased) != self.erased
    }

    /// Sets the application spaces that are being dropped. Returns whether that has changed, in
    /// which case [`Self::refresh`] must be called.
    pub fn set_draining<'a>(&mut self, spaces: impl Iterator<Item = &'a SpaceName>) -> bool {
        let draining = spaces.flat_map(|space| [space.clone(), tombstone::space_of(space)]);
        let previous = mem::replace(&mut self.draining, draining.collect());
        previous != self.draining
    }

    /// Whether `space` is a selected application space, or holds the tombstones of one.
    pub fn replicates(&self, space: &SpaceName) -> bool {
        self.selection.contains(space)
    }

    /// Whether a space stays on this node only because there are too many.
    pub fn is_over_limit(&self, space: &SpaceName) -> bool {
        self.allocation.over_limit.contains(space)
    }

    /// The neighbors that offer a space which this node offers too.
    pub fn neighbors_with(&self, space: &SpaceName) -> Vec<PeerId> {
        self.schedule.select(|session| session.contains(space))
    }

    /// The state of the spaces that both nodes offer. `None` until the peer's [`Hello`] arrives.
    pub fn session(&self, peer: &PeerId) -> Option<&Session> {
        self.schedule.session(peer)
    }

    /// Recomputes the offered spaces, after the store, the selection or the key has changed.
    pub fn refresh(&mut self, member_list: &SpaceName, cluster: &Cluster, cx: &mut Context) {
        let selected = self.stored.iter().filter(|space| self.replicates(space));
        self.keys = selected
            .map(|space| (space.clone(), self.key(space)))
            .collect();
        self.announced = self.selection.to_set();

        let mut allocation = Allocation::new(
            &self.keys,
            self.slots(),
            &self.empty,
            &self.provisional,
            &self.erased,
        );
        if self.is_stored(member_list) {
            allocation.permanent.insert(member_list.clone());
        }
        let count = allocation.over_limit.len();
        if count > self.allocation.over_limit.len() {
            tracing::warn!(
                "{count} spaces stay on this node, which replicates at most {SPACES_MAX}"
            );
        }
        if allocation.slots != self.allocation.slots {
            cx.save_soon();
        }
        if allocation.dormant != self.allocation.dormant {
            // A pull can cross the hello that ends the turn of its space.
            cx.network(Action::AllowPulls(allocation.dormant.clone()));
        }

        self.replicated = &allocation.permanent | &allocation.dormant;
        self.allocation = allocation;
        if self.replicated.len() > OFFERED_MAX {
            self.rotation.get_or_insert_default();
        } else {
            self.rotation = None;
        }
        self.advance_rotation(cluster, cx.now.instant);
        self.update_offer(cluster, cx);
    }

    /// Gives the next dormant spaces their turn. Call this on every tick.
    pub fn rotate(&mut self, cluster: &Cluster, cx: &mut Context) {
        if self.is_rotation_due && self.advance_rotation(cluster, cx.now.instant) {
            self.update_offer(cluster, cx);
        }
    }

    /// Tells the neighbors which spaces are offered now, and starts to sync those.
    fn update_offer(&mut self, cluster: &Cluster, cx: &mut Context) {
        self.offered = match &self.rotation {
            None => self.replicated.clone(),
            Some(Rotation { proposed, accepted }) => {
                let in_turn = proposed.chosen().chain(accepted.chosen());
                in_turn.chain(&self.allocation.permanent).cloned().collect()
            }
        };
        debug_assert!(self.offered.len() <= OFFERED_MAX);
        let mut spaces = self.offered.iter().cloned().collect();
        self.withheld = withhold_from_earlier(&mut spaces).into_iter().collect();

        let accepts_shared = self.selection.is_nearly_everything(self.offered.len());
        self.subscription =
            Subscription::new(&self.offered, accepts_shared).without(&self.draining);
        cx.network(Action::Subscribe(self.subscription.clone()));
        self.set_hello(cluster, cx);
        for (peer, _) in cluster.peers.iter() {
            self.reschedule(*peer, cluster, cx);
        }
        self.create_missing(cx);
        self.start_pulls(cluster, cx);
    }

    /// Sends this node's description to all neighbors, if the list of neighbors has changed.
    pub fn update_hello(&mut self, cluster: &Cluster, cx: &mut Context) {
        if contacts(cluster) != self.hello.peers {
            self.set_hello(cluster, cx);
        }
    }

    fn set_hello(&mut self, cluster: &Cluster, cx: &mut Context) {
        let mut unused = &self.unused & &self.offered;
        if let Some(Rotation { proposed, accepted }) = &self.rotation {
            unused.extend(
                accepted
                    .chosen()
                    .filter(|space| !proposed.is_chosen(space))
                    .cloned(),
            );
        }
        let hello = Hello {
            name: cluster.own.name.clone(),
            spaces: self.offered.iter().cloned().collect(),
            all_spaces: self.selection.is_everything(),
            peers: contacts(cluster),
            unused,
        };

        if hello != self.hello {
            self.hello = hello.clone();
            cx.network(Action::SetHello(hello));
        }
    }

    /// Stops syncing with a peer. Returns how many events were missing on either side.
    pub fn on_disconnected(&mut self, peer: &PeerId) -> u64 {
        self.unmatched.remove(peer);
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
            let (Some(peer), Some(neighbor)) = (cluster.peers.get(id), self.unmatched.get(id))
            else {
                return Urgency::Within(CHANGE_DELAY);
            };
            let their_topic = neighbor.subscription.topic(space);
            let their_topic = their_topic.filter(|_| peer.has_known_topics());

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
        self.mark_undelivered(space);
    }

    /// Makes a pull due at `latest` or earlier.
    pub fn request_pull(&mut self, peer: PeerId, space: &SpaceName, latest: Instant) {
        if let Some(session) = self.schedule.session_mut(&peer) {
            session.request_pull(space, latest);
        }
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
    }

    pub fn on_pulled(&mut self, pulled: &Pulled, cluster: &mut Cluster, cx: &mut Context) {
        let peer = pulled.peer;
        if let Some(state) = cluster.peers.connected_mut(&peer)
            && state.has_earlier_limit()
        {
            // The peer cannot catch up on a withheld space, so checking again soon is useless.
            let is_behind = |result| {
                matches!(
                    result,
                    PullResult::Ended(Outcome::UpToDate { has_all: false })
                )
            };
            for (space, result) in &pulled.results {
                if is_behind(*result) && self.withheld.contains(space) {
                    self.request_pull(peer, space, cx.now.instant + IDLE_INTERVAL_MAX);
                }
            }
        }
        let preempted = self.schedule.on_pulled(pulled, cx.now.instant, cx.jitter());
        abort_pulls(preempted, cx);

        let Some(state) = cluster.peers.connected_mut(&peer) else {
            return;
        };
        state.comparing += pulled.comparing;
        for (space, result) in &pulled.results {
            match result {
                PullResult::Ended(Outcome::UpToDate { .. }) => state.needs_upgrade = false,
                PullResult::Ended(Outcome::Merging { was_damaged: true }) => {
                    tracing::error!(%space, %peer, "equal versions, but different patterns: repairing");
                }
                PullResult::Ended(Outcome::Merging { .. }) => {}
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
