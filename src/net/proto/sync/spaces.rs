//! Which spaces this node replicates, and the pulls that keep them in sync with its neighbors.
//!
//! Neighbors list their spaces in a [`Hello`]. This node creates those that it is missing, unless
//! its [`Selection`] excludes them or they have no events yet. It pulls every space that both have
//! according to the [`Schedule`].

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant};

use libp2p::PeerId;

use super::offer::{Room, withhold_from_earlier};
use super::progress::Comparison;
use super::schedule::{IDLE_INTERVAL_MAX, Schedule};
use super::session::{CHANGE_DELAY, Session};
use super::topics::Topics;
use crate::model::{SavedSpaces, SpaceName};
use crate::net::proto::cluster::{Cluster, KnownNode};
use crate::net::proto::context::Context;
use crate::net::proto::input::{Polled, PullResult, Pulled, StoredSpaces};
use crate::net::proto::output::{Action, Job};
use crate::net::proto::placement::selection::Selection;
use crate::net::proto::wire::{
    CONTACTS_MAX, Contact, EARLIER_OFFERED_MAX, Hello, SET_KEYS_MAX, SPACES_MAX, SpaceKey,
    SpaceSet, space_key,
};
use crate::replica::Outcome;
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
    /// The stored spaces that are offered to peers, including the member list.
    offered: BTreeSet<SpaceName>,
    /// The room for spaces in addition to the offered ones.
    room: Room,
    /// The stored and selected spaces that are not offered, because there are too many.
    over_limit: BTreeSet<SpaceName>,
    /// The offered spaces that peers with the earlier limit are not told about.
    withheld: BTreeSet<SpaceName>,
    /// The keys of the offered spaces, apart from the member list.
    keys: BTreeMap<SpaceName, SpaceKey>,
    /// The spaces that are being dropped, and their tombstone spaces. Peers can pull them, but this
    /// node receives none of their events.
    draining: BTreeSet<SpaceName>,
    is_creating: bool,
    /// The description that neighbors last received.
    hello: Hello,
    schedule: Schedule,
    topics: Topics,
    /// Has an entry for each neighbor with a session.
    unmatched: BTreeMap<PeerId, Unmatched>,
}

/// The selected spaces with events that this node and a neighbor do not both offer.
struct Unmatched {
    /// Those that this node stores, whether or not the neighbor wants them.
    here: Vec<(SpaceName, SpaceKey)>,
    /// Those that the neighbor offers.
    there: Vec<SpaceName>,
    /// The neighbor's room for further spaces.
    room_there: Room,
}

impl Spaces {
    /// Nothing is offered until [`Self::refresh`] is called.
    pub fn new(selection: Selection, stored: StoredSpaces) -> Self {
        let mut spaces = Self {
            announced: selection.to_set(),
            selection,
            stored: Vec::new(),
            unused: BTreeSet::new(),
            offered: BTreeSet::new(),
            room: Room::beside([]),
            over_limit: BTreeSet::new(),
            withheld: BTreeSet::new(),
            keys: BTreeMap::new(),
            draining: BTreeSet::new(),
            is_creating: false,
            hello: Hello::default(),
            schedule: Schedule::default(),
            topics: Topics::default(),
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

    pub fn offered(&self) -> &BTreeSet<SpaceName> {
        &self.offered
    }

    /// The keys of the offered spaces, apart from the member list.
    pub fn offered_keys(&self) -> impl Iterator<Item = SpaceKey> {
        self.keys.values().copied()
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
        let unused = stored
            .unused
            .into_iter()
            .filter(|space| !space.is_local() && *space != DEFAULT_SPACE);
        self.unused = unused
            .flat_map(|space| [tombstone::space_of(&space), space])
            .collect();
        self.selection.set_dropped(stored.dropped);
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
        self.over_limit.contains(space)
    }

    /// The spaces that this node and a neighbor should both offer, but one of them does not.
    pub fn absent<'a>(
        &'a self,
        node: &KnownNode<'a>,
    ) -> impl Iterator<Item = &'a SpaceName> + use<'a> {
        // The neighbor may not have created a space yet. An announcement is stale if the neighbor
        // has since gone back to a version that makes none. A full list may have been truncated.
        let announcement = node.announcement.filter(|entry| {
            node.peer.accepts_placement() && entry.spaces.listed().len() < SET_KEYS_MAX
        });
        let wants_all = node.peer.hello().is_some_and(|hello| hello.all_spaces);
        let is_wanted =
            move |key| wants_all || announcement.is_some_and(|entry| entry.spaces.contains(key));

        let unmatched = self.unmatched.get(&node.id).into_iter();
        unmatched.flat_map(move |Unmatched { here, there, .. }| {
            let wanted = here.iter().filter(move |(_, key)| is_wanted(*key));
            wanted.map(|(space, _)| space).chain(there)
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

        if !self.room.is_full() && !self.is_full(&node.id) {
            return None;
        }
        let is_left_out = |space: &SpaceName| {
            if self.offered.contains(space) {
                self.is_full(&node.id)
            } else {
                self.room.is_full()
            }
        };
        // The text names no space, because barriers relay it to other nodes.
        self.absent(node)
            .any(|space| !space.is_local() && is_left_out(space))
            .then(|| format!("some spaces do not sync: a node replicates at most {SPACES_MAX}"))
    }

    /// Whether a neighbor has reached the limit, and so may have spaces that it does not offer.
    pub fn is_full(&self, peer: &PeerId) -> bool {
        let unmatched = self.unmatched.get(peer);
        unmatched.is_some_and(|unmatched| unmatched.room_there.is_full())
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
        let mut spaces = self.stored.clone();
        spaces.retain(|space| self.replicates(space));

        let (mut spaces, over_limit) = Room::beside([]).fit(spaces);
        if over_limit.len() > self.over_limit.len() {
            let count = over_limit.len();
            tracing::warn!(
                "{count} spaces stay on this node, which replicates at most {SPACES_MAX}"
            );
        }
        self.over_limit = over_limit;
        self.announced = self.selection.to_set();
        self.keys = spaces
            .iter()
            .map(|space| (space.clone(), self.key(space)))
            .collect();

        if self.is_stored(member_list) {
            spaces.push(member_list.clone());
        }
        self.offered = spaces.iter().cloned().collect();
        self.room = Room::beside(&spaces);
        self.withheld = withhold_from_earlier(&mut spaces).into_iter().collect();

        self.topics
            .set_candidates(&(&self.offered - &self.draining));
        cx.network(Action::Subscribe(self.topics.spaces()));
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
        let hello = Hello {
            name: cluster.own.name.clone(),
            spaces: self.offered.iter().cloned().collect(),
            all_spaces: self.selection.is_everything(),
            peers: contacts(cluster),
            unused: &self.unused & &self.offered,
        };

        if hello != self.hello {
            self.hello = hello.clone();
            cx.network(Action::SetHello(hello));
        }
    }

    /// Creates the spaces that peers offer and this node is missing, one batch at a time.
    pub fn create_missing(&mut self, cx: &mut Context) {
        if self.is_creating {
            return;
        }

        let unmatched = self.unmatched.values();
        let missing: BTreeSet<_> = unmatched.flat_map(|spaces| &spaces.there).collect();
        let (mut batch, _) = self.room.fit(missing.into_iter().cloned().collect());
        batch.retain(|space| !self.is_over_limit(space));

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

    /// Schedules pulls of exactly those spaces that both this node and `peer` offer.
    pub fn reschedule(&mut self, peer: PeerId, cluster: &Cluster, cx: &Context) {
        let Some(hello) = cluster.peers.get(&peer).and_then(|peer| peer.hello()) else {
            return;
        };

        let theirs: BTreeSet<_> = hello.spaces.iter().cloned().collect();
        let here = self
            .offered
            .difference(&theirs)
            .chain(&self.over_limit)
            .filter(|space| self.replicates(space) && !self.unused.contains(*space));
        let there = theirs
            .difference(&self.offered)
            .filter(|space| self.replicates(space) && !hello.unused.contains(*space));
        let unmatched = Unmatched {
            here: here.map(|space| (space.clone(), self.key(space))).collect(),
            there: there.cloned().collect(),
            room_there: Room::beside(&theirs),
        };

        self.unmatched.insert(peer, unmatched);
        self.schedule
            .set(peer, &(&theirs & &self.offered), cx.now.instant);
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

    pub fn on_committed(&mut self, space: &SpaceName, local_events: u64, cx: &mut Context) {
        let now = cx.now.instant;
        let delay = if self.topics.contains(space) {
            CHANGE_DELAY
        } else {
            UNSUBSCRIBED_DELAY
        };
        self.schedule.on_committed(space, local_events, delay, now);

        let is_received = self.offered.contains(space) && !self.draining.contains(space);
        if is_received && !self.unused.contains(space) && self.topics.on_changed(space, now) {
            cx.network(Action::Subscribe(self.topics.spaces()));
        }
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
        now: Instant,
    ) {
        if let Some(session) = self.schedule.session_mut(&peer) {
            session.on_compared(space, at, comparison, now);
        }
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
        self.schedule.on_pulled(pulled, cx.now.instant, cx.jitter());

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
            if is_overdue && shares_space && !peer.is_without_gossip {
                expected.push(*id);
            }
        }

        if !expected.is_empty() {
            cx.network(Action::RequireSubscriptions(expected));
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
