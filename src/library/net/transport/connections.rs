//! Maps libp2p's dials and connections to those of the state machine.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use libp2p::core::ConnectedPoint;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionError, ConnectionId as SwarmId, DialError};
use libp2p::{Multiaddr, PeerId, Swarm};

use super::meter::{Counter, Meter};
use super::swarm::Behaviour;
use crate::net::error::root_cause;
use crate::net::proto::links::address::without_peer;
use crate::net::proto::{Attempt, Connected, ConnectionId, DialId, DialTarget, Input};
use crate::platform::CAN_DIAL_FROM_LISTEN_PORT;
use crate::process::Traffic;

pub struct Connections {
    meter: Meter,
    /// Dials in progress, each with its first address.
    dials: BTreeMap<SwarmId, (DialId, Multiaddr)>,
    open: BTreeMap<SwarmId, Connection>,
    next_id: u64,
}

struct Connection {
    id: ConnectionId,
    peer: PeerId,
    counter: Option<Arc<Counter>>,
    reported: Traffic,
}

impl Connections {
    pub fn new(meter: Meter) -> Self {
        Self {
            meter,
            dials: BTreeMap::new(),
            open: BTreeMap::new(),
            next_id: 0,
        }
    }

    pub fn id(&self, swarm_id: SwarmId) -> Option<ConnectionId> {
        self.open.get(&swarm_id).map(|connection| connection.id)
    }

    /// Starts a dial. Returns an input if it fails at once.
    pub fn dial(
        &mut self,
        swarm: &mut Swarm<Behaviour>,
        id: DialId,
        target: DialTarget,
    ) -> Option<Input> {
        let first_address = target.first_address();
        // The builders have different types, so this cannot be a function.
        macro_rules! build {
            ($builder:expr) => {
                if CAN_DIAL_FROM_LISTEN_PORT {
                    $builder.build()
                } else {
                    $builder.allocate_new_port().build()
                }
            };
        }

        let options = match target {
            DialTarget::Peer(peer, addresses) => {
                build!(DialOpts::peer_id(peer).addresses(addresses))
            }
            DialTarget::Inviter(peer, addresses) => build!(
                DialOpts::peer_id(peer)
                    .condition(PeerCondition::Always)
                    .addresses(addresses)
            ),
            DialTarget::Address(address) => build!(DialOpts::unknown_peer_id().address(address)),
        };

        let swarm_id = options.connection_id();
        self.dials.insert(swarm_id, (id, first_address));
        let error = swarm.dial(options).err()?;
        self.on_dial_error(swarm_id, &error)
    }

    pub fn close(&self, swarm: &mut Swarm<Behaviour>, id: ConnectionId) {
        if let Some((swarm_id, _)) = self.open.iter().find(|(_, open)| open.id == id) {
            swarm.close_connection(*swarm_id);
        }
    }

    pub fn on_dial_error(&mut self, swarm_id: SwarmId, error: &DialError) -> Option<Input> {
        let (id, first_address) = self.dials.remove(&swarm_id)?;
        Some(Input::DialFailed(id, attempts(error, first_address)))
    }

    pub fn on_established(
        &mut self,
        peer: PeerId,
        swarm_id: SwarmId,
        endpoint: &ConnectedPoint,
    ) -> Input {
        let id = ConnectionId(self.next_id);
        self.next_id += 1;

        let counter = self.meter.take(endpoint);
        let connected = Connected {
            peer,
            connection: id,
            remote: without_peer(endpoint.get_remote_address()),
            dial: self.dials.remove(&swarm_id).map(|(dial, _)| dial),
            key: counter.as_ref().map(|counter| counter.key.clone()),
        };
        let connection = Connection {
            id,
            peer,
            counter,
            reported: Traffic::default(),
        };
        self.open.insert(swarm_id, connection);
        Input::Connected(connected)
    }

    pub fn on_closed(&mut self, swarm_id: SwarmId, cause: Option<&ConnectionError>) -> Vec<Input> {
        let Some(mut connection) = self.open.remove(&swarm_id) else {
            return Vec::new();
        };

        let closed = Input::Closed {
            peer: connection.peer,
            connection: connection.id,
            reason: cause.map_or_else(|| "disconnected".into(), |error| root_cause(error)),
        };
        connection.traffic().into_iter().chain([closed]).collect()
    }

    /// Reports the connections that have carried data since the last call.
    pub fn traffic(&mut self) -> Vec<Input> {
        self.open
            .values_mut()
            .filter_map(Connection::traffic)
            .collect()
    }
}

impl Connection {
    fn traffic(&mut self) -> Option<Input> {
        let total = self.counter.as_ref()?.traffic();
        (mem::replace(&mut self.reported, total) != total).then_some(Input::Traffic {
            peer: self.peer,
            connection: self.id,
            total,
        })
    }
}

/// Explains why each address has failed. `first_address` is used if the error names none.
fn attempts(error: &DialError, first_address: Multiaddr) -> Vec<Attempt> {
    let (address, reason) = match error {
        DialError::Transport(errors) => {
            let attempts = errors.iter().map(|(address, error)| Attempt {
                address: without_peer(address),
                reason: explain(error),
            });
            return attempts.collect();
        }
        DialError::LocalPeerId { address } => (
            without_peer(address),
            "that is this node itself, or one with a copy of its network.key".into(),
        ),
        // libp2p skips the addresses on which this node listens.
        DialError::NoAddresses => (
            first_address,
            "this machine has that address itself; create a new ticket with an address that other \
             machines can reach"
                .into(),
        ),
        // The dial that is still running will report the cause.
        DialError::DialPeerConditionFalse(_) => return Vec::new(),
        error => (first_address, root_cause(error)),
    };
    vec![Attempt { address, reason }]
}

/// Adds advice to the most common transport errors.
fn explain(error: &(dyn std::error::Error + 'static)) -> String {
    let cause = root_cause(error);
    if cause.starts_with("Connection refused") {
        "connection refused; check that the node there runs and uses this port".into()
    } else if cause == "Timeout has been reached" || cause.starts_with("No route to host") {
        "no answer; check that the node there runs and that no firewall blocks this port".into()
    } else {
        cause
    }
}
