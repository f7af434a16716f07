//! Established connections. Like TCP, a connection delivers its packets in order or not at all.

use std::time::Duration;

use consilience::net::proto::{ClusterKey, Connected, ConnectionId, DialId, Input};
use consilience::process::Traffic;
use libp2p::{Multiaddr, PeerId};

use super::Simulation;
use super::dials::Dial;
use super::driver::Event;
use super::gossip::Gossip;
use super::machine::ProcessId;
use super::streams::{Frame, Stream};

/// The real transport refuses further connections.
const CONNECTIONS_MAX: usize = 128;
const PING_INTERVAL: Duration = Duration::from_secs(7);
/// The state machine only cares whether bytes arrive, so all packets count the same.
const PACKET_BYTES: u64 = 100;

/// One end of a connection. Both ends use the same id.
pub struct Connection {
    pub peer: PeerId,
    pub remote: ProcessId,
    /// Whether packets from this end are lost, for example because a router has dropped its state.
    pub is_broken: bool,
    /// When the last partition that has delayed a packet from this end is over.
    pub stalled_until: Duration,
    /// When the last packet from this end arrives.
    last_arrival: Duration,
    traffic: Traffic,
    reported: Traffic,
}

pub enum Packet {
    /// Completes the handshake at the listener.
    Establish(Origin),
    /// Shows that the sender has accepted the connection, and carries its listen address.
    Identify(Multiaddr),
    Ping,
    Fin,
    Gossip(Gossip),
    /// A frame of the stream with this id.
    Stream(u64, Frame),
}

/// The other end of a new connection.
pub struct Origin {
    process: ProcessId,
    peer: PeerId,
    key: ClusterKey,
}

impl Simulation {
    pub(super) fn round_trip(&mut self) -> Duration {
        self.delay(2 * self.faults.latency_ms)
    }

    /// Opens the dialing end of a connection.
    pub(super) fn connect(&mut self, node: usize, listener: usize, dial: &Dial) {
        let id = ConnectionId(self.new_id());
        let [own, remote] = [node, listener].map(|node| Origin {
            process: self.process(node).id,
            peer: self.process(node).state.id(),
            key: dial.key.clone(),
        });

        self.add_connection(node, id, remote, Some(dial.id));
        self.send(node, id, Packet::Establish(own));
        self.identify(node, id);
    }

    /// Opens the listening end of a connection, if the rules and the limit allow it.
    fn accept(&mut self, node: usize, id: ConnectionId, origin: Origin) {
        let now = self.timeline.now().instant;
        if !self.process(node).rules.allows(&origin.peer, now) || self.refuses_more(node) {
            self.totals.count("connections denied");
            let at = self.now() + self.delay(self.faults.latency_ms);
            let event = Event::Packet(id, Packet::Fin);
            return self.timeline.schedule(at, origin.process, event);
        }

        self.add_connection(node, id, origin, None);
        // libp2p can lose a stream while the connection, and its pings, keep working.
        if !self.injects(self.faults.lost_dials, "connections never accepted") {
            self.identify(node, id);
        }
    }

    /// Whether the transport refuses a new connection because the node has too many.
    pub(super) fn refuses_more(&mut self, node: usize) -> bool {
        let is_full = self.process(node).connections.len() >= CONNECTIONS_MAX;
        if is_full {
            self.totals.count("connections over the limit");
        }
        is_full
    }

    fn add_connection(&mut self, node: usize, id: ConnectionId, to: Origin, dial: Option<DialId>) {
        let connection = Connection {
            peer: to.peer,
            remote: to.process,
            is_broken: false,
            stalled_until: Duration::ZERO,
            last_arrival: Duration::ZERO,
            traffic: Traffic::default(),
            reported: Traffic::default(),
        };
        self.process(node).connections.insert(id, connection);
        let degree = self.process(node).connections.len();
        self.highest_degree = self.highest_degree.max(degree);
        self.schedule(node, PING_INTERVAL, Event::Ping(id));

        let connected = Connected {
            peer: to.peer,
            connection: id,
            remote: self.machines[to.process.node].address.clone(),
            dial,
            key: Some(to.key),
        };
        self.handle(node, Input::Connected(connected));
    }

    fn identify(&mut self, node: usize, id: ConnectionId) {
        let address = self.machines[node].address.clone();
        self.send(node, id, Packet::Identify(address));
    }

    pub(super) fn ping(&mut self, node: usize, id: ConnectionId) {
        if self.process(node).connections.contains_key(&id) {
            self.send(node, id, Packet::Ping);
            self.schedule(node, PING_INTERVAL, Event::Ping(id));
        }
    }

    /// Sends a packet, unless the connection is closed. A partition delays it until the end.
    pub(super) fn send(&mut self, node: usize, id: ConnectionId, packet: Packet) {
        let now = self.now();
        let latency = self.delay(self.faults.latency_ms);
        let process = self.machines[node].process.as_mut();
        let Some(connection) = process.and_then(|process| process.connections.get_mut(&id)) else {
            return;
        };

        connection.traffic.sent += PACKET_BYTES;
        if connection.is_broken {
            return;
        }

        let partition_end = self.faults.partitioned_until(node, connection.remote.node);
        if partition_end > now {
            connection.stalled_until = connection.stalled_until.max(partition_end);
        }
        let arrival = now.max(partition_end) + latency;
        connection.last_arrival = connection.last_arrival.max(arrival);

        let event = Event::Packet(id, packet);
        self.timeline
            .schedule(connection.last_arrival, connection.remote, event);
    }

    pub(super) fn on_packet(&mut self, node: usize, id: ConnectionId, packet: Packet) {
        let Some(connection) = self.process(node).connections.get_mut(&id) else {
            if let Packet::Establish(origin) = packet {
                self.accept(node, id, origin);
            }
            return;
        };

        connection.traffic.received += PACKET_BYTES;
        let peer = connection.peer;
        match packet {
            Packet::Establish(_) | Packet::Ping => {}
            Packet::Identify(address) => {
                let accepted = Input::Accepted {
                    peer,
                    connection: id,
                    listen_addresses: vec![address],
                };
                self.handle(node, accepted);
                if !self.faults.has_gossip {
                    self.handle(node, Input::GossipUnsupported(peer));
                }
            }
            Packet::Fin => self.close(node, id),
            Packet::Gossip(gossip) => self.on_gossip(node, peer, gossip),
            Packet::Stream(stream, frame) => {
                let stream = Stream {
                    id: stream,
                    connection: id,
                };
                self.on_frame(node, peer, stream, frame);
            }
        }
    }

    /// Closing is asynchronous, so packets can still arrive before [`Input::Closed`].
    pub(super) fn close_soon(&mut self, node: usize, id: ConnectionId) {
        let delay = self.delay(2);
        self.schedule(node, delay, Event::Close(id));
    }

    pub(super) fn close(&mut self, node: usize, id: ConnectionId) {
        self.send(node, id, Packet::Fin);
        self.report_traffic(node);
        let Some(Connection { peer, .. }) = self.process(node).connections.remove(&id) else {
            return;
        };

        let closed = Input::Closed {
            peer,
            connection: id,
            reason: "disconnected".into(),
        };
        self.log(node, format_args!("{id:?} has closed"));
        self.handle(node, closed);
        self.fail_streams_on(node, peer, id);
    }

    /// Reports the connections that have carried data since the last call.
    pub(super) fn report_traffic(&mut self, node: usize) {
        let mut inputs = Vec::new();
        for (id, connection) in &mut self.process(node).connections {
            if connection.reported != connection.traffic {
                connection.reported = connection.traffic;
                inputs.push(Input::Traffic {
                    peer: connection.peer,
                    connection: *id,
                    total: connection.traffic,
                });
            }
        }

        for input in inputs {
            self.handle(node, input);
        }
    }
}
