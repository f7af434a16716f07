//! The outbound sync stream of a link, on which this node pulls and sends control messages.
//!
//! Pulls run one at a time, in the order that the state machine requests them. Each step of the
//! sync [`Client`] runs on the writer thread. A failed stream is reopened with exponential backoff.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::mem::take;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use futures::AsyncReadExt;
use libp2p::PeerId;
use libp2p_stream::{Control, OpenStreamError};
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::time::{sleep_until, timeout};

use super::channel::{Channel, FRAME_TIMEOUT, Fault, Shared, sleep_after_failures};
use super::sync::PROTOCOLS;
use crate::model::SpaceName;
use crate::net::proto::wire::{ControlMessage, Hello, StreamMessage};
use crate::net::proto::{Input, Pulled};
use crate::replica::{Client, Next, Outcome, Request, Response};
use crate::writer::SpaceReplica;

/// The timeout for opening a stream, because libp2p can lose one without reporting an error.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a catch-up may run before a waiting one preempts it. The next attempt gets twice as
/// long and reuses the data received so far, so a slow peer finishes without starving the others.
const CATCH_UP_TURN: Duration = Duration::from_secs(10);
const CATCH_UP_TURN_MAX: Duration = Duration::from_secs(80);

/// The work that is queued for the outbound stream to one peer.
pub struct Inbox {
    pub pulls: mpsc::Receiver<SpaceName>,
    pub messages: mpsc::Receiver<ControlMessage>,
}

/// Runs the outbound stream to one peer, and reopens it after failures, until the task is aborted.
pub async fn run(shared: Shared, peer: PeerId, mut control: Control, mut inbox: Inbox) {
    let mut failures = 0;
    let mut turn = CATCH_UP_TURN;
    loop {
        failures += 1;
        if let Some(channel) = open(&shared, peer, &mut control).await {
            let mut hello = shared.hello.subscribe();
            hello.mark_changed();

            let mut puller = Puller {
                peer,
                channel,
                clients: BTreeMap::new(),
                hello,
                failures,
                turn,
                comparing: Duration::ZERO,
            };

            // Any result means that the stream has failed. `run` reports failed pulls itself.
            let _ = puller.run(&mut inbox).await;
            failures = puller.failures;
            turn = puller.turn;
        }
        sleep_after_failures(failures).await;
    }
}

/// Opens a stream with the newest protocol that the peer supports.
async fn open(shared: &Shared, peer: PeerId, control: &mut Control) -> Option<Channel> {
    for (protocol, version) in PROTOCOLS {
        if shared.writer.format() > version.format() {
            break;
        }
        match timeout(OPEN_TIMEOUT, control.open_stream(peer, protocol)).await {
            Ok(Ok(stream)) => {
                if let Some(level) = version.control_level() {
                    shared.report(Input::ControlStream(peer, level)).await;
                }
                return Some(Channel {
                    stream,
                    shared: shared.clone(),
                    version,
                });
            }
            Ok(Err(OpenStreamError::UnsupportedProtocol(_))) => {}
            _ => return None,
        }
    }
    shared.report(Input::Incompatible(peer)).await;
    None
}

/// The stream on which this node pulls.
struct Puller {
    peer: PeerId,
    channel: Channel,
    /// Kept between pulls, so that state which the peer already knows is not sent again.
    clients: BTreeMap<SpaceName, Client>,
    hello: watch::Receiver<Hello>,
    /// Consecutive failed streams, counting this one in advance. A successful pull resets it to 1.
    failures: u32,
    /// How long a catch-up may keep others waiting.
    turn: Duration,
    /// The time that the current pull has spent waiting for the peer to report differences.
    comparing: Duration,
}

/// The exclusive right to fetch whole patterns, which takes much memory. Required for catch-ups,
/// and for fetching missing embeddings and lost patterns.
struct CatchUpTurn {
    _permit: OwnedSemaphorePermit,
    /// After this time, a signal on `busy` preempts the catch-up.
    end: Instant,
    busy: watch::Receiver<()>,
}

impl Puller {
    /// Returns when the stream has failed.
    async fn run(&mut self, inbox: &mut Inbox) -> Result<(), Fault> {
        let mut unexpected = [0];
        loop {
            tokio::select! {
                _ = self.hello.changed() => self.send_hello().await?,
                Some(message) = inbox.messages.recv() => {
                    self.channel.send(StreamMessage::Control(message)).await?;
                }
                Some(space) = inbox.pulls.recv() => {
                    if self.pull_and_report(space).await.is_break() {
                        return Ok(());
                    }
                    self.failures = 1;
                }
                // The peer sends nothing without a request, so the stream has ended.
                _ = self.channel.stream.read(&mut unexpected) => return Ok(()),
            }
        }
    }

    /// Runs a pull and reports its result to the state machine. Breaks if the stream has failed.
    async fn pull_and_report(&mut self, space: SpaceName) -> ControlFlow<()> {
        let started = Instant::now();
        let outcome = match self.pull(&space).await {
            Ok(outcome) => Some(outcome),
            Err(fault) => {
                self.channel.shared.report_fault(self.peer, fault).await;
                None
            }
        };
        if let Some(Outcome::Busy) = outcome {
            self.channel.shared.busy.send_replace(());
        }

        let pulled = Pulled {
            peer: self.peer,
            space,
            started,
            comparing: take(&mut self.comparing),
            outcome,
        };
        self.channel.shared.report(Input::Pulled(pulled)).await;
        match outcome {
            Some(_) => ControlFlow::Continue(()),
            None => ControlFlow::Break(()),
        }
    }

    async fn send_hello(&mut self) -> Result<(), Fault> {
        let hello = self.hello.borrow_and_update().clone();
        let hello = self.channel.version.adapt(hello);
        self.channel.send(StreamMessage::Hello(hello)).await
    }

    async fn pull(&mut self, space: &SpaceName) -> Result<Outcome, Fault> {
        let shared = self.channel.shared.clone();
        let mut client = self.clients.remove(space).unwrap_or_default();
        let mut catch_up = None;
        let start = |replica: &mut SpaceReplica| Ok((client.pull(replica)?, client));
        let (mut next, mut client) = self.channel.run(space, start).await?;

        // Set while a request to compare the replicas awaits its response.
        let mut compare_sent_at = None;
        loop {
            match next {
                Next::Wait => {}
                Next::Done(outcome) => {
                    self.clients.insert(space.clone(), client);
                    return Ok(outcome);
                }
                Next::Send(requests) => {
                    let is_pull = |request: &_| {
                        matches!(request, Request::Versions(_) | Request::Pull { .. })
                    };
                    if catch_up.is_none() && !requests.iter().all(is_pull) {
                        let Ok(permit) = shared.catch_up.clone().try_acquire_owned() else {
                            // The next pull starts with a new client.
                            return Ok(Outcome::Busy);
                        };
                        catch_up = Some(CatchUpTurn {
                            _permit: permit,
                            end: Instant::now() + self.turn,
                            busy: shared.busy.subscribe(),
                        });
                    }

                    if self.hello.has_changed().unwrap_or(false) {
                        self.send_hello().await?;
                    }
                    for request in requests {
                        if matches!(request, Request::Pull { .. } | Request::Compare { .. }) {
                            compare_sent_at = Some(Instant::now());
                        }
                        self.channel
                            .send(StreamMessage::Request(space.clone(), request))
                            .await?;
                    }
                }
            }

            let response = self.receive(&mut catch_up).await?;
            self.comparing += compare_sent_at
                .take()
                .map(|at| at.elapsed())
                .unwrap_or_default();
            let receive =
                |replica: &mut SpaceReplica| Ok((client.receive(replica, response)?, client));
            (next, client) = shared.run(space, receive).await?;
        }
    }

    /// Receives the next response. Fails if the catch-up is preempted first.
    async fn receive(&mut self, catch_up: &mut Option<CatchUpTurn>) -> Result<Response, Fault> {
        let preempted = async {
            let Some(CatchUpTurn { end, busy, .. }) = catch_up else {
                return pending().await;
            };
            sleep_until((*end).into()).await;
            let _ = busy.changed().await;
        };
        tokio::select! {
            response = self.channel.receive(FRAME_TIMEOUT) => response,
            () = preempted => {
                self.turn = CATCH_UP_TURN_MAX.min(self.turn * 2);
                Err(io::Error::other("the catch-up was preempted by another pull").into())
            }
        }
    }
}
