//! Stream multiplexing: yamux, with limits that `libp2p::yamux` does not expose.
//!
//! Without these limits, a peer can make this node buffer 1 GiB by delaying its ping replies, which
//! grows the receive windows as if the connection had a high latency.
//!
//! The upgrade to yamux is the first step that knows the remote peer id. It therefore also rejects
//! connections to the wrong peer, and diverts those with this node's own id to the clone handshake.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::{FutureExt, Shared};
use futures::{AsyncRead, AsyncWrite};
use libp2p::core::muxing::{StreamMuxer, StreamMuxerEvent};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, UpgradeInfo};
use libp2p::{Multiaddr, PeerId, StreamProtocol};
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};
use yamux::{Config, Connection, ConnectionError, Mode};

use super::clone_handshake;
use super::event::{Event, EventSender, Handshake, Socket};
use super::tap::{Direction, IoPoll, Tap, Tapped};
use crate::net::proto::links::address::{peer_of, without_peer};
use crate::net::proto::{Counterpart, Encounter, Input};

/// The most streams on one connection: a few for each protocol. Each can buffer 256 KiB.
const STREAMS_MAX: usize = 32;
/// The receive buffer limit of a connection, in bytes. Half covers the initial windows of all
/// streams, and half lets windows grow on connections with a high latency.
const BUFFER_MAX: usize = 16 * 1024 * 1024;

/// The time allowed for a graceful close. A dead connection can never flush its buffers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

const YAMUX: StreamProtocol = StreamProtocol::new("/yamux/1.0.0");

/// Upgrades an authenticated connection to a [`Muxer`], if it leads to the expected peer.
#[derive(Clone)]
pub struct Upgrade {
    pub events: EventSender,
    /// The peer at the other end.
    pub peer: PeerId,
    /// Whether `peer` is this node's own id, which means that the node has reached itself or a
    /// clone. Such a connection closes after the clone handshake.
    pub is_own: bool,
    /// The remote address, if the connection is outbound.
    pub dialed: Option<Multiaddr>,
}

/// A yamux connection with bounded buffers and a timeout for closing.
pub struct Muxer<C> {
    connection: Connection<C>,
    /// Streams that the peer has opened and libp2p has not yet accepted.
    inbound: VecDeque<yamux::Stream>,
    close_deadline: Option<Pin<Box<Sleep>>>,
    /// Dropped when this node closes the connection.
    open: Option<oneshot::Sender<()>>,
    closed: Closed,
}

/// Resolves when this node closes the connection.
type Closed = Shared<oneshot::Receiver<()>>;

/// A stream that fails when this node closes the connection. Plain yamux would leave its reader
/// waiting forever.
type Stream = Tapped<yamux::Stream, Closed>;

impl Tap for Closed {
    fn intercept(&mut self, result: IoPoll, _: Direction, context: &mut Context<'_>) -> IoPoll {
        if result.is_pending() && self.poll_unpin(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        result
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin> Muxer<C> {
    fn new(socket: C, mode: Mode) -> Self {
        let mut config = Config::default();
        config.set_max_num_streams(STREAMS_MAX);
        config.set_max_connection_receive_window(Some(BUFFER_MAX));
        let connection = Connection::new(socket, config, mode);
        let (open, closed) = oneshot::channel();

        Self {
            connection,
            inbound: VecDeque::new(),
            close_deadline: None,
            open: Some(open),
            closed: closed.shared(),
        }
    }
}

type Polled<T> = Poll<Result<T, ConnectionError>>;

impl<C: AsyncRead + AsyncWrite + Unpin> StreamMuxer for Muxer<C> {
    type Substream = Stream;
    type Error = ConnectionError;

    /// Returns a stream that [`Muxer::poll`] has queued. libp2p calls the two in turn.
    fn poll_inbound(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<Stream> {
        match self.inbound.pop_front() {
            Some(stream) => Poll::Ready(Ok(Tapped(stream, self.closed.clone()))),
            None => Poll::Pending,
        }
    }

    fn poll_outbound(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled<Stream> {
        let stream = ready!(self.connection.poll_new_outbound(context));
        Poll::Ready(stream.map(|stream| Tapped(stream, self.closed.clone())))
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled<()> {
        self.open = None;
        let deadline = self
            .close_deadline
            .get_or_insert_with(|| Box::pin(sleep(CLOSE_TIMEOUT)));
        if deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(ConnectionError::Io(io::ErrorKind::TimedOut.into())));
        }
        self.connection.poll_close(context)
    }

    /// Drives I/O for all streams.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled<StreamMuxerEvent> {
        let stream = ready!(self.connection.poll_next_inbound(context));
        let stream = stream.unwrap_or(Err(ConnectionError::Closed))?;
        // A peer can open and reset streams faster than they are accepted.
        if self.inbound.len() < STREAMS_MAX {
            self.inbound.push_back(stream);
        }

        // Yield to other connections before polling again.
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

type Upgraded<C> = Pin<Box<dyn Future<Output = io::Result<Muxer<C>>> + Send>>;

impl Upgrade {
    /// Fails unless the connection leads to another node, and to the one that was dialed.
    async fn run<C: Socket>(self, socket: C) -> io::Result<Muxer<C>> {
        let wrong_address = self
            .dialed
            .as_ref()
            .filter(|address| peer_of(address).is_some_and(|id| id != self.peer));
        if !self.is_own && wrong_address.is_none() {
            let mode = if self.dialed.is_some() {
                Mode::Client
            } else {
                Mode::Server
            };
            return Ok(Muxer::new(socket, mode));
        }

        let reason = if self.is_own {
            self.run_clone_handshake(socket).await.into()
        } else {
            format!("another peer answers there: {}", self.peer)
        };
        if let Some(address) = wrong_address.map(without_peer) {
            let input = Input::AddressReassigned {
                address,
                owner: self.peer,
            };
            let _ = self.events.send(Event::Input(input));
        }

        // Failing here affects only this address. If libp2p saw the wrong peer id, it would abort
        // the dials to all other addresses too.
        Err(io::Error::other(reason))
    }

    /// Hands the connection over to the clone handshake, and returns why it cannot be used.
    ///
    /// The handshake runs in its own task, because it can outlast the connection timeout.
    async fn run_clone_handshake(&self, socket: impl Socket) -> &'static str {
        let (release, encounter) = oneshot::channel();
        let _ = self.events.send(Event::Handshake(Handshake {
            counterpart: Counterpart::SamePeerId(self.dialed.as_ref().map(without_peer)),
            socket: Box::new(socket),
            release: Some(release),
        }));

        match encounter.await {
            Ok(Encounter::Kept(Some(_))) => {
                "a clone of this store was there and has taken new ids; try again"
            }
            Ok(Encounter::Yielded) | Err(_) => "a clone of this store is at that address",
            Ok(_) => "that is this node's own address",
        }
    }
}

impl UpgradeInfo for Upgrade {
    type Info = StreamProtocol;
    type InfoIter = [StreamProtocol; 1];

    fn protocol_info(&self) -> Self::InfoIter {
        if self.is_own {
            [clone_handshake::PROTOCOL]
        } else {
            [YAMUX]
        }
    }
}

impl<C: Socket> InboundConnectionUpgrade<C> for Upgrade {
    type Output = Muxer<C>;
    type Error = io::Error;
    type Future = Upgraded<C>;

    fn upgrade_inbound(self, socket: C, _: StreamProtocol) -> Self::Future {
        Box::pin(self.run(socket))
    }
}

impl<C: Socket> OutboundConnectionUpgrade<C> for Upgrade {
    type Output = Muxer<C>;
    type Error = io::Error;
    type Future = Upgraded<C>;

    fn upgrade_outbound(self, socket: C, _: StreamProtocol) -> Self::Future {
        Box::pin(self.run(socket))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::AsyncReadExt;
    use tokio::time::timeout;

    use super::*;

    /// A socket whose peer has vanished, and whose send buffer is full.
    struct Dead;

    impl AsyncRead for Dead {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for Dead {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &[u8],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    #[tokio::test]
    async fn a_dead_connection_is_closed() {
        let mut muxer = Muxer::new(Dead, Mode::Client);
        let closed = poll_fn(|context| Pin::new(&mut muxer).poll_close(context));
        assert!(timeout(5 * CLOSE_TIMEOUT, closed).await.unwrap().is_err());
    }

    #[tokio::test]
    async fn closing_a_connection_ends_its_streams() {
        let mut muxer = Muxer::new(Dead, Mode::Client);
        let open = poll_fn(|context| Pin::new(&mut muxer).poll_outbound(context));
        let mut stream = open.await.unwrap();
        let read = async { stream.read(&mut [0]).await };
        let close = poll_fn(|context| Pin::new(&mut muxer).poll_close(context));
        let (read, _) = tokio::join!(timeout(5 * CLOSE_TIMEOUT, read), close);
        assert!(read.unwrap().is_err());
    }
}
