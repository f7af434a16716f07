//! The inbound sync stream of a link, on which a peer pulls and sends control messages.
//!
//! Greetings and control messages go to the state machine. Requests go to a sync [`Server`] on the
//! writer thread, which produces each response only after the previous one has been sent.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::mem::take;
use std::time::{Duration, Instant};

use futures::StreamExt;
use libp2p::PeerId;
use libp2p_stream::IncomingStreams;
use tokio::sync::OwnedSemaphorePermit;

use super::channel::{Channel, Fault, Shared};
use super::event::Event;
use super::sync::Version;
use crate::model::SpaceName;
use crate::net::proto::wire::StreamMessage;
use crate::net::proto::{Comparison, Input};
use crate::replica::{Request, Response, Server};
use crate::writer::SpaceReplica;

/// The timeout for the next request. A peer that is up to date may send none.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// Forwards the streams that peers open with one version of the protocol.
///
/// Returns, and so stops offering the protocol, once the store uses a newer format.
pub async fn accept(mut incoming: IncomingStreams, shared: Shared, version: Version) {
    while shared.writer.format() <= version.format()
        && let Some((peer, stream)) = incoming.next().await
    {
        // This must not wait, because libp2p drops a stream while another one is unclaimed. If the
        // queue is full, the peer tries again.
        let event = Event::SyncStream {
            peer,
            stream,
            version,
        };
        let _ = shared.reports.try_send(event);
    }
}

/// Answers the requests of a peer until its stream ends.
pub async fn serve(peer: PeerId, channel: Channel) {
    let mut responder = Responder {
        peer,
        channel,
        spaces: BTreeMap::new(),
    };
    let Err(fault) = responder.run().await;
    responder.channel.shared.report_fault(peer, fault).await;
}

/// The stream on which a peer pulls.
struct Responder {
    peer: PeerId,
    channel: Channel,
    spaces: BTreeMap<SpaceName, ServedSpace>,
}

/// The state of one space between requests.
#[derive(Default)]
struct ServedSpace {
    server: Server,
    /// One permit for each row by which the peer's version vector exceeds this node's.
    rows: Option<OwnedSemaphorePermit>,
}

impl ServedSpace {
    /// Grows the reservation in the shared row budget to at least `rows`.
    ///
    /// Fails if the budget is exhausted. This node still pulls from the peer, and the rows need no
    /// reservation once its own version vector has them.
    fn reserve_rows(&mut self, rows: usize, shared: &Shared) -> io::Result<()> {
        let reserved = self
            .rows
            .as_ref()
            .map_or(0, OwnedSemaphorePermit::num_permits);
        if rows <= reserved {
            return Ok(());
        }

        let additional = u32::try_from(rows - reserved).unwrap_or(u32::MAX);
        let Ok(mut permit) = shared.rows.clone().try_acquire_many_owned(additional) else {
            return Err(io::Error::other("too many unknown version vector rows"));
        };
        if let Some(earlier) = self.rows.take() {
            permit.merge(earlier);
        }
        self.rows = Some(permit);
        Ok(())
    }
}

/// The result of handling a request on the writer thread. Returns ownership of the server.
struct JobOutput {
    server: Server,
    response: Option<Response>,
    comparison: Option<Comparison>,
    unknown_rows: usize,
}

impl Responder {
    async fn run(&mut self) -> Result<Infallible, Fault> {
        loop {
            let message = self.channel.receive(FOREVER).await?;
            let peer = self.peer;
            let shared = &self.channel.shared;
            match message {
                StreamMessage::Hello(hello) => shared.report(Input::Hello(peer, hello)).await,
                StreamMessage::Control(message) => {
                    shared.report(Input::Control(peer, message)).await;
                }
                StreamMessage::Request(space, request) => self.answer(space, request).await?,
            }
        }
    }

    async fn answer(&mut self, space: SpaceName, request: Request) -> Result<(), Fault> {
        let mut state = self.spaces.remove(&space).unwrap_or_default();
        let channel = &mut self.channel;
        let at = Instant::now();
        if !channel.shared.hello.borrow().spaces.contains(&space) {
            return Err(
                io::Error::other("the peer asks for a space that is not replicated").into(),
            );
        }

        let mut server = take(&mut state.server);
        let has_answer = !matches!(request, Request::Versions(_));
        let is_pull = matches!(request, Request::Pull { .. });
        let receive = move |replica: &mut SpaceReplica| {
            server.receive(replica, request)?;
            let comparison = is_pull.then(|| Comparison::new(replica.versions(), server.client()));
            let unknown_rows = server
                .client()
                .dots
                .len()
                .saturating_sub(replica.versions().dots.len());
            let response = if has_answer {
                server.next(replica)?
            } else {
                None
            };
            Ok(JobOutput {
                server,
                response,
                comparison,
                unknown_rows,
            })
        };
        let JobOutput {
            mut server,
            mut response,
            comparison,
            unknown_rows,
        } = channel.run(&space, receive).await?;
        state.reserve_rows(unknown_rows, &channel.shared)?;

        if let Some(comparison) = comparison {
            let input = Input::Compared {
                peer: self.peer,
                space: space.clone(),
                at,
                comparison,
            };
            channel.shared.report(input).await;
        }

        while let Some(message) = response {
            channel.send(message).await?;
            (response, server) = channel
                .run(&space, |replica| Ok((server.next(replica)?, server)))
                .await?;
        }

        state.server = server;
        self.spaces.insert(space, state);
        Ok(())
    }
}
