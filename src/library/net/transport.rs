//! Connects the state machine to libp2p.
//!
//! The transport translates swarm events and the reports of stream tasks into inputs, and carries
//! out [`Action`]s. It decides nothing about peers. It does enforce the limits on memory and
//! message size, because only it sees the raw data.

mod channel;
mod clone_handshake;
mod connections;
mod discovery;
mod event;
mod gate;
mod gossip;
mod inbound;
mod inquiries;
mod links;
mod listen;
mod meter;
mod muxer;
mod outbound;
mod swarm;
mod sync;
mod tap;
mod tasks;
#[cfg(test)]
mod tests;
mod trace;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use libp2p::identity::Keypair;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::SwarmEvent;
use libp2p::{Multiaddr, PeerId, Swarm, gossipsub, identify, mdns};
use tokio::sync::{mpsc, watch};
use tokio::time::{timeout, timeout_at};

use self::channel::Shared;
use self::clone_handshake::Handshakes;
use self::connections::Connections;
use self::discovery::Discovery;
use self::event::Event;
pub use self::event::Separation;
use self::gossip::Gossip;
#[cfg(feature = "internals")]
pub use self::gossip::message as gossip_message;
use self::links::Links;
use self::listen::LocalAddresses;
pub use self::listen::{DEFAULT_PORT, Ports, available, listening_addresses, unsupported_address};
use self::meter::Meter;
use self::outbound::Work;
use self::swarm::{Behaviour, BehaviourEvent};
#[cfg(feature = "internals")]
pub use self::sync::COMPRESSION;
use self::tasks::Tasks;
use super::error::{cannot_start, root_cause};
use super::proto::links::address::port;
use super::proto::{Action, Attempt, ClusterKey, Input, Keys, State};
use super::settings::Settings;
use crate::error::Result;
use crate::writer::Writer;

/// The most reports that stream tasks can queue. The largest is a list of spaces, of 4 MiB.
const REPORTS_MAX: usize = 64;
/// Starting to listen normally takes a few milliseconds.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
/// After the first listen address, libp2p reports the others within microseconds.
const NEXT_ADDRESS_TIMEOUT: Duration = Duration::from_millis(20);
/// Closing all connections normally takes a few milliseconds.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// libp2p reports a failing listener ten times a second. It is logged once in this interval.
const LISTENER_WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub struct Transport {
    swarm: Swarm<Behaviour>,
    keys: watch::Sender<Keys>,
    shared: Shared,
    /// Events from sync streams, which wait while this queue is full.
    reports: mpsc::Receiver<Event>,
    /// Events from handshakes and discovery, which cannot wait.
    events: mpsc::UnboundedReceiver<Event>,
    connections: Connections,
    links: Links,
    gossip: Gossip,
    addresses: LocalAddresses,
    discovery: Discovery,
    handshakes: Arc<Handshakes>,
    tasks: Tasks,
    separation: Option<Separation>,
    last_listener_warning: Option<Instant>,
    /// See [`Settings::is_held`].
    is_held: bool,
}

impl Transport {
    /// Must be called inside a tokio runtime.
    pub fn new(
        settings: &Settings,
        identity: Keypair,
        key: ClusterKey,
        writer: Writer,
        directory: Option<PathBuf>,
    ) -> Result<Self> {
        let keys = watch::Sender::new(Keys {
            current: key,
            joining: None,
        });
        let (report_sender, reports) = mpsc::channel(REPORTS_MAX);
        let (event_sender, events) = mpsc::unbounded_channel();
        let shared = Shared {
            directory,
            ..Shared::new(writer, event_sender.clone(), report_sender)
        };
        let meter = Meter::default();
        let swarm = swarm::build(
            settings,
            identity,
            keys.subscribe(),
            meter.clone(),
            event_sender,
        )?;

        let mut tasks = Tasks::default();
        let mut control = swarm.behaviour().streams.new_control();
        let incoming = control.accept(sync::PROTOCOL).map_err(cannot_start)?;
        tasks.spawn(inbound::accept(incoming, shared.clone()));
        let incoming = control
            .accept(clone_handshake::PROTOCOL)
            .map_err(cannot_start)?;
        tasks.spawn(clone_handshake::accept(incoming, shared.events.clone()));

        Ok(Self {
            swarm,
            keys,
            reports,
            events,
            connections: Connections::new(meter),
            links: Links::new(shared.clone(), control),
            gossip: Gossip::new(shared.clone()),
            addresses: LocalAddresses::default(),
            discovery: Discovery::default(),
            handshakes: Arc::new(Handshakes::new(shared.clone())),
            tasks,
            separation: None,
            last_listener_warning: None,
            is_held: settings.is_held,
            shared,
        })
    }

    /// Starts listening and discovery. `saved_port` is the port of the previous run, or 0.
    pub async fn listen(
        &mut self,
        settings: &Settings,
        ports: Ports,
        state: &State,
    ) -> Result<Vec<Input>> {
        if settings.is_offline || self.is_held {
            return Ok(Vec::new());
        }
        listen::start(&mut self.swarm, &settings.listen, ports)?;

        // There is one event for each interface, and tickets need all of them. Other events do not
        // extend the deadline, so that peers which connect at once cannot prolong the start.
        let mut inputs = Vec::new();
        let mut deadline = Instant::now() + LISTEN_TIMEOUT;
        while let Ok(event) = timeout_at(deadline.into(), self.swarm.select_next_some()).await {
            let is_address = matches!(event, SwarmEvent::NewListenAddr { .. });
            inputs.extend(self.on_swarm_event(event, state));
            if is_address {
                deadline = Instant::now() + NEXT_ADDRESS_TIMEOUT;
            }
        }

        let Some(address) = self.swarm.listeners().next() else {
            let cause = format!("not listening after {LISTEN_TIMEOUT:?}");
            return Err(cannot_start(cause));
        };
        inputs.push(Input::Listening(port(address)));

        if settings.mdns {
            let events = self.shared.events.clone();
            if let Err(error) = self.discovery.start(&mut self.swarm, events) {
                tracing::warn!(%error, "cannot start mDNS discovery; on Linux, it needs AF_NETLINK");
            }
        }
        Ok(inputs)
    }

    /// Closes all connections, and waits briefly until they are closed.
    pub async fn disconnect_all(&mut self) {
        let peers: Vec<_> = self.swarm.connected_peers().copied().collect();
        for peer in peers {
            self.disconnect(peer);
        }

        let closing = async {
            while self.swarm.connected_peers().next().is_some() {
                self.swarm.select_next_some().await;
            }
        };
        if timeout(CLOSE_TIMEOUT, closing).await.is_err() {
            tracing::debug!("some connections did not close in time");
        }
    }

    /// Waits for the next event, and returns the inputs that it causes. Cancel safe.
    pub async fn next_inputs(&mut self, state: &State) -> Vec<Input> {
        tokio::select! {
            () = self.gossip.has_commits() => {
                let gossipsub = self.swarm.behaviour_mut().gossip.as_mut();
                self.gossip.publish(gossipsub, state)
            }
            event = self.swarm.select_next_some() => {
                let mut inputs = self.on_swarm_event(event, state);
                // A sync can start here, and its result must not include the handshake's traffic.
                if let [Input::Accepted { .. }] = inputs[..] {
                    inputs.splice(..0, self.traffic());
                }
                inputs
            }
            Some(event) = self.events.recv() => self.on_event(event, state),
            Some(event) = self.reports.recv() => {
                // A report can complete a sync, whose result includes its traffic.
                let mut inputs = self.traffic();
                inputs.extend(self.on_event(event, state));
                inputs
            }
        }
    }

    /// Reports the connections that have carried data since the last call, and what has arrived.
    pub fn traffic(&mut self) -> Vec<Input> {
        let mut inputs = self.connections.traffic();
        inputs.extend(self.links.transfers());
        inputs.extend(self.shared.arrivals.take());
        inputs
    }

    /// Returns the new ids that this node must take, if it has just yielded to a clone.
    pub fn take_separation(&mut self) -> Option<Separation> {
        self.separation.take()
    }

    /// All addresses of this node, with its peer id.
    pub fn addresses(&self) -> Vec<String> {
        let id = Protocol::P2p(*self.swarm.local_peer_id());
        let addresses = self.addresses.all(&self.swarm).into_iter();
        addresses
            .map(|address| address.with(id.clone()).to_string())
            .collect()
    }

    /// The addresses at which other nodes are most likely to reach this one.
    pub fn best_addresses(&self) -> Vec<Multiaddr> {
        self.addresses.best(&self.swarm)
    }

    /// Has all links ask about the lost data that their peers have yet to answer for. Returns the
    /// peers that cannot be asked.
    pub fn inquire(&self) -> impl Iterator<Item = PeerId> {
        self.shared.inquiries.send_replace(());
        self.links.without_inquiries.iter().copied()
    }

    /// Carries out an action. Returns an input if it fails at once.
    pub fn perform(&mut self, action: Action) -> Option<Input> {
        let swarm = &mut self.swarm;
        match action {
            Action::SetKeys(keys) => drop(self.keys.send_replace(keys)),
            Action::SetRules(rules) => swarm.behaviour_mut().gate.rules = rules,
            Action::Offer(update) => self.shared.offered.send_modify(|all| all.update(update)),
            Action::Subscribe(subscription) => {
                let gossipsub = swarm.behaviour_mut().gossip.as_mut();
                self.gossip
                    .subscribe(gossipsub, subscription, &self.keys.borrow().current);
            }
            Action::Dial(id, target) if self.is_held => {
                let attempt = Attempt {
                    address: target.first_address(),
                    reason: "this store is a copy that has not been released".into(),
                };
                return Some(Input::DialFailed(id, vec![attempt]));
            }
            Action::Dial(id, target) => return self.connections.dial(swarm, id, target),
            Action::Close(connection) => self.connections.close(swarm, connection),
            Action::Disconnect(peer) => self.disconnect(peer),
            Action::OpenLink(peer) => self.links.open(peer),
            Action::CloseLink(peer) => self.links.close(&peer),
            Action::CloseStream(peer, stream) => self.links.close_stream(&peer, stream),
            Action::Greet(peer) => {
                let control = swarm.behaviour().streams.new_control();
                self.tasks
                    .spawn(self.handshakes.clone().initiate(peer, control));
            }
            Action::Pull(peer, spaces) => return self.links.start(peer, Work::Pull(spaces)),
            Action::AbortPull(peer) => self.links.abort_pull(&peer),
            Action::Poll(peer) => return self.links.start(peer, Work::Poll),
            Action::Send(peer, message) => return self.links.send(peer, message),
            Action::RequireSubscriptions(peers) => {
                for peer in gossip::unsubscribed(swarm.behaviour().gossip.as_ref(), peers) {
                    tracing::debug!(%peer, "reconnecting, because the peer announced no topics");
                    self.disconnect(peer);
                }
            }
            Action::ThrottleDiscovery(is_throttled) => self.discovery.throttle(swarm, is_throttled),
            Action::StopDiscovery => self.discovery.stop(swarm),
        }
        None
    }

    fn disconnect(&mut self, peer: PeerId) {
        // This fails only if the peer is already disconnected.
        let _ = self.swarm.disconnect_peer_id(peer);
    }

    fn on_event(&mut self, event: Event, state: &State) -> Vec<Input> {
        match event {
            Event::Input(input) => {
                // This precedes the next pull, which would fetch the same events.
                if let Input::Pulled(pulled) = &input {
                    self.gossip.on_pulled(pulled);
                }
                return vec![input];
            }
            Event::SyncStream { peer, stream } => {
                if state.is_connected(&peer) {
                    self.links.serve(peer, stream);
                }
                return vec![Input::InboundStream(peer)];
            }
            Event::Handshake(handshake) => self.tasks.spawn(self.handshakes.clone().run(handshake)),
            Event::Encounter {
                counterpart,
                encounter,
                separation,
                release,
            } => {
                self.separation = separation.map(|boxed| *boxed);
                // The connection may now fail. The state machine learns of that after this input.
                if let Some(release) = release {
                    let _ = release.send(encounter);
                }
                return vec![Input::Encountered(counterpart, encounter)];
            }
        }
        Vec::new()
    }

    fn on_swarm_event(&mut self, event: SwarmEvent<BehaviourEvent>, state: &State) -> Vec<Input> {
        match event {
            SwarmEvent::Behaviour(event) => {
                return Vec::from_iter(self.on_behaviour_event(event, state));
            }
            SwarmEvent::ConnectionEstablished {
                peer_id,
                connection_id,
                endpoint,
                ..
            } => {
                let connections = &mut self.connections;
                return vec![connections.on_established(peer_id, connection_id, &endpoint)];
            }
            SwarmEvent::ConnectionClosed {
                connection_id,
                cause,
                ..
            } => return self.connections.on_closed(connection_id, cause.as_ref()),
            SwarmEvent::OutgoingConnectionError {
                connection_id,
                error,
                ..
            } => return Vec::from_iter(self.connections.on_dial_error(connection_id, &error)),
            SwarmEvent::NewExternalAddrCandidate { address } => {
                return Vec::from_iter(self.addresses.on_observed(&mut self.swarm, address));
            }
            SwarmEvent::NewListenAddr { .. } => {
                let addresses = self.addresses.announce(&mut self.swarm);
                return vec![addresses, Input::NetworkChanged];
            }
            SwarmEvent::ExpiredListenAddr { .. } => {
                return vec![self.addresses.announce(&mut self.swarm)];
            }

            SwarmEvent::IncomingConnectionError {
                send_back_addr,
                error,
                ..
            } => {
                let cause = root_cause(&error);
                tracing::debug!(address = %send_back_addr, %error, cause, "refused a connection");
            }
            SwarmEvent::ListenerError { error, .. } => {
                let last_warning = self.last_listener_warning;
                if last_warning.is_none_or(|time| time.elapsed() > LISTENER_WARNING_INTERVAL) {
                    tracing::warn!(%error, "cannot accept connections");
                    self.last_listener_warning = Some(Instant::now());
                }
            }
            SwarmEvent::ListenerClosed {
                addresses, reason, ..
            } => tracing::error!(?addresses, ?reason, "stopped listening"),
            _ => {}
        }
        Vec::new()
    }

    fn on_behaviour_event(&mut self, event: BehaviourEvent, state: &State) -> Option<Input> {
        let addresses = |records: Vec<(PeerId, Multiaddr)>| {
            records.into_iter().map(|(_, address)| address).collect()
        };

        match event {
            // A peer sends its identify message only over a connection that it has accepted.
            BehaviourEvent::Identify(identify::Event::Received {
                connection_id,
                peer_id,
                info,
            }) => {
                if sync::answers_inquiries(&info.agent_version) {
                    self.links.without_inquiries.remove(&peer_id);
                } else {
                    self.links.without_inquiries.insert(peer_id);
                }
                Some(Input::Accepted {
                    peer: peer_id,
                    connection: self.connections.id(connection_id)?,
                    listen_addresses: info.listen_addrs,
                })
            }
            BehaviourEvent::Mdns(event) | BehaviourEvent::MdnsV6(event) => Some(match event {
                mdns::Event::Discovered(records) => Input::Discovered(addresses(records)),
                mdns::Event::Expired(records) => Input::DiscoveryExpired(addresses(records)),
            }),
            BehaviourEvent::Gossip(gossipsub::Event::Message {
                propagation_source,
                message_id,
                message,
            }) => {
                let gossipsub = self.swarm.behaviour_mut().gossip.as_mut()?;
                self.gossip
                    .receive(gossipsub, propagation_source, &message_id, message, state)
            }
            BehaviourEvent::Gossip(gossipsub::Event::Subscribed { peer_id, topic, .. }) => {
                self.gossip.on_subscription(peer_id, &topic, true)
            }
            BehaviourEvent::Gossip(gossipsub::Event::Unsubscribed { peer_id, topic }) => {
                self.gossip.on_subscription(peer_id, &topic, false)
            }
            BehaviourEvent::Gossip(gossipsub::Event::GossipsubNotSupported { peer_id }) => {
                Some(Input::GossipUnsupported(peer_id))
            }
            _ => None,
        }
    }
}
