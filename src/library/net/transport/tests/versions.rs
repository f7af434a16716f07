//! What peers of this and of other versions of the sync protocol can exchange with a node.

use consilience_crdt::model::Versions;
use libp2p::StreamProtocol;
use libp2p::gossipsub::IdentTopic;
use libp2p_stream::OpenStreamError;

use super::*;
use crate::net::transport::gossip::message::{Message, Payload, decode};
use crate::process::PeerState;

const LIMIT: Duration = Duration::from_secs(60);
const SPACE: &str = "space";

/// The topics of [`SPACE`] that the protocol defines, derived without the node's code.
fn topics(ticket: &Ticket) -> [IdentTopic; 3] {
    [1, 2, 3].map(|set| {
        let key = blake3::derive_key(&format!("consilience {set} topics"), &ticket.key.0);
        IdentTopic::new(&blake3::keyed_hash(&key, SPACE.as_bytes()).to_hex()[..32])
    })
}

/// A gossip message with the first event of a new actor, which creates `pattern`.
fn message(pattern: &str) -> Vec<u8> {
    let store = Store::in_memory().unwrap();
    store.space(SPACE).unwrap().cite(pattern, ["e"]).unwrap();
    let space = SpaceName::new(SPACE).unwrap();
    let writer = store.local().unwrap().writer.clone();
    let events = writer.run(&space, |replica| replica.events_since(&Versions::new()));
    codec::encode(&Message::Events(events.unwrap().unwrap()))
}

fn has(store: &Store, pattern: &str) -> bool {
    store.space(SPACE).unwrap().get(pattern).unwrap().is_some()
}

/// A peer that subscribes to all [`topics`], and never pulls or answers a pull.
struct Peer {
    swarm: Swarm<Behaviour>,
    _incoming: libp2p_stream::IncomingStreams,
    /// The topics that the node has announced.
    subscriptions: Vec<gossipsub::TopicHash>,
    /// The topic and the pattern of each event that has arrived.
    events: Vec<(gossipsub::TopicHash, String)>,
}

impl Peer {
    fn connect(ticket: &Ticket, protocol: StreamProtocol) -> Self {
        let mut swarm = member(ticket, &Keypair::generate_ed25519());
        let incoming = swarm.behaviour().streams.new_control().accept(protocol);
        for topic in topics(ticket) {
            let gossipsub = swarm.behaviour_mut().gossip.as_mut().unwrap();
            gossipsub.subscribe(&topic).unwrap();
        }
        Self {
            swarm,
            _incoming: incoming.unwrap(),
            subscriptions: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Runs the swarm for a moment.
    async fn run(&mut self) {
        while let Ok(event) = timeout(Duration::from_millis(5), self.swarm.next()).await {
            let Some(SwarmEvent::Behaviour(BehaviourEvent::Gossip(event))) = event else {
                continue;
            };
            match event {
                gossipsub::Event::Subscribed { topic, .. } => self.subscriptions.push(topic),
                gossipsub::Event::Message { message, .. } => {
                    if let Ok(Payload::Events(events)) = decode(&message.data) {
                        let patterns = events.iter().map(|event| event.pattern.to_string());
                        self.events
                            .extend(patterns.map(|pattern| (message.topic.clone(), pattern)));
                    }
                }
                _ => {}
            }
        }
    }

    async fn run_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Self) -> bool) {
        let running = async {
            while !is_done(self) {
                self.run().await;
            }
        };
        timeout(LIMIT, running).await.expect(what);
    }

    /// Returns whether the node was sent the message.
    fn publish(&mut self, topic: &IdentTopic, message: &[u8]) -> bool {
        let gossipsub = self.swarm.behaviour_mut().gossip.as_mut().unwrap();
        gossipsub.publish(topic.clone(), message).is_ok()
    }

    fn has_received(&self, pattern: &str) -> bool {
        self.events.iter().any(|(_, received)| received == pattern)
    }
}

/// A store of `fd9031db` publishes only on the set with the number of its disk format.
#[test]
fn a_node_receives_gossip_on_three_sets_of_topics_and_publishes_on_the_third() {
    let (store, ticket) = start();
    let space = store.space(SPACE).unwrap();
    let topics = topics(&ticket);

    runtime().block_on(async {
        let mut peer = Peer::connect(&ticket, PROTOCOL);
        for topic in &topics {
            let pattern = topic.to_string();
            let message = message(&pattern);
            peer.run_until("a subscription", |peer| peer.publish(topic, &message))
                .await;
            peer.run_until("the event", |_| has(&store, &pattern)).await;
        }

        space.cite("own", ["e"]).unwrap();
        peer.run_until("the node's event", |peer| peer.has_received("own"))
            .await;
        assert_eq!(peer.events, [(topics[2].hash(), "own".into())]);
    });
}

#[test]
fn a_peer_with_another_protocol_exchanges_nothing_and_needs_an_upgrade() {
    let (store, ticket) = start();
    let space = store.space(SPACE).unwrap();
    let topic = &topics(&ticket)[2];
    let name =
        |version| StreamProtocol::try_from_owned(format!("/consilience/sync/{version}")).unwrap();

    runtime().block_on(async {
        let mut outdated = Peer::connect(&ticket, name(8));
        let id = outdated.swarm.local_peer_id().to_string();
        let needs_upgrade = || {
            let peers = store.cluster().peers().unwrap();
            let mut outdated = peers.iter().filter(|peer| peer.id == id);
            outdated.any(|peer| peer.state == PeerState::NeedsUpgrade)
        };
        outdated.run_until("the report", |_| needs_upgrade()).await;

        for version in 1..=8 {
            let mut control = outdated.swarm.behaviour().streams.new_control();
            tokio::select! {
                opened = control.open_stream(ticket.peer, name(version)) => {
                    assert!(matches!(opened, Err(OpenStreamError::UnsupportedProtocol(_))));
                }
                () = outdated.run_until("an answer", |_| false) => {}
            }
        }

        // A current peer shows that gossip flows meanwhile, and has its own forwarded.
        let mut current = Peer::connect(&ticket, PROTOCOL);
        let forwarded = message("forwarded");
        current
            .run_until("a subscription", |peer| peer.publish(topic, &forwarded))
            .await;
        current
            .run_until("the event", |_| has(&store, "forwarded"))
            .await;
        space.cite("own", ["e"]).unwrap();
        current
            .run_until("the node's event", |peer| peer.has_received("own"))
            .await;

        let refused = message("refused");
        for _ in 0..40 {
            outdated.publish(topic, &refused);
            outdated.run().await;
        }
        assert_eq!(outdated.events, []);
        assert_eq!(outdated.subscriptions, []);
        assert!(!has(&store, "refused") && needs_upgrade());
    });
}
