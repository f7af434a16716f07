//! The clone handshake. `proto/membership/clone_detection.rs` explains its purpose and assigns the
//! roles.
//!
//! Neighbors run it on a stream with [`PROTOCOL`]. libp2p does not connect a node to its own peer
//! id, so on such a connection the protocol takes the place of yamux. Each end sends a
//! [`Greeting`]. If they are clones, the one that yields then asks which of its events the other
//! has too, so that `replica/clones.rs` can move the remaining opinions to the new replica id.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use consilience_crdt::model::codec::Assembler;
use consilience_crdt::model::{ReplicaId, SpaceName, Versions};
use consilience_crdt::replica::VersionRow;
use futures::StreamExt;
use libp2p::identity::Keypair;
use libp2p::{PeerId, StreamProtocol};
use libp2p_stream::{Control, IncomingStreams};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::channel::{Fault, Shared, receive_frame, send, sleep_after_failures};
use super::event::{Event, EventSender, Handshake, Separation, Socket};
use crate::concurrency::lock;
use crate::net::proto::membership::clone_detection::{Greeter, Greeting, Role};
use crate::net::proto::wire::peer_id_as_text;
use crate::net::proto::{Counterpart, Encounter};
use crate::writer::{Own, milliseconds};

pub const PROTOCOL: StreamProtocol = StreamProtocol::new("/consilience/copy/1");
/// The time allowed for each message. The other end may first have to read all its patterns.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a handshake with a peer is attempted.
const ATTEMPTS: u32 = 6;
/// The most version vector rows in one request, so that it fits in one frame.
const ROWS_MAX: usize = 8192;

/// A request from the clone that yields. The response is a list of [`VersionRow`]s.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Asks which of these events the other clone has too.
    InCommon(SpaceName, Versions),
    /// Announces the sender's new peer id. The response is empty.
    NewId(#[serde(with = "peer_id_as_text")] PeerId),
}

/// How a handshake ended, with the new ids if this node yielded.
type Ending = (Encounter, Option<Separation>);

/// Runs the handshakes of one node.
pub struct Handshakes {
    shared: Shared,
    greeter: Mutex<Greeter>,
    started: Instant,
}

/// Forwards the handshake streams that peers open.
pub async fn accept(mut incoming: IncomingStreams, events: EventSender) {
    while let Some((peer, stream)) = incoming.next().await {
        let _ = events.send(Event::Handshake(Handshake {
            counterpart: Counterpart::Peer(peer),
            socket: Box::new(stream),
            release: None,
        }));
    }
}

impl Handshakes {
    pub fn new(shared: Shared) -> Self {
        let identity = shared.writer.identity();
        let greeter = Greeter::new(Greeting {
            is_moved: identity.is_moved,
            started: milliseconds(SystemTime::now()),
            nonce: 0,
            replica: identity.replica,
        });
        Self {
            shared,
            greeter: Mutex::new(greeter),
            started: Instant::now(),
        }
    }

    /// Opens a stream to a new neighbor and runs the handshake.
    ///
    /// Retries, because libp2p drops a stream that arrives right after another one.
    pub async fn initiate(self: Arc<Self>, peer: PeerId, mut control: Control) {
        let counterpart = Counterpart::Peer(peer);
        for failures in 1..=ATTEMPTS {
            let Ok(mut stream) = control.open_stream(peer, PROTOCOL).await else {
                return;
            };
            match self.exchange(&mut stream, &counterpart).await {
                Ok(ending) => return self.report(counterpart, ending, None),
                Err(error) => tracing::debug!(%error, "a clone handshake failed"),
            }
            sleep_after_failures(failures).await;
        }
    }

    /// Runs the handshake on a stream or connection that is already open.
    pub async fn run(self: Arc<Self>, mut handshake: Handshake) {
        match self
            .exchange(&mut *handshake.socket, &handshake.counterpart)
            .await
        {
            Ok(ending) => self.report(handshake.counterpart, ending, handshake.release),
            Err(error) => tracing::debug!(%error, "a clone handshake failed"),
        }
    }

    fn report(
        &self,
        counterpart: Counterpart,
        (encounter, separation): Ending,
        release: Option<oneshot::Sender<Encounter>>,
    ) {
        let _ = self.shared.events.send(Event::Encounter {
            counterpart,
            encounter,
            separation: separation.map(Box::new),
            release,
        });
    }

    async fn exchange(
        &self,
        socket: &mut dyn Socket,
        counterpart: &Counterpart,
    ) -> Result<Ending, Fault> {
        let shares_peer_id = matches!(counterpart, Counterpart::SamePeerId(_));
        let nonce = getrandom::u64().map_err(|error| Fault::Store(error.to_string()))?;
        let sent = lock(&self.greeter).greet(counterpart, nonce);
        let sent = sent.with_uptime(self.started.elapsed());
        send(socket, sent, MESSAGE_TIMEOUT).await?;
        let received: Greeting = receive(socket).await?;

        let role = lock(&self.greeter).role(counterpart, sent, received);
        Ok(match role {
            Role::Loopback => (Encounter::Loopback, None),
            Role::Distinct => (Encounter::Distinct(received.replica), None),
            Role::Keep => (self.answer_requests(socket, shares_peer_id).await?, None),
            Role::Yield => {
                let separation = self.separate(socket, received.replica, shares_peer_id);
                (Encounter::Yielded, Some(separation.await?))
            }
        })
    }

    /// Plays the part of the clone that yields.
    async fn separate(
        &self,
        socket: &mut dyn Socket,
        other: ReplicaId,
        shares_peer_id: bool,
    ) -> Result<Separation, Fault> {
        let mut in_common = BTreeMap::new();
        let mut spaces = self.shared.writer.spaces();
        spaces.retain(|space| !space.is_local());
        for space in spaces {
            let written = self
                .shared
                .run(&space, move |replica| replica.opinions_written_as(other))
                .await?;
            let rows: Vec<_> = written.into_iter().collect();

            let mut common = Vec::new();
            for chunk in rows.chunks(ROWS_MAX) {
                let request = Request::InCommon(space.clone(), chunk.iter().copied().collect());
                send(socket, request, MESSAGE_TIMEOUT).await?;
                common.extend(receive::<Vec<VersionRow>>(socket).await?);
            }
            in_common.insert(space, common);
        }

        let identity = shares_peer_id.then(Keypair::generate_ed25519);
        if let Some(identity) = &identity {
            let request = Request::NewId(identity.public().to_peer_id());
            send(socket, request, MESSAGE_TIMEOUT).await?;
            receive::<Vec<VersionRow>>(socket).await?;
        }
        Ok(Separation {
            other,
            own: Some(Own::NotIn(in_common)),
            identity,
        })
    }

    /// Plays the part of the clone that keeps its ids.
    async fn answer_requests(
        &self,
        socket: &mut dyn Socket,
        shares_peer_id: bool,
    ) -> Result<Encounter, Fault> {
        loop {
            match receive(socket).await {
                Ok(Request::InCommon(space, events)) => {
                    let mut common = Vec::new();
                    if self.shared.writer.space(&space).is_some() {
                        common = self
                            .shared
                            .run(&space, move |replica| replica.in_common(&events))
                            .await?;
                    }
                    send(socket, common, MESSAGE_TIMEOUT).await?;
                }
                Ok(Request::NewId(peer)) => {
                    send(socket, Vec::<VersionRow>::new(), MESSAGE_TIMEOUT).await?;
                    return Ok(Encounter::Kept(Some(peer)));
                }
                // A clone with its own peer id closes the stream after its last request.
                Err(Fault::Connection(_)) if !shares_peer_id => return Ok(Encounter::Kept(None)),
                Err(fault) => return Err(fault),
            }
        }
    }
}

/// Receives a message that must fit in one frame.
async fn receive<T: Serialize + DeserializeOwned>(socket: &mut dyn Socket) -> Result<T, Fault> {
    let frame = receive_frame(socket, MESSAGE_TIMEOUT, MESSAGE_TIMEOUT).await?;
    Assembler::default()
        .push(&frame)?
        .ok_or_else(|| Fault::Peer("a message is too long".into()))
}
