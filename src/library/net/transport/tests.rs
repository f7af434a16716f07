//! Tests a real node against a bare libp2p swarm that plays the peer.

mod batches;
mod versions;

use std::time::Duration;

use consilience_crdt::model::{SpaceName, codec};
use consilience_crdt::replica::Request;
use futures::{AsyncReadExt, AsyncWriteExt, StreamExt};
use libp2p::identity::Keypair;
use libp2p::swarm::SwarmEvent;
use libp2p::{Swarm, gossipsub};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::clone_handshake;
use super::meter::Meter;
use super::swarm::{self, Behaviour, BehaviourEvent};
use super::sync::{COMPRESSION, PROTOCOL};
use crate::net::error::root_cause;
use crate::net::proto::membership::roster::{BATCH_MAX, Heartbeat};
use crate::net::proto::wire::{ControlMessage, Hello, StreamMessage};
use crate::net::proto::{Keys, SUBSCRIBED_MAX, Ticket};
use crate::net::settings::Settings;
use crate::process::PeerStatus;
use crate::{Config, Store};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Starts a node on the loopback interface, and returns it with a ticket for its cluster.
fn start() -> (Store, Ticket) {
    let store = Store::in_memory().unwrap();
    let ticket = connect(&store);
    (store, ticket)
}

fn connect(store: &Store) -> Ticket {
    let listen = vec!["/ip4/127.0.0.1/tcp/0".into()];
    store
        .cluster()
        .connect(Config {
            listen,
            ..Config::default()
        })
        .unwrap();
    store
        .cluster()
        .invite(&[])
        .unwrap()
        .as_str()
        .parse()
        .unwrap()
}

/// Builds a bare swarm with the cluster key, and dials the issuer of the ticket.
fn member(ticket: &Ticket, identity: &Keypair) -> Swarm<Behaviour> {
    let keys = watch::Sender::new(Keys {
        current: ticket.key.clone(),
        joining: None,
    });
    let settings = Settings::default();
    let (events, _) = mpsc::unbounded_channel();
    let mut swarm = swarm::build(
        &settings,
        identity.clone(),
        keys.subscribe(),
        Meter::default(),
        events,
    )
    .unwrap();
    swarm.dial(ticket.addresses[0].clone()).unwrap();
    swarm
}

/// Without a retry, a clone could go undetected and keep sharing its replica id.
#[test]
fn the_clone_handshake_is_retried_after_a_dropped_stream() {
    let (_store, ticket) = start();
    // The node with the higher id opens the stream.
    let mut identities = std::iter::repeat_with(Keypair::generate_ed25519);
    let identity = identities
        .find(|keypair| keypair.public().to_peer_id() < ticket.peer)
        .unwrap();

    let runtime = runtime();
    runtime.block_on(async {
        let mut swarm = member(&ticket, &identity);
        let mut control = swarm.behaviour().streams.new_control();
        let mut handshakes = control.accept(clone_handshake::PROTOCOL).unwrap().take(3);
        let retried = async { while handshakes.next().await.is_some() {} };
        tokio::select! {
            () = retried => {}
            () = async { loop { swarm.select_next_some().await; } } => {}
            () = sleep(Duration::from_secs(60)) => panic!("the handshake was not retried"),
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_connection_past_the_limit_is_refused() {
    let (_store, mut ticket) = start();
    runtime().block_on(async {
        // A node would close the connections that it does not need, so a bare swarm listens.
        let identity = Keypair::generate_ed25519();
        let mut listener = member(&ticket, &identity);
        listener
            .listen_on("/ip4/127.0.0.1/tcp/0".parse().unwrap())
            .unwrap();
        ticket.addresses = loop {
            if let SwarmEvent::NewListenAddr { address, .. } = listener.select_next_some().await {
                break vec![address];
            }
        };

        let refusal = 'dialing: loop {
            assert!(listener.network_info().num_peers() <= swarm::CONNECTIONS_MAX as usize);
            let mut dialer = member(&ticket, &Keypair::generate_ed25519());
            let id = *dialer.local_peer_id();
            tokio::spawn(async move { while dialer.next().await.is_some() {} });
            loop {
                match listener.select_next_some().await {
                    SwarmEvent::ConnectionEstablished { peer_id, .. } if peer_id == id => break,
                    SwarmEvent::IncomingConnectionError { error, .. } => break 'dialing error,
                    _ => {}
                }
            }
        };
        assert_eq!(listener.network_info().num_peers(), 128);
        let cause = root_cause(&refusal);
        assert!(cause.contains("at most 128"), "{cause}");
    });
}

/// Connects with the cluster key, and writes `bytes` to a sync stream. Returns when the node closes
/// the connection.
async fn send(ticket: &Ticket, identity: &Keypair, bytes: Vec<u8>) {
    let mut swarm = member(ticket, identity);
    let control = swarm.behaviour().streams.new_control();
    let peer = ticket.peer;
    loop {
        match swarm.select_next_some().await {
            SwarmEvent::ConnectionEstablished { .. } => {
                let mut control = control.clone();
                let bytes = bytes.clone();
                tokio::spawn(async move {
                    let mut stream = control.open_stream(peer, PROTOCOL).await?;
                    stream.write_all(&bytes).await?;
                    stream.flush().await?;
                    // Keeps the stream open until the connection ends.
                    stream.read_to_end(&mut Vec::new()).await?;
                    Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
                });
            }
            SwarmEvent::ConnectionClosed { .. } => return,
            _ => {}
        }
    }
}

#[test]
fn peers_receive_subscriptions_for_the_maximum_number_of_spaces() {
    let (store, ticket) = start();
    // The member list has the remaining topic.
    for i in 1..SUBSCRIBED_MAX {
        store.space(format!("s{i}")).unwrap();
    }

    let runtime = runtime();
    runtime.block_on(async {
        let mut swarm = member(&ticket, &Keypair::generate_ed25519());
        let mut control = swarm.behaviour().streams.new_control();
        let _incoming = control.accept(PROTOCOL).unwrap();
        let subscribed = async {
            let mut topics = 0;
            while topics < 3 * SUBSCRIBED_MAX {
                let event = swarm.select_next_some().await;
                if let SwarmEvent::Behaviour(BehaviourEvent::Gossip(event)) = event {
                    topics += usize::from(matches!(event, gossipsub::Event::Subscribed { .. }));
                }
            }
        };
        timeout(Duration::from_secs(60), subscribed)
            .await
            .expect("all topics");
    });
}

#[test]
fn a_peer_that_sends_malformed_data_must_wait() {
    let (store, ticket) = start();
    let frames = |message: &StreamMessage| codec::frames_with(message, COMPRESSION).concat();
    let space = SpaceName::new("default").unwrap();
    store.space(&space).unwrap();
    let request = Request::Compare {
        levels: 1,
        nodes: Vec::new(),
        digests: vec![7; 8],
    };
    let request = frames(&StreamMessage::Request(space, request));
    let hello = Hello {
        name: "x".repeat(1000),
        ..Hello::default()
    };
    let hello = frames(&StreamMessage::Hello(hello));
    let heartbeat = Heartbeat {
        node: 1,
        age: 0,
        events: 0,
        info_checksum: 0,
        is_lost: false,
    };
    let heartbeats = StreamMessage::Control(ControlMessage::Heartbeats {
        live_nodes: 0,
        heartbeats: vec![heartbeat; 2 * BATCH_MAX],
    });
    let messages = [
        (frames(&heartbeats), "too many heartbeats"),
        (vec![0xff; 6], "version"),
        (vec![0xff, 0xff, 0xff, 0xff, 1, 0], "too long"),
        (vec![1, 0, 0, 0, 1, 0, 7], "malformed"),
        (request, "wrong number of digests"),
        (hello, "name is too long"),
    ];

    let runtime = runtime();
    for (message, reason) in messages {
        let identity = Keypair::generate_ed25519();
        let id = identity.public().to_peer_id().to_string();
        let limit = Duration::from_secs(60);
        let send = || async { timeout(limit, send(&ticket, &identity, message.clone())).await };
        runtime.block_on(send()).expect("the connection is closed");
        let failure = || {
            let peer = store
                .cluster()
                .peers()
                .unwrap()
                .into_iter()
                .find(|peer| peer.id == id)
                .unwrap();
            peer.failure.unwrap()
        };
        let first = failure();
        assert!(
            first.starts_with("rejected for 10s") && first.contains(reason),
            "{first}"
        );
        runtime
            .block_on(send())
            .expect("the next connection is refused");
        assert_eq!(failure(), first);
    }
}
