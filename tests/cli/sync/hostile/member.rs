//! A peer that has the cluster key and sends arbitrary messages for a test.

#![expect(
    unreachable_code,
    reason = "`derive(NetworkBehaviour)` generates code for uninhabited event types"
)]

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use futures::{AsyncReadExt, AsyncWriteExt, StreamExt};
use libp2p::core::upgrade::Version;
use libp2p::identity::Keypair;
use libp2p::pnet::{PnetConfig, PreSharedKey};
use libp2p::swarm::{NetworkBehaviour, SwarmEvent};
use libp2p::{
    Multiaddr, PeerId, Stream, StreamProtocol, SwarmBuilder, Transport, identify, noise, ping, tcp,
    yamux,
};
use libp2p_stream::{Control, IncomingStreams};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use super::wire::{
    Request, VERSION, decode, hello_with, protocol, requested, response, subscription,
};
use super::{LIMIT, SPACE};

const GOSSIP: StreamProtocol = StreamProtocol::new("/meshsub/1.1.0");

/// The contents of a ticket, and the version of the sync protocol to use.
#[derive(Clone)]
pub struct Target {
    pub key: Vec<u8>,
    pub address: Multiaddr,
    pub version: u32,
}

impl Target {
    pub fn new(key_file: &Path, address: &str) -> Self {
        let text = fs::read_to_string(key_file).unwrap();
        let digits = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
        Self {
            key: (0..64).step_by(2).map(digits).collect(),
            address: address.parse().unwrap(),
            version: VERSION,
        }
    }

    /// The gossip topic for new events in the space.
    pub fn topic(&self) -> String {
        self.topic_of(SPACE)
    }

    /// The gossip topic for new events in all spaces.
    pub fn shared_topic(&self) -> String {
        self.topic_of("")
    }

    fn topic_of(&self, space: &str) -> String {
        let key = blake3::derive_key("consilience 1 topics", &self.key);
        blake3::keyed_hash(&key, space.as_bytes()).to_hex()[..32].to_owned()
    }

    /// The gossip topic for new entries in the member list.
    pub fn topic_of_members(&self) -> String {
        self.topic_of(&self.member_list())
    }

    /// The name of the space with the member list.
    pub fn member_list(&self) -> String {
        let cluster = blake3::hash(&blake3::derive_key("consilience 1 members", &self.key));
        format!(".consilience-members-{}", &cluster.to_hex()[..32])
    }

    /// Connects a new peer.
    pub async fn connect(&self) -> io::Result<Member> {
        self.connect_with_pause(None).await
    }

    /// Like [`Target::connect`], but pauses after both ends have proved that they have the key. The
    /// pause begins when another task also waits at the barrier, and ends when it does so again.
    pub async fn connect_with_pause(&self, pause: Option<Arc<Barrier>>) -> io::Result<Member> {
        let key = blake3::derive_key("consilience 1 pre-shared key", &self.key);
        let tcp = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true));
        let private = tcp.and_then(move |socket, _| async move {
            let socket = PnetConfig::new(PreSharedKey::new(key))
                .handshake(socket)
                .await;
            let mut socket = socket.map_err(io::Error::other)?;
            socket.write_all(b"consilience sync").await?;
            socket.flush().await?;
            socket.read_exact(&mut [0; 16]).await?;
            if let Some(pause) = pause {
                pause.wait().await;
                pause.wait().await;
            }
            Ok::<_, io::Error>(socket)
        });
        let transport = |identity: &Keypair| {
            let noise = noise::Config::new(identity).unwrap();
            private
                .upgrade(Version::V1Lazy)
                .authenticate(noise)
                .multiplex(yamux::Config::default())
        };
        let protocols = |identity: &Keypair| Protocols {
            identify: identify::Behaviour::new(identify::Config::new(
                "/consilience/1".into(),
                identity.public(),
            )),
            ping: ping::Behaviour::default(),
            streams: libp2p_stream::Behaviour::new(),
        };
        let mut swarm = SwarmBuilder::with_new_identity()
            .with_tokio()
            .with_other_transport(transport)
            .unwrap()
            .with_behaviour(protocols)
            .unwrap()
            .with_swarm_config(|swarm| swarm.with_idle_connection_timeout(LIMIT))
            .build();
        let mut control = swarm.behaviour().streams.new_control();
        let pulls = control.accept(protocol(self.version)).unwrap();
        let mut gossip = control.accept(GOSSIP).unwrap();
        swarm.dial(self.address.clone()).unwrap();
        let victim = loop {
            match swarm.select_next_some().await {
                SwarmEvent::ConnectionEstablished { peer_id, .. } => break peer_id,
                // Both processes may have been too slow.
                SwarmEvent::OutgoingConnectionError { .. } => {
                    swarm.dial(self.address.clone()).unwrap();
                }
                _ => {}
            }
        };
        let mut connection = JoinSet::new();
        connection.spawn(async move {
            let mut open = Vec::new();
            loop {
                tokio::select! {
                    _ = swarm.select_next_some() => {}
                    Some((_, stream)) = gossip.next() => open.push(stream),
                }
            }
        });
        // Without gossip, the victim would close the connection after a while.
        let mut gossip = open(&mut control, victim, GOSSIP).await?;
        gossip.write_all(&subscription(&self.topic())).await?;
        Ok(Member {
            victim,
            version: self.version,
            control,
            pulls,
            gossip,
            _connection: connection,
        })
    }
}

/// The libp2p protocols that a member needs for the victim to pull from it.
#[derive(NetworkBehaviour)]
struct Protocols {
    identify: identify::Behaviour,
    ping: ping::Behaviour,
    streams: libp2p_stream::Behaviour,
}

/// A connected peer that has the cluster key and can send arbitrary messages.
pub struct Member {
    victim: PeerId,
    pub version: u32,
    control: Control,
    /// Streams that the victim opens to pull.
    pulls: IncomingStreams,
    /// The stream for sending gossip to the victim.
    pub gossip: Stream,
    /// Stops when the member is dropped.
    _connection: JoinSet<()>,
}

impl Member {
    /// Opens a stream on which the victim answers requests.
    pub async fn open(&mut self) -> io::Result<Stream> {
        open(&mut self.control, self.victim, protocol(self.version)).await
    }

    /// Sends bytes, and waits until the victim ends the stream.
    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut stream = self.open().await?;
        stream.write_all(bytes).await?;
        stream.flush().await?;
        stream.read_to_end(&mut Vec::new()).await.map(drop)
    }

    /// Waits until the victim pulls.
    pub async fn pulled(&mut self) -> io::Result<(Stream, Stream)> {
        self.offer(&[SPACE]).await
    }

    /// Offers spaces. Returns this member's stream, and the one on which the victim pulls.
    pub async fn offer(&mut self, spaces: &[&str]) -> io::Result<(Stream, Stream)> {
        let mut own = self.open().await?;
        own.write_all(&hello_with(spaces)).await?;
        own.flush().await?;
        let (_, stream) = self.pulls.next().await.ok_or(io::ErrorKind::NotConnected)?;
        Ok((own, stream))
    }

    /// Returns the number and hash of the last event that the victim has from each actor.
    pub async fn versions(&mut self) -> io::Result<Vec<(u64, u64, u32)>> {
        /// The root, the rows, and after a check the equal buckets.
        #[derive(Deserialize)]
        struct Pull(
            IgnoredAny,
            Vec<(u64, u64, u32)>,
            #[serde(default)] IgnoredAny,
        );

        let (_own, mut stream) = self.pulled().await?;
        let (_, message) = requested(&mut stream).await?;
        Ok(decode::<Request<Pull>>(&message)
            .remove("r")
            .unwrap()
            .1
            .remove("p")
            .unwrap()
            .1)
    }

    /// Answers the victim's requests until it closes the stream. `answer` receives the name and the
    /// body of each request, except for the question whether this peer is quarantined.
    pub async fn serve(
        &mut self,
        mut answer: impl FnMut(&str, &[u8]) -> Vec<u8>,
    ) -> io::Result<()> {
        let (_own, mut stream) = self.pulled().await?;
        let mut follows_pull = false;
        loop {
            let (name, request) = requested(&mut stream).await?;
            let bytes = if follows_pull && name == "g" {
                response("f", [0; 0])
            } else {
                answer(&name, &request)
            };
            follows_pull = name == "p";
            stream.write_all(&bytes).await?;
            stream.flush().await?;
        }
    }
}

async fn open(control: &mut Control, peer: PeerId, protocol: StreamProtocol) -> io::Result<Stream> {
    control
        .open_stream(peer, protocol)
        .await
        .map_err(io::Error::other)
}
