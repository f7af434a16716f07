//! Framed messages on a stream to one peer, and the resources that all streams share.
//!
//! Frames are read and written with a timeout, so a stalled peer cannot hold resources forever.
//! Semaphores in [`Shared`] bound the memory that all peers together can make this node use.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::{self, Assembler, FRAME_MAX, HEADER};
use consilience_crdt::replica;
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use itertools::Itertools;
use libp2p::{PeerId, Stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::event::{Event, EventSender};
use super::sync::COMPRESSION;
use super::tap::Tapped;
use super::tap::activity::Activity;
use super::trace::UnreportedArrivals;
use crate::net::proto::backoff::back_off;
use crate::net::proto::{Input, Offered};
use crate::writer::{Replicas, SpaceReplica, Writer};

/// The time that a peer has to send or accept a frame, or to start a response. A frame holds up to
/// 256 KiB, so a connection must sustain 9 KB/s.
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// The most multi-frame messages that are reassembled at once. Each takes up to 4.3 MiB.
const LONG_MESSAGES_MAX: usize = 4;
/// The most batches that are answered in full at once. Each answer takes up to 1 MiB more than that
/// to a single request, until the peer has read it.
const FULL_BATCHES_MAX: usize = 8;
/// The most jobs from all peers that await the writer thread or a commit. Each result takes up to
/// 5.3 MiB, and a job cannot be cancelled when its stream ends.
const JOBS_MAX: usize = 8;
/// The most frames of pulled events that are decoded and await the writer thread. A frame typically
/// takes 0.5 MiB when decoded, and about 10 MiB if its events are tiny.
pub const DECODED_FRAMES_MAX: usize = 4;
/// The most gossip messages that await the writer thread. Together they take up to 10 MiB.
const GOSSIP_JOBS_MAX: usize = 64;
/// The most rows by which the version vectors of all peers may exceed this node's, about 23 MB.
pub const ROWS_MAX: usize = 1 << 19;

/// Why a stream has ended.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub enum Fault {
    /// The peer violated the protocol.
    Peer(String),
    /// The stream failed, timed out, or was abandoned by this node.
    Connection(#[from] io::Error),
    /// The local store failed.
    Store(String),
}

impl From<codec::Malformed> for Fault {
    fn from(error: codec::Malformed) -> Self {
        Self::Peer(error.to_string())
    }
}

impl From<crate::error::Error> for Fault {
    fn from(error: crate::error::Error) -> Self {
        Self::Store(error.to_string())
    }
}

impl From<replica::Error> for Fault {
    fn from(error: replica::Error) -> Self {
        match error {
            replica::Error::Malformed(_) | replica::Error::Unexpected(_) => {
                Self::Peer(error.to_string())
            }
            error => crate::error::Error::from(error).into(),
        }
    }
}

/// Handles and memory budgets that all stream tasks share.
#[derive(Clone)]
pub struct Shared {
    pub writer: Writer,
    /// The store's directory, unless the store is in memory.
    pub directory: Option<PathBuf>,
    pub events: EventSender,
    /// A bounded queue to the transport, which applies backpressure to peers.
    pub reports: mpsc::Sender<Event>,
    /// This node's description, and the spaces that peers may pull.
    pub offered: watch::Sender<Offered>,
    /// Tells the links to ask again about lost data.
    pub inquiries: watch::Sender<()>,
    pub arrivals: UnreportedArrivals,
    pub long_messages: Arc<Semaphore>,
    pub full_batches: Arc<Semaphore>,
    /// Allows one catch-up at a time, because it holds each pattern in memory, however large.
    pub catch_up: Arc<Semaphore>,
    pub rows: Arc<Semaphore>,
    pub jobs: Arc<Semaphore>,
    pub decoded_frames: Arc<Semaphore>,
    pub gossip: Arc<Semaphore>,
}

impl Shared {
    pub fn new(writer: Writer, events: EventSender, reports: mpsc::Sender<Event>) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Self {
            writer,
            directory: None,
            events,
            reports,
            offered: watch::Sender::default(),
            inquiries: watch::Sender::default(),
            arrivals: UnreportedArrivals::default(),
            long_messages: semaphore(LONG_MESSAGES_MAX),
            full_batches: semaphore(FULL_BATCHES_MAX),
            catch_up: semaphore(1),
            rows: semaphore(ROWS_MAX),
            jobs: semaphore(JOBS_MAX),
            decoded_frames: semaphore(DECODED_FRAMES_MAX),
            gossip: semaphore(GOSSIP_JOBS_MAX),
        }
    }

    /// Passes an input to the state machine.
    pub async fn report(&self, input: Input) {
        // This fails only when the network is stopping.
        let _ = self.reports.send(Event::Input(input)).await;
    }

    /// Logs why a stream has ended, and reports the peer if it was at fault.
    pub async fn report_fault(&self, peer: PeerId, fault: Fault) {
        match fault {
            Fault::Peer(reason) => self.report(Input::Misbehaved { peer, reason }).await,
            Fault::Connection(error) => tracing::debug!(%peer, %error, "a stream has ended"),
            Fault::Store(reason) => tracing::warn!(%peer, "cannot sync: {reason}"),
        }
    }

    /// Runs a job on the writer thread, and waits until its result is durable.
    pub async fn run<T: Send + 'static>(
        &self,
        space: &SpaceName,
        job: impl FnOnce(&mut SpaceReplica) -> Result<T, replica::Error> + Send + 'static,
    ) -> Result<T, Fault> {
        let space = space.clone();
        self.run_batch(move |replicas| Ok(job(replicas.get(&space)?)?))
            .await
    }

    /// Waits until the journal has every change that readers of the store may have seen.
    pub async fn flush_journal(&self) -> Result<(), Fault> {
        self.run_batch(|_| Ok(())).await
    }

    /// Like [`Shared::run`], for any number of spaces.
    pub async fn run_batch<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Replicas<'_>) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        self.run_then(job, |result| result).await?
    }

    /// Runs `job`, and passes its result to `on_commit` once it is durable. Both run on the writer
    /// thread, even if the stream ends in the meantime.
    pub async fn run_then<T: Send + 'static, U: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Replicas<'_>) -> T + Send + 'static,
        on_commit: impl FnOnce(T) -> U + Send + 'static,
    ) -> Result<U, Fault> {
        let permit = self
            .jobs
            .clone()
            .acquire_owned()
            .await
            .map_err(io::Error::other)?;
        let (done, result) = oneshot::channel();

        self.writer.submit_batch(job, move |result| {
            let _ = done.send(result.map(on_commit));
            drop(permit);
        });

        let ended = |_| Fault::Store("the writer thread has ended".into());
        Ok(result.await.map_err(ended)??)
    }
}

/// A sync stream to one peer.
pub struct Channel {
    pub stream: Tapped<Stream, Arc<Activity>>,
    pub shared: Shared,
}

impl Channel {
    pub async fn send<T: Serialize>(&mut self, message: T) -> Result<(), Fault> {
        self.send_all(vec![message]).await
    }

    /// Sends several messages, with one write for as many as fit in the size of a frame.
    pub async fn send_all<T: Serialize>(&mut self, messages: Vec<T>) -> Result<(), Fault> {
        // The messages are freed now, because the peer may read slowly.
        let frames = messages
            .into_iter()
            .flat_map(|message| codec::frames_with(&message, COMPRESSION))
            .coalesce(|mut first, second| {
                if first.len() + second.len() > FRAME_MAX {
                    return Err((first, second));
                }
                first.extend(second);
                Ok(first)
            })
            .collect();
        send_frames(&mut self.stream, frames, FRAME_TIMEOUT).await
    }

    /// Receives a message whose first byte must arrive within `limit`.
    pub async fn receive<T: Serialize + DeserializeOwned>(
        &mut self,
        mut limit: Duration,
    ) -> Result<T, Fault> {
        let mut assembler = Assembler::new(COMPRESSION);
        let mut permit = None;
        loop {
            let frame = receive_frame(&mut self.stream, limit, FRAME_TIMEOUT).await?;
            if let Some(message) = assembler.push(&frame)? {
                return Ok(message);
            }

            if permit.is_none() {
                let acquired = self.shared.long_messages.clone().acquire_owned().await;
                permit = Some(acquired.map_err(io::Error::other)?);
            }
            limit = FRAME_TIMEOUT;
        }
    }
}

/// Sends a message. The peer must accept each frame within `limit`.
pub async fn send<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin + ?Sized),
    message: T,
    limit: Duration,
) -> Result<(), Fault> {
    send_frames(stream, codec::frames(&message), limit).await
}

async fn send_frames(
    stream: &mut (impl AsyncWrite + Unpin + ?Sized),
    frames: Vec<Vec<u8>>,
    limit: Duration,
) -> Result<(), Fault> {
    for frame in frames {
        with_timeout(limit, stream.write_all(&frame)).await?;
    }
    Ok(with_timeout(limit, stream.flush()).await?)
}

/// Receives a frame. Its first byte must arrive within `first`. The remainder of the header, and
/// then the body, must each arrive within `rest`.
pub async fn receive_frame(
    stream: &mut (impl AsyncRead + Unpin + ?Sized),
    first: Duration,
    rest: Duration,
) -> Result<Vec<u8>, Fault> {
    let mut header = [0; HEADER];
    with_timeout(first, stream.read_exact(&mut header[..1])).await?;
    with_timeout(rest, stream.read_exact(&mut header[1..])).await?;

    let mut frame = header.to_vec();
    frame.resize(HEADER + codec::body_length(header)?, 0);
    with_timeout(rest, stream.read_exact(&mut frame[HEADER..])).await?;
    Ok(frame)
}

/// Waits before a stream is reopened, with exponential backoff.
pub async fn sleep_after_failures(failures: u32) {
    sleep(back_off(failures, getrandom::u32().unwrap_or_default())).await;
}

async fn with_timeout<T>(
    limit: Duration,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, step).await?
}
