//! Plays `transport/clone_handshake.rs`: runs the clone handshake, and restarts the clone that
//! yields.
//!
//! The real [`Greeter`](consilience::net::proto::clones::Greeter)s assign the roles. Each end
//! learns the result after its own delay, so handshakes can overlap, and a node can crash in
//! between.

use consilience::net::proto::backoff::back_off;
use consilience::net::proto::membership::clone_detection::Role;
use consilience::net::proto::{Counterpart, Encounter, Input};
use consilience_crdt::model::ReplicaId;
use libp2p::PeerId;

use super::Simulation;
use super::driver::{Event, Exit};
use super::machine::generate_peer_id;

/// How often a handshake with a peer is attempted.
const ATTEMPTS: u32 = 6;

/// The result of a handshake for the clone that yields.
pub struct Separation {
    counterpart: Counterpart,
    /// The new peer id, if the clones shared one.
    peer: Option<PeerId>,
}

impl Simulation {
    /// Runs the handshake with a connected peer, or retries if the connection is not working.
    pub(super) fn greet(&mut self, node: usize, peer: PeerId, failures: u32) {
        let connections = self.process(node).connections_to(peer);
        if connections.is_empty() {
            return;
        }

        let id = self.random.pick(&connections);
        let connection = &self.process(node).connections[&id];
        let remote = connection.remote;
        let is_working = !connection.is_broken
            && self.is_running(remote)
            && self.faults.partitioned_until(node, remote.node) <= self.now();
        if is_working {
            let own_id = self.process(node).state.id();
            let counterparts = [peer, own_id].map(Counterpart::Peer);
            self.shake_hands([node, remote.node], counterparts, None);
        } else if failures + 1 < ATTEMPTS {
            let delay = back_off(failures + 1, 0);
            self.schedule(node, delay, Event::Greet(peer, failures + 1));
        }
    }

    /// Runs the handshake on a connection between two nodes with the same peer id.
    pub(super) fn meet_same_peer_id(&mut self, dialer: usize, listener: usize) {
        let address = self.machines[listener].address.clone();
        let counterparts = [Some(address), None].map(Counterpart::SamePeerId);
        let new_id = generate_peer_id(&mut self.random);
        self.shake_hands([dialer, listener], counterparts, Some(new_id));
    }

    fn shake_hands(
        &mut self,
        nodes: [usize; 2],
        counterparts: [Counterpart; 2],
        new_id: Option<PeerId>,
    ) {
        let greetings = [0, 1].map(|end| {
            let nonce = self.random.number();
            let greeter = &mut self.process(nodes[end]).greeter;
            greeter.greet(&counterparts[end], nonce)
        });

        for (end, counterpart) in counterparts.into_iter().enumerate() {
            let received = greetings[1 - end];
            let greeter = &self.process(nodes[end]).greeter;
            let encounter = match greeter.role(&counterpart, greetings[end], received) {
                Role::Distinct => Encounter::Distinct(received.replica),
                Role::Loopback => Encounter::Loopback,
                Role::Keep => Encounter::Kept(new_id),
                Role::Yield => Encounter::Yielded,
            };
            let event = if encounter == Encounter::Yielded {
                Event::Yield(Separation {
                    counterpart,
                    peer: new_id,
                })
            } else {
                Event::Input(Input::Encountered(counterpart, encounter))
            };

            let delay = self.round_trip();
            self.schedule(nodes[end], delay, event);
        }
    }

    /// Restarts a node under new ids. If the disk fails, the node keeps some or all of its old ids.
    pub(super) fn separate(&mut self, node: usize, separation: Separation) {
        let yielded = Input::Encountered(separation.counterpart, Encounter::Yielded);
        self.handle(node, yielded);
        self.stop(node, Exit::Clean);

        let replica = ReplicaId(self.random.number());
        let result = self.save(node, |files| {
            files.replica = replica;
            files.is_moved = false;
        });
        if result.is_ok() {
            self.totals.count("new replica ids");
            if let Some(peer) = separation.peer
                && self.save(node, |files| files.peer = peer).is_ok()
            {
                self.totals.count("new peer ids");
            }
        }
        self.start(node);
    }
}
