//! The entry point of the state machine: routes each input to the components that handle it.

mod commands;

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use consilience_crdt::model::{ReplicaId, SpaceName};
use libp2p::{Multiaddr, PeerId};

use self::commands::Commands;
use super::context::Context;
use super::ids::{ConnectionId, DialId};
use super::input::{Connected, Counterpart, Encounter, Input, JobResult};
use super::links::dialing::{DialResult, Dialer};
use super::links::peer::GossipUse;
use super::membership::admission::Rules;
use super::membership::clone_detection;
use super::membership::heartbeat::Heartbeats;
use super::membership::key::ClusterKey;
use super::membership::roster::BATCH;
use super::membership::{replacement, status};
use super::node::{Node, Setup};
use super::output::{Action, Output};
use super::placement::replicas;
use super::sync::barrier::Reach;
use super::time::Now;
use super::wire::{ControlMessage, INFO_ADDRESSES_MAX};
use crate::error::Result;
use crate::process::{
    ConfiguredPeer, PeerStatus, PlacementChanges, PlacementCursor, ReplacedPeer, SpacePlacement,
};
use crate::tombstone;
use crate::writer::{ReplicaCheck, milliseconds};

/// The interval between two [`Input::Tick`]s, which is the resolution of all timeouts.
pub const TICK: Duration = Duration::from_millis(100);
const TICKS_PER_SECOND: u32 = 10;
const TICKS_PER_TEN_SECONDS: u32 = 100;

/// The network state of one node.
pub struct State {
    node: Node,
    commands: Commands,
    cx: Context,
    ticks: u32,
    /// Whether a save has failed and must be retried, for example because the disk is full.
    is_save_failing: bool,
}

impl State {
    /// Creates a node, and returns it with its first outputs.
    pub fn start(setup: Setup, now: Now) -> (Self, Vec<Output>) {
        let mut cx = Context::new(now, setup.seed, setup.disabled);
        let node = Node::start(setup, &mut cx);
        let outputs = cx.take_outputs();
        let state = Self {
            node,
            commands: Commands::default(),
            cx,
            ticks: 0,
            is_save_failing: false,
        };
        (state, outputs)
    }

    /// Applies one input, and returns the outputs to perform. `now.instant` must not decrease.
    pub fn handle(&mut self, input: Input, now: Now) -> Vec<Output> {
        self.cx.now = now;
        let concerns_barriers = matches!(
            input,
            Input::InboundStream(_)
                | Input::OutboundStream(_)
                | Input::Hello(..)
                | Input::Offer(..)
                | Input::Control(_, ControlMessage::BarrierReply { .. })
        );
        let pulling_peer = match &input {
            Input::Compared { peer, .. } | Input::GossipGap(peer, _) => Some(*peer),
            Input::Pulled(pulled) => Some(pulled.peer),
            Input::Polled(polled) => Some(polled.peer),
            _ => None,
        };

        self.route(input);
        if concerns_barriers {
            self.node.advance_sync(&mut self.cx);
        } else if let Some(peer) = pulling_peer {
            self.node.advance_sync_with(&peer, &mut self.cx);
        }
        self.cx.take_outputs()
    }

    /// Returns the outputs that precede a shutdown or restart: they cancel drops in progress, and
    /// save the last contact times.
    pub fn stop(&mut self, now: Now) -> Vec<Output> {
        self.cx.now = now;
        self.node.record_first_sync(&mut self.cx);
        self.node.handoffs.cancel_all(&mut self.cx);
        self.node.save(None, &mut self.cx);
        self.cx.take_outputs()
    }

    /// This node's peer id.
    pub fn id(&self) -> PeerId {
        self.node.cluster.own_id()
    }

    /// The key of this node's cluster.
    pub fn cluster_key(&self) -> &ClusterKey {
        self.node.key()
    }

    /// The admission rules in force.
    pub fn rules(&self) -> &Rules {
        self.node.cluster.peers.rules()
    }

    /// The spaces that the application wants to replicate. `None` for all.
    pub fn space_filter(&self) -> Option<Vec<SpaceName>> {
        self.node.spaces.selection().filter()
    }

    /// The state of each space on this node, and the number of its replicas.
    pub fn placement(&self, now: Now) -> Vec<SpacePlacement> {
        replicas::list(&self.node, now)
    }

    /// Like [`Self::placement`], for at least the spaces that have changed after `cursor`.
    pub fn placement_changes(&self, cursor: Option<PlacementCursor>, now: Now) -> PlacementChanges {
        replicas::changes(&self.node, cursor, now)
    }

    /// The spaces that should replicate and do not, each with the limit that prevents it.
    pub fn stranded_spaces(&self) -> BTreeMap<SpaceName, Option<String>> {
        replicas::stranded(&self.node)
    }

    /// Whether this node knows of other nodes, but does not replicate `space`.
    pub fn keeps_local(&self, space: &SpaceName, now: Now) -> bool {
        replicas::keeps_local(space, &self.node, now)
    }

    /// Whether changes to `space` may be sent to other nodes.
    pub fn shares(&self, space: &SpaceName) -> bool {
        self.node.shares(space)
    }

    /// Whether `space` is stored, and replicated.
    pub fn offers(&self, space: &SpaceName) -> bool {
        self.node.spaces.is_offered(space)
    }

    /// Returns the first space that has not been reconciled since it changed.
    #[cfg(feature = "internals")]
    pub fn check_spaces(&self) -> Result<(), String> {
        self.node.spaces.check()
    }

    /// The list of spaces that a neighbor has sent, if that is complete.
    #[cfg(feature = "internals")]
    pub fn received_list(&self, peer: &PeerId) -> Option<&super::sync::offer::SpaceList> {
        self.node.spaces.received_list(peer)
    }

    /// How often a space has been reconciled.
    #[cfg(feature = "internals")]
    pub fn visits(&self) -> u64 {
        self.node.spaces.visits
    }

    /// Whether any neighbor may be missing a gossip message that another one has sent. In a full
    /// mesh, its author has sent it to all of them.
    pub fn forwards_gossip(&self) -> bool {
        !self.node.cluster.is_full_mesh()
    }

    /// Whether `peer` has a connection with a valid key, and so may pull from this node.
    pub fn is_connected(&self, peer: &PeerId) -> bool {
        self.node.cluster.peers.is_connected(peer)
    }

    /// The status of the other nodes.
    pub fn peers(&self, now: Now) -> Vec<PeerStatus> {
        status::list(&self.node.cluster, &self.node.spaces, now)
    }

    /// The state of each peer in the configuration.
    pub fn configured_peers(&self, now: Now) -> Vec<ConfiguredPeer> {
        self.node.dialer.configured.list(&self.node.cluster, now)
    }

    /// Whether the nodes behind a configured host name are answering, and so have not moved.
    pub fn is_answering(&self, name: &Multiaddr, now: Now) -> bool {
        self.node
            .dialer
            .configured
            .is_answering(name, &self.node.cluster, now)
    }

    /// The nodes that were forgotten because another one has taken their place.
    pub fn replaced_peers(&self) -> Vec<ReplacedPeer> {
        self.node.replacements.list()
    }

    /// Whether the node that had this replica id seems to have stopped.
    pub fn is_released(&self, replica: ReplicaId, now: Now) -> bool {
        replacement::is_released(replica, &self.node.cluster, now)
    }

    /// Whether the node is configured with other nodes, and has never synced with one.
    /// A sync that this call has seen stays on record, even if the peer leaves before the next
    /// tick.
    pub fn awaits_first_sync(&mut self, now: Now) -> bool {
        self.cx.now = now;
        self.node.record_first_sync(&mut self.cx);
        self.node.awaits_first_sync()
    }

    /// The neighbors from which this node has pulled all spaces, each with whether it replicates
    /// every space.
    pub fn pulled_peers(&self) -> Vec<(PeerId, bool)> {
        let Node {
            cluster, spaces, ..
        } = &self.node;
        let peers = cluster.peers.iter();
        let pulled = peers.filter(|(id, _)| status::has_pulled_from(id, cluster, spaces));
        pulled
            .map(|(id, peer)| (*id, peer.hello().is_some_and(|hello| hello.all_spaces)))
            .collect()
    }

    /// The other nodes that may connect.
    pub fn members(&self, now: Now) -> Vec<PeerId> {
        self.node
            .cluster
            .overlay_nodes(now)
            .map(|node| node.id)
            .collect()
    }

    /// Whether a neighbor offers `space`. `None` while its list is incomplete.
    pub fn is_replica(&self, peer: &PeerId, space: &SpaceName) -> Option<bool> {
        self.node.spaces.is_replica(peer, space)
    }

    /// Maps replica ids, in hexadecimal, to the names of their nodes.
    pub fn replica_names(&self) -> BTreeMap<String, String> {
        status::replica_names(&self.node.cluster)
    }

    /// Resolves a name, or the start or end of a peer id. Fails unless exactly one peer matches.
    pub fn find_peer(&self, text: &str) -> Result<String> {
        status::find_peer(&self.node.cluster, text)
    }

    #[allow(clippy::too_many_lines, reason = "one short arm for each input")]
    fn route(&mut self, input: Input) {
        let Self { node, cx, .. } = self;
        let peers = &mut node.cluster.peers;
        match input {
            Input::Tick => self.on_tick(),
            Input::Command(call, command) => {
                self.commands.execute(call, command, node, cx);
                node.update_draining(cx);
            }

            Input::Heard(heard) => node.dialer.heard = heard,
            Input::Listening(port) => node.on_listening(port, cx),
            Input::LocalAddresses {
                listeners,
                all,
                mut announced,
            } => {
                announced.truncate(INFO_ADDRESSES_MAX);
                node.cluster.own.contact.addresses = announced;
                node.cluster.listeners = listeners;
                node.clones.set_local_addresses(all);
            }
            Input::NetworkChanged => {
                peers.expedite_redials();
                node.dialer.expedite_entry_points();
            }
            Input::Discovered(addresses) => node.dialer.on_discovered(addresses, cx),
            Input::DiscoveryExpired(addresses) => node.dialer.on_discovery_expired(&addresses),
            Input::OwnIdDiscovered(addresses) => node.clones.probe(addresses, &mut node.dialer, cx),

            Input::DialFailed(dial, attempts) => self.finish_dial(dial, Err(attempts)),
            Input::AddressReassigned { address, owner } => {
                peers.remove_address(&address, owner);
                node.on_addresses(owner, vec![address], cx);
            }
            Input::Connected(connected) => self.on_connected(connected),
            Input::Accepted {
                peer,
                connection,
                listen_addresses,
            } => {
                if node.on_accepted(peer, connection, &listen_addresses, cx)
                    && let Some(dial) = node.dialer.dial_of(connection)
                {
                    self.finish_dial(dial, Ok(peer));
                }
            }
            Input::Traffic {
                peer,
                connection,
                total,
            } => {
                if let Some(peer) = peers.get_mut(&peer) {
                    peer.record_traffic(connection, total, cx.now);
                }
            }
            Input::Closed {
                peer,
                connection,
                reason,
            } => self.on_closed(peer, connection, reason),

            Input::InboundStream(peer) => {
                node.barriers.on_stream_reset(&peer, cx);
                node.placement.on_stream_opened(peer);
            }
            Input::OutboundStream(peer) => {
                if let Some(peer) = peers.get_mut(&peer) {
                    peer.on_stream_opened();
                }
                node.placement.on_stream_opened(peer);
                node.barriers.on_stream_reset(&peer, cx);
                node.spaces.on_stream_opened(&peer, cx.now.instant);
                node.heartbeats.send(peer, BATCH, &mut node.cluster, cx);
            }
            Input::Incompatible(peer) => {
                if let Some(peer) = peers.get_mut(&peer) {
                    peer.needs_upgrade = true;
                }
            }
            Input::GossipUnsupported(peer) => {
                if let Some(peer) = peers.get_mut(&peer) {
                    peer.gossip = GossipUse::Unsupported;
                }
            }
            Input::SharedTopic {
                peer,
                is_subscribed,
            } => node.on_shared_topic(peer, is_subscribed),
            Input::Hello(peer, hello) => node.on_hello(peer, hello, cx),
            Input::Offer(peer, offer) => node.on_offer(peer, offer, cx),
            Input::Control(peer, message) => self.on_control(peer, message),
            Input::NotSent(peer, message) => match message {
                ControlMessage::Heartbeats { heartbeats, .. } => {
                    node.cluster.roster.mark_unsent(&heartbeats);
                }
                ControlMessage::PlacementSummary(_) | ControlMessage::Announcements(_) => {
                    node.placement.on_not_sent(peer, &message);
                }
                message => node.barriers.on_not_sent(peer, message),
            },
            Input::Misbehaved { peer, reason } => peers.reject(peer, &reason, cx),
            Input::Compared {
                peer,
                space,
                at,
                comparison,
            } => {
                node.spaces.on_compared(peer, &space, at, comparison, cx);
            }
            Input::Transferred(peer, transfer) => node.spaces.on_transferred(peer, transfer, cx),
            Input::Pulled(pulled) => node.spaces.on_pulled(&pulled, &mut node.cluster, cx),
            Input::Polled(polled) => node.spaces.on_polled(polled, &mut node.cluster, cx),
            Input::Arrived(peer, arrivals) => {
                if let Some(peer) = peers.get_mut(&peer) {
                    peer.arrivals += arrivals;
                }
                if arrivals.pull_events > 0 {
                    node.spaces.on_pull_progress(peer, cx);
                }
            }
            Input::GossipGap(peer, space) | Input::GossipDropped(peer, space) => {
                node.spaces.request_pull(peer, &space, cx.now.instant);
            }
            Input::Encountered(counterpart, encounter) => {
                if let Counterpart::SamePeerId(Some(address)) = &counterpart
                    && encounter == Encounter::Loopback
                {
                    node.dialer.configured.on_loopback(address);
                }
                let cluster = &mut node.cluster;
                clone_detection::on_encounter(
                    counterpart,
                    encounter,
                    cluster,
                    &mut node.membership,
                    cx,
                );
            }

            Input::StoredSpaces(stored) => node.on_stored_spaces(stored, cx),
            Input::Committed {
                space,
                local_events,
                is_gossip,
            } => node.on_committed(space, local_events, is_gossip, cx),
            Input::JobDone(result) => self.on_job_done(result),
            Input::Saved(Some(call), result) => {
                self.is_save_failing |= result.is_err();
                self.commands.on_saved(call, result, node, cx);
            }
            Input::Saved(None, result) => {
                let was_failing = mem::replace(&mut self.is_save_failing, result.is_err());
                if !was_failing && let Err(error) = result {
                    tracing::warn!(%error, "cannot save the peers and network settings");
                }
            }
        }
    }

    fn on_tick(&mut self) {
        self.ticks = self.ticks.wrapping_add(1);
        for dial in self.node.dialer.abort_overdue(&mut self.cx) {
            self.fail_dial(dial, "no answer; check that the node there is working");
        }

        let Self { node, cx, .. } = self;
        // During a join, outbound connections would use the key of the other cluster.
        let may_dial = !node.is_joining();
        if may_dial {
            node.dialer.dial_due(&mut node.cluster, cx);
        }
        node.placement
            .on_tick(node.spaces.selection(), &node.cluster, cx);
        node.handoffs.on_tick(&node.cluster, &node.spaces, cx);
        node.update_draining(cx);
        node.record_first_sync(cx);
        node.advance_sync_and_request_pulls(cx);

        if self.ticks.is_multiple_of(TICKS_PER_SECOND) {
            node.spaces.check_subscriptions(&node.cluster, cx);
            node.cluster.peers.close_unneeded_connections(cx);
            node.spaces.update_hello(&node.cluster, cx);
            node.heartbeats.update(&mut node.cluster, cx);
            node.update_configured(cx);
            // The search visits every known node.
            if node.cluster.is_small() || self.ticks.is_multiple_of(TICKS_PER_TEN_SECONDS) {
                node.forget_replaced(cx);
            }
            node.update_partners(cx);
            if may_dial {
                node.dialer.maintain_overlay(&mut node.cluster, cx);
            }
            node.erasures.run_if_due(node.membership.list(), cx);
            status::update(&mut node.cluster, &node.spaces, cx.now);
            if cx.has_unsaved_changes() {
                node.save(None, cx);
            }
        }

        if self.ticks.is_multiple_of(TICKS_PER_TEN_SECONDS) {
            // Retry whatever has failed because of the disk.
            if self.is_save_failing {
                cx.save_soon();
            }
            node.spaces.create_missing(cx);
            node.synchronize_members(cx);

            let roster_time = node.cluster.clock.seconds(cx.now);
            node.cluster.roster.expire(roster_time);
            node.cluster.directory.expire(milliseconds(cx.now.wall));
            node.heartbeats.gossip(&mut node.cluster, cx);
            cx.network(Action::ThrottleDiscovery(!node.cluster.is_small()));
        }
    }

    fn on_connected(&mut self, connected: Connected) {
        if let Some(dial) = connected.dial
            && self.node.dialer.is_probe(dial)
            && self.node.cluster.peers.is_linked(&connected.peer)
        {
            self.cx.network(Action::Close(connected.connection));
            return self.finish_dial(dial, Ok(connected.peer));
        }
        self.node.on_connected(connected, &mut self.cx);
    }

    fn on_closed(&mut self, peer: PeerId, connection: ConnectionId, reason: String) {
        self.node.dialer.on_connection_closed(&peer);
        if let Some(dial) = self.node.dialer.dial_of(connection) {
            self.fail_dial(
                dial,
                "the peer closed the connection; it may not admit this node, or have too many \
                 connections",
            );
        }
        self.node.on_closed(peer, connection, reason, &mut self.cx);
    }

    fn fail_dial(&mut self, dial: DialId, reason: &str) {
        self.finish_dial(dial, self.node.dialer.failure(dial, reason));
    }

    fn finish_dial(&mut self, dial: DialId, result: DialResult) {
        let Self { node, cx, .. } = self;
        if let Some(call) = node.dialer.finish(dial, &result, &mut node.cluster, cx) {
            self.commands.on_dialed(call, result, node, cx);
        }
    }

    fn on_control(&mut self, from: PeerId, message: ControlMessage) {
        let Self { node, cx, .. } = self;
        let cluster = &mut node.cluster;
        if !cluster.peers.is_connected(&from) {
            return;
        }

        match message {
            ControlMessage::Heartbeats {
                live_nodes,
                heartbeats,
            } => {
                node.heartbeats
                    .on_heartbeats(from, live_nodes, heartbeats, cluster, cx);
            }
            ControlMessage::InfoRequest(nodes) => {
                Heartbeats::on_info_request(from, &nodes, cluster, cx);
            }
            ControlMessage::InfoReply(infos) => {
                if node.heartbeats.on_info_reply(from, infos, cluster, cx) {
                    node.on_placement_changed();
                }
            }
            ControlMessage::Prune => Dialer::on_prune(from, cluster, cx),
            ControlMessage::BarrierRequest {
                id,
                timeout_ms,
                same_spaces_only,
            } => {
                let reach = if same_spaces_only {
                    Reach::OwnGroup
                } else {
                    Reach::Neighbors
                };
                let timeout = Duration::from_millis(timeout_ms);
                node.barriers
                    .on_request(from, id, timeout, reach, cluster, cx);
                node.advance_sync_and_request_pulls(cx);
            }
            ControlMessage::SpaceBarrierRequest {
                id,
                wave,
                timeout_ms,
                mut spaces,
            } => {
                spaces.retain(|key| node.spaces.selected().contains(*key));
                let reach = Reach::Spaces { wave, spaces };
                let timeout = Duration::from_millis(timeout_ms);
                node.barriers
                    .on_request(from, id, timeout, reach, cluster, cx);
                node.advance_sync_and_request_pulls(cx);
            }
            ControlMessage::BarrierReply { id, lagging } => {
                node.barriers.on_reply(&from, id, lagging);
            }
            ControlMessage::PlacementSummary(versions) => {
                node.placement.on_summary(from, &versions, cluster, cx);
            }
            ControlMessage::Announcements(batch) => {
                let spaces = node.spaces.selected();
                if node
                    .placement
                    .on_announcements(from, batch, spaces, cluster, cx)
                {
                    node.on_placement_changed();
                }
            }
            ControlMessage::HandoffRequest {
                id,
                space,
                versions,
            } => {
                // The sender no longer pulls, so nothing else would show that it has new events.
                for name in [&space, &tombstone::space_of(&space)] {
                    node.spaces.request_pull(from, name, cx.now.instant);
                }
                node.handoffs.on_request(from, id, space, versions, cx);
            }
            ControlMessage::HandoffReply { id, check } => {
                node.handoffs.on_reply(from, id, check, cx);
            }
        }
    }

    fn on_job_done(&mut self, result: JobResult) {
        let Self { node, cx, .. } = self;
        let cluster = &mut node.cluster;
        let current_list = node.membership.list().clone();
        match result {
            JobResult::CreateSpaces { all_created } => {
                node.spaces.on_created(all_created, cx);
            }
            JobResult::CountEvents(space, events) => {
                node.heartbeats.on_counted(&space, events.ok(), cluster, cx);
            }
            JobResult::ShareErasures(result) => node.erasures.on_run_ended(result, cx),
            JobResult::ReadErasure { list, call, done } => {
                self.commands.on_erasure_read(call, &list, done, node, cx);
            }
            JobResult::AddSpace(call, result) => {
                self.commands.on_space_created(call, result, node, cx);
            }
            JobResult::BeginDrop(space, result) => node.handoffs.on_fenced(space, result, cx),
            JobResult::FinishDrop(space, result) => {
                if result.is_ok() {
                    let overrides = node.spaces.selection().without_override(&space);
                    node.spaces.set_overrides(overrides);
                    node.apply_selection(cx);
                    cx.save_soon();
                }
                node.handoffs.on_deleted(&space, result, cx);
            }
            JobResult::CheckReplica {
                peer,
                id,
                space,
                result,
            } => {
                let check = if node.spaces.is_offered(&space) {
                    result.unwrap_or(ReplicaCheck::Damaged)
                } else {
                    ReplicaCheck::NotReplicated
                };
                node.handoffs.on_checked(peer, id, check, cluster, cx);
            }

            // The cluster key has changed since the job was started.
            JobResult::ReadMembers(list, _) | JobResult::WriteMembers { list, .. }
                if list != current_list => {}

            JobResult::ReadMembers(_, result) => {
                node.membership.on_read(result, &mut cluster.peers, cx);
            }
            JobResult::WriteMembers {
                changes, result, ..
            } => node.membership.on_written(changes, result, cx),
        }
    }
}
