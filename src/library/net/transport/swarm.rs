//! Builds the libp2p swarm: its transport stack, protocols and limits.
//!
//! A TCP connection is set up in three steps. Each layer of encryption covers all later steps.
//!
//! 1. libp2p's private network handshake: each end sends a 24-byte nonce, then encrypts everything
//!    with `XSalsa20`. [`ClusterKey`] derives the pre-shared key.
//! 2. Key confirmation: the dialer sends `consilience sync`, and the listener echoes it.
//! 3. Noise and yamux, negotiated as usual in libp2p. If both ends have the same peer id, the
//!    handshake in `clone_handshake.rs` replaces yamux.
//!
//! A node pulls from a peer once it has received the peer's `identify` message and its `Hello`. See
//! `sync.rs` for the sync streams, and `gossip.rs` for gossip.

#![expect(
    unreachable_code,
    reason = "`derive(NetworkBehaviour)` generates code for uninhabited event types"
)]

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::core::ConnectedPoint;
use libp2p::core::upgrade::Version;
use libp2p::gossipsub::{
    self, IdentityTransform, MaxCountSubscriptionFilter, MessageAuthenticity, TopicHash,
    TopicSubscriptionFilter, ValidationMode,
};
use libp2p::identity::Keypair;
use libp2p::multiaddr::Protocol;
use libp2p::pnet::{PnetConfig, PnetOutput, PreSharedKey};
use libp2p::swarm::NetworkBehaviour;
use libp2p::swarm::behaviour::toggle::Toggle;
use libp2p::{Multiaddr, Swarm, SwarmBuilder, Transport, identify, mdns, noise, ping, tcp};
use tokio::sync::{oneshot, watch};

use super::event::{EventSender, Socket};
use super::gate::Gate;
use super::gossip::guard::Guard;
use super::meter::{Counter, Meter};
use super::muxer::Upgrade;
use super::sync::AGENT;
use super::tap::Tapped;
use crate::concurrency::lock;
use crate::error::Result;
use crate::net::error::cannot_start;
use crate::net::proto::links::address::ADDRESSES_MAX;
use crate::net::proto::{ClusterKey, Keys, SUBSCRIBED_MAX, TopicSet};
use crate::net::settings::Settings;

/// The most established connections. An idle one takes about 100 KB, and a busy one up to 16 MiB
/// (see `muxer.rs`).
pub const CONNECTIONS_MAX: u32 = 128;
/// The most connections with a handshake in progress, in each direction.
const PENDING_MAX: u32 = 64;
/// The most inbound connections that have not yet proved that they hold the cluster key. Lower than
/// [`PENDING_MAX`], so that outsiders cannot lock members out.
const UNAUTHENTICATED_MAX: usize = 32;
/// A peer dials all addresses of this node in parallel before it settles on one connection. Two
/// more allow for a simultaneous dial, and for a stale connection from before a restart.
const CONNECTIONS_PER_PEER: u32 = 10;
const _: () = assert!(CONNECTIONS_PER_PEER as usize >= 2 + ADDRESSES_MAX);
/// A new connection must be authenticated within this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces libp2p's default, which closes connections without gossip after 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const PING_INTERVAL: Duration = Duration::from_secs(7);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of a gossip message. Larger ones would delay all gossip, and are cheaper to pull.
pub const GOSSIP_MESSAGE_MAX: usize = 48 * 1024;
/// The size limit of gossipsub's control messages. With the default of 16 KiB, gossip breaks down
/// at 300 messages per second.
const CONTROL_SIZE: usize = 256 * 1024;
/// Gossipsub applies this limit to its whole read buffer, which may include the start of the next
/// message. Exceeding it silently stops gossip on the connection.
const TRANSMIT_SIZE: usize = CONTROL_SIZE + 16 * 1024;
const _: () = assert!(TRANSMIT_SIZE >= GOSSIP_MESSAGE_MAX + 16 * 1024);
/// The most topics per peer. A node has its own topics and the shared one in each set. Twice that
/// leaves room for new subscriptions that overtake the end of the previous ones.
const TOPICS_MAX: usize = 2 * TopicSet::ALL.len() * (SUBSCRIBED_MAX + 1);
/// The most messages queued for a slow peer, at most 6 MiB. Pulls make up for dropped ones.
const QUEUE_MAX: usize = 128;
/// How long gossipsub remembers message ids. The default of 60 s would take too much memory.
const DUPLICATE_CACHE_TIME: Duration = Duration::from_secs(10);
/// The first encrypted bytes in each direction.
const GREETING: &[u8; 16] = b"consilience sync";
/// The length of a topic and of a message id, in bytes.
const TOPIC_LENGTH: usize = 32;
const MESSAGE_ID_LENGTH: usize = 16;

pub type Gossipsub =
    gossipsub::Behaviour<IdentityTransform, MaxCountSubscriptionFilter<TopicLength>>;

/// All protocols. The first two can refuse a connection before the others see it.
#[derive(NetworkBehaviour)]
pub struct Behaviour {
    pub limits: connection_limits::Behaviour,
    pub gate: Gate,
    pub identify: identify::Behaviour,
    pub ping: ping::Behaviour,
    pub gossip: Guard<Gossipsub>,
    /// Enabled later by `discovery.rs`.
    pub mdns: Toggle<mdns::tokio::Behaviour>,
    /// A second instance, because each handles only one IP version.
    pub mdns_v6: Toggle<mdns::tokio::Behaviour>,
    pub streams: libp2p_stream::Behaviour,
}

/// Creates the swarm. Must run inside a tokio runtime.
pub fn build(
    settings: &Settings,
    identity: Keypair,
    keys: watch::Receiver<Keys>,
    meter: Meter,
    events: EventSender,
) -> Result<Swarm<Behaviour>> {
    let own = identity.public().to_peer_id();
    let gossip = if settings.no_gossip {
        None
    } else {
        Some(build_gossipsub().map_err(cannot_start)?)
    };

    let swarm = SwarmBuilder::with_existing_identity(identity)
        .with_tokio()
        .with_other_transport(|identity| {
            let noise = noise::Config::new(identity)?;
            let tcp = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true));
            let unauthenticated = Unauthenticated::default();

            let private = tcp.and_then(move |socket, endpoint| {
                let key = connection_key(&keys.borrow(), &endpoint);
                let evicted = endpoint
                    .is_listener()
                    .then(|| unauthenticated.add(endpoint.get_remote_address()));
                unless_evicted(encrypt(socket, key, endpoint, meter.clone()), evicted)
            });

            let authenticated = private.upgrade(Version::V1Lazy).authenticate(noise);
            Ok(authenticated.multiplex_ext(move |peer, endpoint| Upgrade {
                events: events.clone(),
                peer: *peer,
                is_own: *peer == own,
                dialed: endpoint
                    .is_dialer()
                    .then(|| endpoint.get_remote_address().clone()),
            }))
        })
        .map_err(cannot_start)?
        .with_behaviour(|identity| Behaviour::new(identity, gossip))
        .map_err(cannot_start)?
        .with_swarm_config(|swarm| swarm.with_idle_connection_timeout(IDLE_TIMEOUT))
        .with_connection_timeout(HANDSHAKE_TIMEOUT)
        .build();
    Ok(swarm)
}

/// Selects the key for a new connection. During a join, dials use the key of the new cluster.
fn connection_key(keys: &Keys, endpoint: &ConnectedPoint) -> ClusterKey {
    match &keys.joining {
        Some(joining) if endpoint.is_dialer() => joining.clone(),
        _ => keys.current.clone(),
    }
}

/// Runs a handshake, and aborts it if `evicted` resolves first.
async fn unless_evicted<S>(
    handshake: impl Future<Output = io::Result<S>>,
    evicted: Option<oneshot::Receiver<()>>,
) -> io::Result<S> {
    let Some(evicted) = evicted else {
        return handshake.await;
    };
    tokio::select! {
        socket = handshake => socket,
        _ = evicted => Err(io::Error::other("too many unauthenticated connections")),
    }
}

/// Inbound connections that have not yet proved that they hold the cluster key, oldest first.
#[derive(Clone, Default)]
struct Unauthenticated(Arc<Mutex<VecDeque<PendingConnection>>>);

struct PendingConnection {
    ip: Option<Protocol<'static>>,
    /// Dropping this aborts the handshake.
    keep_alive: oneshot::Sender<()>,
}

impl Unauthenticated {
    /// Registers a connection, which must be closed when the returned receiver resolves.
    ///
    /// At the limit, this evicts the oldest connection of the IP address that has the most.
    fn add(&self, from: &Multiaddr) -> oneshot::Receiver<()> {
        let (keep_alive, evicted) = oneshot::channel();
        let ip = from.iter().next().map(Protocol::acquire);

        let mut pending = lock(&self.0);
        pending.retain(|connection| !connection.keep_alive.is_closed());
        if pending.len() >= UNAUTHENTICATED_MAX {
            let count_same_ip = |index: &usize| {
                let ip = &pending[*index].ip;
                pending.iter().filter(|other| other.ip == *ip).count()
            };
            // `max_by_key` returns the last maximum, which in reverse order is the oldest.
            if let Some(oldest) = (0..pending.len()).rev().max_by_key(count_same_ip) {
                pending.remove(oldest);
            }
        }

        pending.push_back(PendingConnection { ip, keep_alive });
        evicted
    }
}

/// Encrypts a connection with the cluster key, and confirms that both ends have the same key.
///
/// The listener verifies the greeting before it replies, so an outsider receives only the nonce.
async fn encrypt<S: Socket>(
    socket: S,
    key: ClusterKey,
    endpoint: ConnectedPoint,
    meter: Meter,
) -> io::Result<PnetOutput<Tapped<S, Arc<Counter>>>> {
    let encryption = PnetConfig::new(PreSharedKey::new(key.pre_shared_key()));
    let counter = Arc::new(Counter::new(key));
    let socket = Tapped(socket, counter.clone());
    let mut socket = encryption
        .handshake(socket)
        .await
        .map_err(io::Error::other)?;

    if endpoint.is_dialer() {
        send_greeting(&mut socket).await?;
        expect_greeting(&mut socket).await?;
    } else {
        expect_greeting(&mut socket).await?;
        send_greeting(&mut socket).await?;
    }

    meter.add(&endpoint, &counter);
    Ok(socket)
}

async fn send_greeting(socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    socket.write_all(GREETING).await?;
    socket.flush().await
}

async fn expect_greeting(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let mut greeting = [0; GREETING.len()];
    if socket.read_exact(&mut greeting).await.is_err() || greeting != *GREETING {
        return Err(io::Error::other(
            "the node there has another cluster key, or is busy: try again, compare the key \
             files, or join it with a new ticket",
        ));
    }
    Ok(())
}

impl Behaviour {
    fn new(keypair: &Keypair, gossip: Option<Gossipsub>) -> Self {
        let limits = ConnectionLimits::default()
            .with_max_pending_incoming(Some(PENDING_MAX))
            .with_max_pending_outgoing(Some(PENDING_MAX))
            .with_max_established_per_peer(Some(CONNECTIONS_PER_PEER))
            .with_max_established(Some(CONNECTIONS_MAX));
        let identify = identify::Config::new("/consilience/1".into(), keypair.public())
            .with_agent_version(AGENT.into())
            .with_hide_listen_addrs(true) // see `LocalAddresses::announce`
            .with_cache_size(0);
        let ping = ping::Config::new()
            .with_interval(PING_INTERVAL)
            .with_timeout(PING_TIMEOUT);
        Self {
            limits: connection_limits::Behaviour::new(limits),
            gate: Gate::default(),
            identify: identify::Behaviour::new(identify),
            ping: ping::Behaviour::new(ping),
            gossip: Guard::new(gossip),
            mdns: None.into(),
            mdns_v6: None.into(),
            streams: libp2p_stream::Behaviour::new(),
        }
    }
}

fn build_gossipsub() -> Result<Gossipsub, Box<dyn std::error::Error>> {
    let config = gossipsub::ConfigBuilder::default()
        .max_transmit_size(TRANSMIT_SIZE)
        .max_control_message_size(CONTROL_SIZE)
        .connection_handler_queue_len(QUEUE_MAX)
        // Connections are authenticated, so messages need no signature.
        .validation_mode(ValidationMode::Anonymous)
        // Malformed messages are not forwarded.
        .validate_messages()
        .message_id_fn(|message| {
            let mut hasher = blake3::Hasher::new();
            hasher
                .update(message.topic.as_str().as_bytes())
                .update(&message.data);
            gossipsub::MessageId::new(&hasher.finalize().as_bytes()[..MESSAGE_ID_LENGTH])
        })
        // A small mesh limits the number of duplicates that each node receives.
        .mesh_n(2)
        .mesh_n_low(2)
        .mesh_n_high(5)
        .mesh_outbound_min(0)
        // The few nodes that such a mesh misses hear of a message once from several neighbors.
        .history_gossip(1)
        .gossip_lazy(3)
        // IDONTWANT would go to the same peers as the message, at the same time.
        .idontwant_message_size_threshold(TRANSMIT_SIZE)
        .heartbeat_interval(Duration::from_millis(700))
        .heartbeat_initial_delay(Duration::from_millis(100))
        .duplicate_cache_time(DUPLICATE_CACHE_TIME)
        // A node's own messages can come back after a restart, through no fault of the sender.
        .allow_self_origin(true)
        .build()?;

    let filter = MaxCountSubscriptionFilter {
        filter: TopicLength,
        max_subscribed_topics: TOPICS_MAX,
        max_subscriptions_per_request: TOPICS_MAX,
    };
    Ok(Gossipsub::new_with_subscription_filter(
        MessageAuthenticity::Anonymous,
        config,
        filter,
    )?)
}

/// Rejects topics of the wrong length, so that a peer cannot fill memory with long ones.
pub struct TopicLength;

impl TopicSubscriptionFilter for TopicLength {
    fn can_subscribe(&mut self, topic: &TopicHash) -> bool {
        topic.as_str().len() == TOPIC_LENGTH
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn one_address_cannot_push_out_the_others() {
        let unauthenticated = Unauthenticated::default();
        let [hostile, honest] = ["/ip4/192.0.2.1/tcp/1", "/ip4/192.0.2.2/tcp/1"];
        let mut member = unauthenticated.add(&honest.parse().unwrap());
        let mut others: Vec<_> = (0..100)
            .map(|_| unauthenticated.add(&hostile.parse().unwrap()))
            .collect();
        assert_eq!(member.try_recv(), Err(TryRecvError::Empty));
        let states: Vec<_> = others.iter_mut().map(oneshot::Receiver::try_recv).collect();
        let is_open = |state: &&_| **state == Err(TryRecvError::Empty);
        assert_eq!(
            states.iter().filter(is_open).count(),
            UNAUTHENTICATED_MAX - 1
        );
        assert_eq!(
            states[99],
            Err(TryRecvError::Empty),
            "the oldest ones end first"
        );
    }
}
