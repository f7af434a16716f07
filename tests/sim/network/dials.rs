//! Dials, up to the point at which a connection is authenticated.

use std::time::Duration;

use consilience::net::proto::links::address::{peer_of, without_peer};
use consilience::net::proto::{Attempt, ClusterKey, DialId, DialTarget, Input};
use libp2p::{Multiaddr, PeerId};

use super::Simulation;
use super::driver::Event;

/// The transport gives up on an address that does not answer after this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Dial {
    pub id: DialId,
    /// The key at the start of the dial, which may have been replaced since.
    pub key: ClusterKey,
    expected: Option<PeerId>,
    addresses: Vec<Multiaddr>,
}

/// Why an address has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Obstacle {
    NoAnswer,
    Refused,
    OwnAddress,
    OtherKey,
    OtherPeer,
    Clone,
    /// The admission rules or the connection limit of the dialing node refuse the peer.
    Denied,
}

impl Obstacle {
    fn at(self, address: Multiaddr) -> Attempt {
        Attempt {
            address,
            reason: format!("{self:?}"),
        }
    }
}

impl Simulation {
    /// Starts a dial. Returns an input if it fails at once.
    pub(super) fn dial(&mut self, node: usize, id: DialId, target: DialTarget) -> Option<Input> {
        let process = self.process(node);
        if let DialTarget::Peer(peer, _) = &target
            && (process.dials.values().any(|other| other == peer)
                || !process.connections_to(*peer).is_empty())
        {
            return Some(Input::DialFailed(id, Vec::new()));
        }

        let (expected, addresses) = match target {
            DialTarget::Peer(peer, addresses) | DialTarget::Inviter(peer, addresses) => {
                process.dials.insert(id, peer);
                (Some(peer), addresses)
            }
            DialTarget::Address(address) => (peer_of(&address), vec![without_peer(&address)]),
        };
        let keys = &process.keys;
        let dial = Dial {
            id,
            key: keys.joining.as_ref().unwrap_or(&keys.current).clone(),
            expected,
            addresses,
        };

        // TCP, the cluster key and Noise each take a round trip.
        let delay = 3 * self.round_trip();
        self.schedule(node, delay, Event::Dialed(dial));
        None
    }

    /// Connects to one of the addresses that lead to the expected peer, or fails the dial.
    pub(super) fn on_dialed(&mut self, node: usize, dial: &Dial) {
        let mut listeners = Vec::new();
        let mut attempts = Vec::new();
        let mut delay = Duration::ZERO;
        for address in &dial.addresses {
            match self.reach(node, dial, address) {
                Ok(listener) => listeners.push(listener),
                Err(obstacle) => {
                    if obstacle == Obstacle::NoAnswer {
                        delay = HANDSHAKE_TIMEOUT;
                    }
                    attempts.push(obstacle.at(address.clone()));
                }
            }
        }

        if listeners.is_empty() {
            self.schedule(node, delay, Event::DialFailed(dial.id, attempts));
        } else {
            let listener = self.random.pick(&listeners);
            self.process(node).dials.remove(&dial.id);
            self.connect(node, listener, dial);
        }
    }

    /// Runs the handshake with the node at one address, and returns that node.
    fn reach(&mut self, node: usize, dial: &Dial, address: &Multiaddr) -> Result<usize, Obstacle> {
        let listener = self.machines.iter().position(|m| m.address == *address);
        let listener = listener.ok_or(Obstacle::NoAnswer)?;
        if listener == node {
            return Err(Obstacle::OwnAddress);
        }

        let machine = &self.machines[listener];
        if !machine.is_dialable
            || !machine.is_powered
            || self.faults.partitioned_until(node, listener) > self.now()
            || self.injects(self.faults.lost_dials, "black-holed dials")
        {
            return Err(Obstacle::NoAnswer);
        }
        let Some(process) = &self.machines[listener].process else {
            self.totals.count("refused dials");
            return Err(Obstacle::Refused);
        };
        if process.keys.current != dial.key {
            self.totals.count("dials with the wrong key");
            return Err(Obstacle::OtherKey);
        }

        let owner = process.state.id();
        let is_unexpected = dial.expected.is_some_and(|peer| peer != owner);
        if is_unexpected {
            let address = address.clone();
            let input = Input::AddressReassigned { address, owner };
            self.schedule(node, Duration::ZERO, Event::Input(input));
        }

        let now = self.timeline.now().instant;
        if owner == self.process(node).state.id() {
            self.meet_same_peer_id(node, listener);
            Err(Obstacle::Clone)
        } else if is_unexpected {
            Err(Obstacle::OtherPeer)
        } else if self.process(node).rules.allows(&owner, now) && !self.refuses_more(node) {
            Ok(listener)
        } else {
            Err(Obstacle::Denied)
        }
    }
}
