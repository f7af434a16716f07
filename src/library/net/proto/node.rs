//! Owns the protocol components, and performs the steps that involve several of them.

use std::mem;
use std::time::{Duration, Instant};

use consilience_crdt::model::{ReplicaId, SpaceName};
use libp2p::{Multiaddr, PeerId};

use super::cluster::Cluster;
use super::context::{Context, Safeguard};
use super::ids::{CallId, ConnectionId};
use super::input::{Connected, SpaceState, StoredSpaces};
use super::links::configured::Configured;
use super::links::dialing::Dialer;
use super::links::overlay::DEGREE_MAX;
use super::links::peer::{GossipUse, Peer};
use super::links::peers::Peers;
use super::membership::admission::{Decisions, Rules};
use super::membership::clone_detection::Clones;
use super::membership::erasure::Erasures;
use super::membership::heartbeat::Heartbeats;
use super::membership::key::{ClusterKey, Keys};
use super::membership::members::{MEMBERS_MAX, MemberListState};
use super::membership::replacement::Replacements;
use super::membership::status;
use super::output::{Action, Job, Output};
use super::placement::announcements::Placement;
use super::placement::handoff::Handoffs;
use super::placement::selection::SpaceSelection;
use super::saved::{Saved, SavedPeer};
use super::sync::barrier::{Barriers, Need};
use super::sync::neighbor::close_stream;
use super::sync::offer::ReceivedOffer;
use super::sync::spaces::Spaces;
use super::wire::{CONTACTS_MAX, Contact, Hello, NAME_MAX, NodeInfo, node_key};
use crate::erasure;

/// How often partners are chosen when no placement has changed, to follow failures and recoveries.
/// A choice visits every known node, so the interval grows with the cluster, within these bounds.
const PARTNERS_INTERVAL_PER_NODE: Duration = Duration::from_millis(15);
const PARTNERS_INTERVAL_MIN: Duration = Duration::from_secs(5);
const PARTNERS_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// Everything that a node starts with.
pub struct Setup {
    /// The node's peer id.
    pub id: PeerId,
    /// The store's replica id.
    pub replica: ReplicaId,
    /// The node's name.
    pub name: String,
    /// The cluster key.
    pub key: ClusterKey,
    /// Addresses and host names to dial, in addition to those of the saved peers.
    pub entry_points: Vec<Multiaddr>,
    /// The spaces to replicate. `None` for all.
    pub space_filter: Option<Vec<SpaceName>>,
    /// The spaces in the store.
    pub stored_spaces: StoredSpaces,
    /// The state from the previous run.
    pub saved: Saved,
    /// Seeds jitter, random choices and barrier ids.
    pub seed: u64,
    /// A safeguard to disable. Always `None` outside of tests.
    pub disabled: Option<Safeguard>,
}

pub struct Node {
    pub cluster: Cluster,
    pub spaces: Spaces,
    pub dialer: Dialer,
    pub membership: MemberListState,
    pub heartbeats: Heartbeats,
    pub barriers: Barriers,
    pub clones: Clones,
    pub replacements: Replacements,
    pub erasures: Erasures,
    pub placement: Placement,
    pub handoffs: Handoffs,
    /// When the partners were last chosen, and the size of the cluster at that time. `None` if a
    /// placement has changed since.
    partners_chosen: Option<(Instant, usize)>,
    /// When this process last dropped a space.
    last_drop: Option<Instant>,
    key: ClusterKey,
    /// The ticket's key and issuer, while this node dials it in order to join.
    invitation: Option<(ClusterKey, PeerId)>,
    port: u16,
    /// See [`Saved::is_new`].
    is_new: bool,
    /// The configured peers in the saved state.
    saved_entries: Vec<Multiaddr>,
}

impl Node {
    pub fn start(setup: Setup, cx: &mut Context) -> Self {
        let saved = setup.saved;
        let is_new = saved.has_never_synced();
        let selection = SpaceSelection::new(setup.space_filter, saved.spaces);
        let list = setup.key.member_list();
        let spaces = Spaces::new(selection, setup.stored_spaces, list.clone(), setup.seed);
        let has_list = spaces.is_stored(&list);
        let membership = MemberListState::restore(list, has_list, &saved.peers);

        let rules = Rules {
            admission: saved.admission,
            decisions: membership.decisions(),
            ..Rules::default()
        };
        let own = NodeInfo {
            contact: Contact {
                id: setup.id,
                addresses: Vec::new(),
            },
            name: setup.name,
            zone: saved.zone,
            replica: setup.replica,
            spaces: spaces.selection().group(),
        };
        let peers = Peers::new(setup.id, saved.peers, rules, cx);
        let mut cluster = Cluster::new(own, peers, cx.now);
        for (node, time) in saved.forgotten {
            let forgotten_at = cluster.clock.to_seconds(time, cx.now);
            cluster.roster.forget(node, forgotten_at);
        }

        let mut node = Self {
            cluster,
            spaces,
            saved_entries: saved.configured.keys().cloned().collect(),
            dialer: Dialer::new(Configured::new(setup.entry_points, saved.configured)),
            replacements: Replacements::new(saved.replaced, cx.now),
            membership,
            heartbeats: Heartbeats::default(),
            barriers: Barriers::default(),
            clones: Clones::default(),
            erasures: Erasures::default(),
            placement: Placement::default(),
            handoffs: Handoffs::default(),
            partners_chosen: None,
            last_drop: None,
            key: setup.key.clone(),
            invitation: None,
            port: saved.port,
            is_new,
        };
        node.use_key(setup.key, cx);
        cx.store(Job::RestoreOpinions);
        node.heartbeats.update(&mut node.cluster, cx);
        node
    }

    pub fn key(&self) -> &ClusterKey {
        &self.key
    }

    /// Whether outbound connections currently use the key of a ticket.
    pub fn is_joining(&self) -> bool {
        self.invitation.is_some()
    }

    /// Sets or clears the key and issuer of the ticket that is being used.
    pub fn set_invitation(&mut self, invitation: Option<(ClusterKey, PeerId)>, cx: &mut Context) {
        cx.network(Action::SetKeys(Keys {
            current: self.key.clone(),
            joining: invitation.as_ref().map(|(key, _)| key.clone()),
        }));
        self.invitation = invitation;
    }

    /// Switches to the cluster key `key`. The caller must have installed its member list.
    pub fn use_key(&mut self, key: ClusterKey, cx: &mut Context) {
        self.key = key;
        self.set_invitation(None, cx);
        self.synchronize_members(cx);
        self.erasures.on_changed(self.membership.list(), cx);
        self.spaces.refresh(self.membership.list(), cx.now.instant);
        self.apply_selection(cx);
    }

    /// Ends all connections before a key rotation, and withdraws what they have shown about other
    /// nodes. Messages that are still on their way are ignored.
    pub fn leave_old_key(&mut self, cx: &mut Context) {
        for id in self.cluster.peers.select(|_| true) {
            // This also aborts dials that use the old key.
            cx.network(Action::Disconnect(id));
            for connection in self.cluster.peers.get_or_insert(id).connection_ids() {
                self.on_closed(id, connection, "the cluster key was replaced".into(), cx);
            }
        }
        self.cluster.roster.on_key_replaced();
    }

    /// Switches to the member list for `key`, and carries `decisions` over. Returns the old list.
    pub fn replace_membership(
        &mut self,
        key: &ClusterKey,
        mut decisions: Decisions,
        cx: &mut Context,
    ) -> MemberListState {
        // Do not carry over a decision about this node itself, such as a revocation.
        decisions.remove(&self.cluster.own_id());
        if decisions.len() > MEMBERS_MAX / 2 {
            // A hostile member may have filled the list with peers that do not exist.
            decisions.retain(|id, _| self.cluster.peers.get(id).is_some_and(Peer::is_known));
        }
        self.set_membership(MemberListState::new(key.member_list(), decisions), cx)
    }

    /// Installs a member list, and returns the previous one.
    pub fn set_membership(
        &mut self,
        membership: MemberListState,
        cx: &mut Context,
    ) -> MemberListState {
        self.cluster.peers.set_decisions(membership.decisions(), cx);
        mem::replace(&mut self.membership, membership)
    }

    pub fn synchronize_members(&mut self, cx: &mut Context) {
        let is_stored = self.spaces.is_stored(self.membership.list());
        self.membership.synchronize(is_stored, cx);
    }

    fn publish_spaces(&mut self, cx: &mut Context) {
        let changes = self.spaces.publish(&self.cluster, cx);
        self.heartbeats.on_offered(changes, &mut self.cluster);
    }

    /// Call this after the selection has changed.
    pub fn apply_selection(&mut self, cx: &mut Context) {
        self.spaces.apply_selection(cx.now.instant);
        self.publish_spaces(cx);

        let group = self.spaces.selection().group();
        if mem::replace(&mut self.cluster.own.spaces, group) != group {
            self.on_placement_changed();
        }
    }

    /// Stops receiving the spaces that are being dropped, and resumes those that no longer are.
    pub fn update_draining(&mut self, cx: &mut Context) {
        if self
            .spaces
            .set_draining(self.handoffs.spaces(), cx.now.instant)
        {
            self.publish_spaces(cx);
        }
    }

    pub fn on_stored_spaces(&mut self, changes: StoredSpaces, cx: &mut Context) {
        let mut has_dropped = false;
        let mut has_added_again = false;
        for (space, state) in &changes {
            let is_dropped = *state == SpaceState::Dropped;
            if self.spaces.set_dropped(space, is_dropped) {
                has_dropped |= is_dropped;
                has_added_again |= !is_dropped;
            }
        }
        if has_dropped {
            self.last_drop = Some(cx.now.instant);
        }
        if has_added_again && cx.is_enabled(Safeguard::RestartStreams) {
            self.restart_streams_from_before_drop(cx);
        }

        let has_changed = self.spaces.set_stored(changes, cx.now.instant);
        if has_dropped || has_added_again {
            self.apply_selection(cx);
        } else if has_changed {
            self.publish_spaces(cx);
        }
    }

    /// Both ends of a stream remember which events the other has. For a space that was dropped and
    /// is added again, that is no longer true.
    fn restart_streams_from_before_drop(&mut self, cx: &mut Context) {
        let is_stale = |peer: &Peer| {
            peer.link()
                .is_some_and(|link| Some(link.opened) <= self.last_drop)
        };
        for id in self.cluster.peers.select(is_stale) {
            self.end_session(id, cx);
            cx.network(Action::OpenLink(id));
        }
    }

    /// Call this when the spaces of any node may have changed.
    pub fn on_placement_changed(&mut self) {
        self.partners_chosen = None;
    }

    /// Chooses the partner groups again, unless the last choice is still current.
    pub fn update_partners(&mut self, cx: &Context) {
        let size = self.cluster.size();
        let interval = PARTNERS_INTERVAL_PER_NODE
            .saturating_mul(u32::try_from(size).unwrap_or(u32::MAX))
            .clamp(PARTNERS_INTERVAL_MIN, PARTNERS_INTERVAL_MAX);
        let is_current = self
            .partners_chosen
            .is_some_and(|(time, old_size)| old_size == size && cx.now.since(time) < interval);

        if !is_current {
            self.cluster.choose_partners(self.spaces.selected(), cx.now);
            self.partners_chosen = Some((cx.now.instant, size));
        }
    }

    /// Whether changes to `space` are sent to other nodes.
    pub fn shares(&self, space: &SpaceName) -> bool {
        space == self.membership.list() || self.spaces.replicates(space)
    }

    pub fn on_committed(
        &mut self,
        space: SpaceName,
        local_events: u64,
        is_gossip: bool,
        cx: &mut Context,
    ) {
        if space == *self.membership.list() {
            self.membership.read(cx);
        }
        if space == *self.membership.list() || space == erasure::space() {
            self.erasures.on_changed(self.membership.list(), cx);
        }

        if self.shares(&space) {
            self.cluster.own_writes += local_events;
            self.spaces
                .on_committed(&space, local_events, is_gossip, &self.cluster, cx);
            self.heartbeats.on_space_changed(space);
        }
    }

    /// Advances the barriers, requests the pulls that they need, and starts all that are due.
    pub fn advance_sync_and_request_pulls(&mut self, cx: &mut Context) {
        self.update_partners_for_barriers(cx);
        self.barriers.resend_replies(&self.cluster, cx);
        for (peer, need) in self.barriers.advance(&self.cluster, &self.spaces, cx) {
            match need {
                Need::Pull(space, since) => {
                    self.spaces
                        .request_pull_since(peer, &space, since, cx.now.instant);
                }
                Need::RunningPull => {}
                Need::Poll => self.spaces.request_poll(&peer),
            }
        }
        self.spaces.start_pulls(&self.cluster, cx);
    }

    /// Like [`Self::advance_sync_and_request_pulls`], but requests no pulls. Used after each stream
    /// event, where a new request would make a waiting barrier pull in a tight loop.
    pub fn advance_sync(&mut self, cx: &mut Context) {
        self.update_partners_for_barriers(cx);
        self.barriers.advance(&self.cluster, &self.spaces, cx);
        self.spaces.start_pulls(&self.cluster, cx);
    }

    /// Like [`Self::advance_sync`], after an event that can only have brought `peer` into sync.
    /// Checking all neighbors after each pull would take quadratic time.
    pub fn advance_sync_with(&mut self, peer: &PeerId, cx: &mut Context) {
        if self
            .barriers
            .is_unblocked_by(peer, &self.cluster, &self.spaces)
        {
            self.update_partners_for_barriers(cx);
            self.barriers.advance(&self.cluster, &self.spaces, cx);
        }
        self.spaces.start_pulls(&self.cluster, cx);
    }

    /// A barrier must not end before it has considered the latest announcements.
    fn update_partners_for_barriers(&mut self, cx: &Context) {
        if self.barriers.has_cluster_barrier() {
            self.update_partners(cx);
        }
    }

    /// Handles addresses that a third node has reported for `id`.
    pub fn on_addresses(&mut self, id: PeerId, addresses: Vec<Multiaddr>, cx: &mut Context) {
        if id == self.cluster.own_id() {
            self.clones.probe(addresses, &mut self.dialer, cx);
        } else {
            self.cluster.peers.add_addresses(id, addresses, cx);
        }
    }

    pub fn on_connected(&mut self, connected: Connected, cx: &mut Context) {
        let now = cx.now.instant;
        if let Some(dial) = connected.dial {
            self.dialer.on_connected(dial, connected.connection);
        }

        // The key or the rules may have changed during the handshake. A ticket's key is valid only
        // for its issuer, because the join may still fail.
        let peers = &mut self.cluster.peers;
        let has_valid_key = connected
            .key
            .is_some_and(|key| key == self.key || self.invitation == Some((key, connected.peer)));
        if !has_valid_key || !peers.rules().allows(&connected.peer, now) {
            return cx.network(Action::Close(connected.connection));
        }

        peers.make_room(now);
        peers.get_or_insert(connected.peer).add_connection(
            connected.connection,
            connected.remote,
            connected.dial.is_some(),
            now,
        );
    }

    /// Links a peer that has accepted a connection. Returns false if the connection is closing.
    pub fn on_accepted(
        &mut self,
        id: PeerId,
        connection: ConnectionId,
        listen_addresses: &[Multiaddr],
        cx: &mut Context,
    ) -> bool {
        let peers = &mut self.cluster.peers;
        let is_allowed = peers.rules().allows(&id, cx.now.instant);
        let Some(peer) = peers
            .get_mut(&id)
            .filter(|peer| is_allowed && peer.has_connection(connection))
        else {
            return false;
        };

        let was_linked = peer.is_linked();
        let has_new_addresses = peer.accept(connection, listen_addresses, cx.now);
        if !was_linked {
            tracing::info!(peer = %id, "connected");
            self.update_configured(cx);
            self.on_neighbors_changed(cx);
            cx.network(Action::OpenLink(id));
            self.spaces.start_pulls(&self.cluster, cx);
            self.greet(id, cx);
        }

        // Save at once, so that both nodes find each other again even if they are killed now.
        if has_new_addresses {
            self.save(None, cx);
        }
        true
    }

    /// Starts the clone handshake with a linked peer, if this node has the greater peer id.
    fn greet(&self, id: PeerId, cx: &mut Context) {
        if self.cluster.own_id() > id && self.cluster.peers.is_linked(&id) {
            cx.network(Action::Greet(id));
        }
    }

    /// Tells the neighbors at once, because they forward gossip only if they know of a missing
    /// link.
    fn on_neighbors_changed(&mut self, cx: &mut Context) {
        // A hello lists all neighbors and goes to each of them, so a node with many leaves this to
        // the update that runs every second.
        if self.cluster.peers.select(Peer::is_linked).len() <= DEGREE_MAX {
            self.spaces.update_hello(&self.cluster, cx);
        }
    }

    pub fn on_hello(&mut self, id: PeerId, mut hello: Hello, cx: &mut Context) {
        if hello.name.len() > NAME_MAX {
            return self.cluster.peers.reject(id, "its name is too long", cx);
        }
        if hello.peers.len() > CONTACTS_MAX {
            return self.cluster.peers.reject(id, "it has too many peers", cx);
        }

        // Ignore a hello that arrives after the disconnect: it may come from a cluster that this
        // node has left.
        if !self.cluster.peers.is_connected(&id) {
            return;
        }

        for contact in &mut hello.peers {
            let addresses = mem::take(&mut contact.addresses);
            if self.cluster.needs_addresses(contact.id) {
                self.on_addresses(contact.id, addresses, cx);
            }
        }

        let peer = self.cluster.peers.get_or_insert(id);
        let has_new_selection = peer
            .hello()
            .is_none_or(|old| old.all_spaces != hello.all_spaces);
        if peer.set_hello(hello) {
            cx.save_soon();
        }
        self.placement.on_hello(id, peer);
        if has_new_selection {
            self.spaces.update_topics_of(id, &self.cluster);
        }
    }

    pub fn on_offer(&mut self, id: PeerId, offer: ReceivedOffer, cx: &mut Context) {
        // The hello of each stream precedes its offers, and is forgotten with the last connection.
        if self.cluster.peers.get(&id).and_then(Peer::hello).is_some() {
            self.spaces.on_offer(id, offer, &self.cluster, cx);
        } else {
            close_stream(id, &offer, cx);
        }
    }

    pub fn on_shared_topic(&mut self, id: PeerId, is_subscribed: bool) {
        if let Some(peer) = self.cluster.peers.get_mut(&id) {
            peer.gossip = if is_subscribed {
                GossipUse::SharedTopic
            } else {
                GossipUse::OwnTopics
            };
            self.spaces.update_topics_of(id, &self.cluster);
        }
    }

    pub fn on_closed(
        &mut self,
        id: PeerId,
        connection: ConnectionId,
        reason: String,
        cx: &mut Context,
    ) {
        let Some(peer) = self.cluster.peers.get_mut(&id) else {
            return;
        };
        peer.remove_connection(connection);
        if peer.is_connected() {
            // The other connection may lead to a clone, or to the peer after it took a new id.
            return self.greet(id, cx);
        }

        let missing_events = self.end_session(id, cx);
        let peer = self.cluster.peers.get_or_insert(id);
        let link = peer.unlink(missing_events, cx.now);
        if link.is_some() {
            tracing::info!(peer = %id, why = %reason, "disconnected");
        }
        peer.failure.get_or_insert(reason);
        let is_known = peer.is_known();
        self.dialer
            .on_disconnected(id, link.as_ref(), &mut self.cluster, cx);

        // Drop a peer that never accepted a connection and has no address: it may be in another
        // cluster. Keep it if it is refused or has an admission decision.
        if !is_known && !self.cluster.peers.rules().singles_out(&id, cx.now.instant) {
            self.cluster.peers.forget(id);
        }
        self.on_neighbors_changed(cx);
        cx.save_soon();
    }

    /// Disconnects a peer, and forgets everything about it except for its admission decision.
    pub fn forget_peer(&mut self, id: PeerId, cx: &mut Context) {
        cx.network(Action::Disconnect(id));
        self.end_session(id, cx);
        self.cluster.peers.forget(id);
    }

    /// Like [`Self::forget_peer`], and also ignores the heartbeats that the node has sent so far.
    pub fn forget_until_heard_from(&mut self, id: PeerId, cx: &mut Context) {
        let now = self.cluster.clock.seconds(cx.now);
        self.cluster.roster.forget(node_key(&id), now);
        self.forget_peer(id, cx);
        cx.save_soon();
    }

    /// Whether the node is configured with other nodes, and has never synced with one.
    pub fn awaits_first_sync(&self) -> bool {
        self.is_new && !self.dialer.configured.others(&self.cluster).is_empty()
    }

    pub fn record_first_sync(&mut self, cx: &mut Context) {
        if self.is_new && status::has_pulled_all(&self.cluster, &self.spaces, cx.now) {
            self.is_new = false;
            cx.save_soon();
        }
    }

    pub fn forget_replaced(&mut self, cx: &mut Context) {
        for id in self.replacements.update(&self.cluster, cx.now) {
            self.forget_until_heard_from(id, cx);
        }

        // Without another peer, no heartbeat can undo a wrong decision.
        let is_alone = self.cluster.peers.iter().all(|(_, peer)| !peer.is_linked());
        let fallbacks = if is_alone {
            self.replacements.last_addresses()
        } else {
            &[]
        };
        self.dialer.set_fallbacks(fallbacks);
    }

    pub fn update_configured(&mut self, cx: &mut Context) {
        let configured = &mut self.dialer.configured;
        configured.update(&mut self.cluster, cx);

        let entries = configured.others(&self.cluster).into_keys().collect();
        if mem::replace(&mut self.saved_entries, entries) != self.saved_entries {
            cx.save_soon();
        }
    }

    /// Drops each component's session state for a peer. Returns the number of events that were
    /// still missing on either side.
    fn end_session(&mut self, id: PeerId, cx: &mut Context) -> u64 {
        if cx.is_enabled(Safeguard::CloseIgnoredStreams) || !self.cluster.peers.is_connected(&id) {
            cx.network(Action::CloseLink(id));
        }
        self.barriers.on_stream_reset(&id, cx);
        self.heartbeats.on_disconnected(&id);
        self.spaces.on_disconnected(&id)
    }

    pub fn on_listening(&mut self, port: u16, cx: &mut Context) {
        if mem::replace(&mut self.port, port) != port {
            self.save(None, cx);
        }
    }

    /// Saves the state now. If `call` is given, that command continues with the result.
    pub fn save(&self, call: Option<CallId>, cx: &mut Context) {
        let cluster = &self.cluster;
        let rules = cluster.peers.rules();
        let peers = cluster.peers.iter().map(|(id, peer)| SavedPeer {
            id: *id,
            name: peer.name.clone(),
            addresses: peer.addresses.clone(),
            last_contact: peer.last_contact,
            decision: rules.decisions.get(id).copied(),
            listed_in: self.membership.listed_in(id),
            replica: peer.replica,
        });
        let forgotten = cluster
            .roster
            .forgotten()
            .map(|(node, time)| (node, cluster.clock.to_wall(time, cx.now)));

        let saved = Saved {
            port: self.port,
            is_new: self.is_new,
            admission: rules.admission,
            peers: peers.collect(),
            zone: cluster.own.zone.clone(),
            forgotten: forgotten.collect(),
            configured: self.dialer.configured.others(cluster),
            replaced: self.replacements.saved(),
            spaces: self.spaces.selection().overrides().clone(),
        };
        cx.emit(Output::Save(call, saved));
    }
}
