//! The state machines of two honest nodes, one of which is linked to a hostile peer.
//!
//! Whatever the peer sends, its neighbor must not panic, and must not pass on anything for which
//! the second honest node would reject it.

use std::collections::VecDeque;
use std::time::{Duration, Instant, UNIX_EPOCH};

use consilience::net::PeerId;
use consilience::net::proto::wire::{ControlMessage, Hello, Offer};
use consilience::net::proto::{
    Action, ClusterKey, Connected, ConnectionId, Input, Job, JobResult, Now, OfferReceiver,
    OfferUpdate, Output, Saved, Setup, SpaceState, State, TICK,
};
use consilience_crdt::model::codec::Compression;
use consilience_crdt::model::{ReplicaId, SpaceName};

/// The numbers of the nodes. Only the honest ones have a state machine.
const VICTIM: u8 = 0;
const BYSTANDER: u8 = 1;
const HOSTILE: u8 = 2;

const KEY: ClusterKey = ClusterKey([1; 32]);

/// Fixed ids let the corpus refer to the nodes.
fn peer_id(node: u8) -> PeerId {
    const IDENTITY_MULTIHASH: [u8; 2] = [0, 1];
    PeerId::from_bytes(&[IDENTITY_MULTIHASH.as_slice(), &[node]].concat()).unwrap()
}

pub struct Overlay {
    nodes: Vec<State>,
    now: Now,
    /// Inputs that have yet to be handled, with the number of their node.
    queue: VecDeque<(u8, Input)>,
    /// The inbound stream from each node.
    streams: [OfferReceiver; 3],
}

impl Overlay {
    pub fn start() -> Self {
        let mut overlay = Self {
            nodes: Vec::new(),
            now: Now {
                instant: Instant::now(),
                wall: UNIX_EPOCH + Duration::from_secs(1 << 31),
            },
            queue: VecDeque::new(),
            streams: [0, 1, 2].map(OfferReceiver::new),
        };

        for (node, peer) in [(VICTIM, BYSTANDER), (BYSTANDER, VICTIM), (VICTIM, HOSTILE)] {
            overlay.link(node, peer);
        }
        overlay.add(VICTIM);
        overlay.add(BYSTANDER);
        overlay.receive_hello(Hello::default());
        overlay.receive_offer(Offer {
            changes: Vec::new(),
            is_complete: true,
        });
        overlay.wait(1);
        overlay
    }

    pub fn receive_hello(&mut self, hello: Hello) {
        self.handle(VICTIM, Input::Hello(peer_id(HOSTILE), hello));
    }

    pub fn receive_offer(&mut self, offer: Offer) {
        if let Ok(offer) = self.streams[usize::from(HOSTILE)].receive(offer) {
            self.handle(VICTIM, Input::Offer(peer_id(HOSTILE), offer));
        }
    }

    pub fn receive(&mut self, message: ControlMessage) {
        self.handle(VICTIM, Input::Control(peer_id(HOSTILE), message));
    }

    pub fn wait(&mut self, seconds: u64) {
        let end = self.now.instant + Duration::from_secs(seconds);
        while self.now.instant < end {
            self.now.instant += TICK;
            self.now.wall += TICK;
            self.handle(VICTIM, Input::Tick);
            self.handle(BYSTANDER, Input::Tick);
        }
    }

    /// Waits for a round of heartbeats, and asserts that the honest nodes still accept each other.
    pub fn check(mut self) {
        self.wait(11);
        for (node, other) in self.nodes.iter().zip([BYSTANDER, VICTIM]) {
            // These read all state that a peer can influence.
            node.placement(self.now);
            let peers = node.peers(self.now);

            let id = peer_id(other).to_string();
            let other = peers.iter().find(|peer| peer.id == id).unwrap();
            let failure = other.failure.as_deref().unwrap_or_default();
            assert!(!failure.contains("rejected"), "{failure}");
        }
    }

    fn add(&mut self, node: u8) {
        let setup = Setup {
            id: peer_id(node),
            replica: ReplicaId(node.into()),
            name: node.to_string(),
            key: KEY,
            entry_points: Vec::new(),
            space_filter: None,
            stored_spaces: vec![(SpaceName::new("space").unwrap(), SpaceState::Used)],
            saved: Saved::default(),
            seed: node.into(),
            disabled: None,
        };
        let (state, outputs) = State::start(setup, self.now);
        self.nodes.push(state);
        self.perform(node, outputs);
    }

    /// Queues the inputs with which a node learns of a new link.
    fn link(&mut self, node: u8, other: u8) {
        let peer = peer_id(other);
        let connection = ConnectionId(other.into());
        let inputs = [
            Input::Connected(Connected {
                peer,
                connection,
                remote: "/ip4/127.0.0.1/tcp/1".parse().unwrap(),
                dial: None,
                key: Some(KEY),
            }),
            Input::Accepted {
                peer,
                connection,
                listen_addresses: Vec::new(),
            },
            Input::OutboundStream(peer),
        ];
        self.queue.extend(inputs.map(|input| (node, input)));
    }

    /// Handles an input, and all inputs that follow from it.
    fn handle(&mut self, node: u8, input: Input) {
        self.queue.push_back((node, input));
        while let Some((node, input)) = self.queue.pop_front() {
            let outputs = self.nodes[usize::from(node)].handle(input, self.now);
            self.perform(node, outputs);
        }
    }

    /// Queues the messages between the honest nodes, and the event counts that heartbeats need.
    fn perform(&mut self, node: u8, outputs: Vec<Output>) {
        let other = if node == VICTIM { BYSTANDER } else { VICTIM };
        for output in outputs {
            self.queue.push_back(match output {
                Output::Network(Action::Offer(OfferUpdate::Hello(hello))) => {
                    (other, Input::Hello(peer_id(node), hello))
                }
                Output::Network(Action::Offer(OfferUpdate::Spaces(changes))) => {
                    let offer = self.streams[usize::from(node)].receive(Offer {
                        changes,
                        is_complete: true,
                    });
                    (other, Input::Offer(peer_id(node), offer.unwrap()))
                }
                Output::Network(Action::Send(to, message)) if to == peer_id(other) => {
                    let message = super::round_trip(&message, Compression::LZ4);
                    (other, Input::Control(peer_id(node), message))
                }
                Output::Store(Job::CountEvents(space)) => {
                    (node, Input::JobDone(JobResult::CountEvents(space, Ok(1))))
                }
                _ => continue,
            });
        }
    }
}
