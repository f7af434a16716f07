//! The inbound sync stream of a link, on which a peer pulls and sends control messages.
//!
//! Hellos, offers and control messages go to the state machine. Requests go to a sync [`Server`] on
//! the writer thread, which produces each response only after the previous one has been sent. The
//! exception is a batch, whose first responses, up to [`BATCH_BYTES`], come from one job.

mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::mem::take;
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{Request, Response, Server};
use futures::StreamExt;
use libp2p::PeerId;
use libp2p_stream::IncomingStreams;

use self::rows::{RowBudget, Rows};
use super::channel::{Channel, Fault, Shared};
use super::event::Event;
use super::inquiries;
use crate::net::proto::wire::{BATCH_BYTES, BATCH_SPACES_MAX, StreamMessage, response_size};
use crate::net::proto::{Comparison, Input, OfferReceiver, Tracker};
use crate::writer::Replicas;

/// The timeout for the next request. A peer that is up to date may send none.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);
/// A budget in bytes that any response uses up.
const FIRST_RESPONSE: usize = 1;
/// The budget of a batch while other peers have yet to read many full answers. It covers a whole
/// batch of spaces that are up to date.
const SHORT_BATCH_BYTES: usize = BATCH_BYTES / 15;

/// Forwards the sync streams that peers open.
pub async fn accept(mut incoming: IncomingStreams, shared: Shared) {
    while let Some((peer, stream)) = incoming.next().await {
        // This must not wait, because libp2p drops a stream while another one is unclaimed. If the
        // queue is full, the peer tries again.
        let _ = shared.reports.try_send(Event::SyncStream { peer, stream });
    }
}

/// Answers the requests of a peer until its stream, which has this number, ends.
pub async fn serve(peer: PeerId, stream: u64, channel: Channel) {
    let mut responder = Responder {
        peer,
        rows: RowBudget::new(channel.shared.rows.clone()),
        channel,
        spaces: BTreeMap::new(),
        offers: OfferReceiver::new(stream),
        tracker: Tracker::default(),
    };
    let Err(fault) = responder.run().await;
    responder.channel.shared.report_fault(peer, fault).await;
}

/// The stream on which a peer pulls.
struct Responder {
    peer: PeerId,
    channel: Channel,
    spaces: Servers,
    rows: RowBudget,
    offers: OfferReceiver,
    tracker: Tracker,
}

type Servers = BTreeMap<SpaceName, Server>;

/// The result of handling a request on the writer thread.
struct Answer {
    space: SpaceName,
    responses: Vec<Response>,
    /// Whether the server is known to have no further response.
    is_complete: bool,
    comparison: Option<Comparison>,
    rows: Rows,
}

impl Answer {
    /// Replaces the answer for a postponed space.
    fn postpone(&mut self) {
        // Rows without a request have no response.
        if !self.responses.is_empty() {
            self.responses = vec![Response::Busy];
        }
        self.is_complete = true;
    }
}

impl Responder {
    async fn run(&mut self) -> Result<Infallible, Fault> {
        loop {
            let message = self.channel.receive(FOREVER).await?;
            let peer = self.peer;
            let shared = &self.channel.shared;
            match message {
                StreamMessage::Hello(hello) => shared.report(Input::Hello(peer, hello)).await,
                StreamMessage::Offer(offer) => {
                    let offer = self
                        .offers
                        .receive(offer)
                        .map_err(|reason| Fault::Peer(reason.into()))?;
                    shared.report(Input::Offer(peer, offer)).await;
                }
                StreamMessage::Control(message) => {
                    shared.report(Input::Control(peer, message)).await;
                }
                StreamMessage::Request(space, request) => {
                    let answers = self.receive(vec![(space, request)], FIRST_RESPONSE).await?;
                    self.respond(answers).await?;
                }
                StreamMessage::Batch(requests) => self.answer_batch(requests).await?,
                StreamMessage::Poll => self.answer_poll().await?,
                StreamMessage::Inquiry(sought) => {
                    inquiries::answer(&mut self.channel, sought).await?;
                }
            }
        }
    }

    async fn answer_poll(&mut self) -> Result<(), Fault> {
        let shared = &self.channel.shared;
        shared.flush_journal().await?;
        let changed = {
            let offered = shared.offered.borrow();
            let is_common =
                |space: &_| offered.spaces().contains_key(space) && self.offers.contains(space);
            self.tracker.answer(&shared.writer.journal(), is_common)
        };
        self.channel.send(changed).await
    }

    async fn answer_batch(&mut self, requests: Vec<(SpaceName, Request)>) -> Result<(), Fault> {
        let spaces: BTreeSet<_> = requests.iter().map(|(space, _)| space).collect();
        let is_valid = (1..=BATCH_SPACES_MAX).contains(&requests.len())
            && spaces.len() == requests.len()
            && !requests
                .iter()
                .any(|(_, request)| matches!(request, Request::Versions(_)));
        if !is_valid {
            return Err(Fault::Peer("it sent an invalid batch of requests".into()));
        }

        // Waiting for a permit would let peers that do not read hold up all others.
        let permit = self.channel.shared.full_batches.clone().try_acquire_owned();
        let budget = match permit {
            Ok(_) => BATCH_BYTES,
            Err(_) => SHORT_BATCH_BYTES,
        };

        let answers = self.receive(requests, budget).await?;
        let counts: Vec<_> = answers
            .iter()
            .map(|answer| answer.responses.len())
            .collect();
        self.channel.send(counts).await?;
        self.respond(answers).await
    }

    /// Handles requests in one job, until their responses have reached `budget` bytes.
    async fn receive(
        &mut self,
        requests: Vec<(SpaceName, Request)>,
        budget: usize,
    ) -> Result<Vec<Answer>, Fault> {
        let shared = &self.channel.shared;
        let at = Instant::now();
        for (space, request) in &requests {
            if !shared.offered.borrow().spaces().contains_key(space) {
                let reason = "the peer asks for a space that is not replicated";
                return Err(io::Error::other(reason).into());
            }
            if request.compares_versions() {
                self.tracker.on_pull(space, &shared.writer.journal());
            }
        }

        let spaces = requests.iter().map(|(space, _)| space);
        let postponed = spaces
            .filter(|space| self.rows.is_postponed(space))
            .cloned()
            .collect();
        let mut servers = take(&mut self.spaces);
        let job = shared.run_batch(move |replicas| {
            let answers = answer(replicas, &mut servers, &postponed, requests, budget)?;
            Ok((answers, servers))
        });
        let (mut answers, servers) = job.await?;
        self.spaces = servers;

        for answer in &mut answers {
            self.rows.update(&answer.space, answer.rows);
            if self.rows.is_postponed(&answer.space) {
                self.spaces.remove(&answer.space);
                answer.postpone();
            }
            if let Some(comparison) = answer.comparison.take() {
                let input = Input::Compared {
                    peer: self.peer,
                    space: answer.space.clone(),
                    at,
                    comparison,
                };
                shared.report(input).await;
            }
        }
        if self.rows.should_reset() {
            return Err(io::Error::other("the peer has to send its version vectors again").into());
        }
        Ok(answers)
    }

    /// Sends the responses in `answers`, and then the remaining ones to the last request.
    async fn respond(&mut self, mut answers: Vec<Answer>) -> Result<(), Fault> {
        let responses = answers
            .iter_mut()
            .flat_map(|answer| take(&mut answer.responses))
            .collect();
        self.channel.send_all(responses).await?;
        let Some(last) = answers.pop().filter(|last| !last.is_complete) else {
            return Ok(());
        };

        let state = self.spaces.entry(last.space.clone()).or_default();
        loop {
            let space = last.space.clone();
            let mut server = take(state);
            let job = self.channel.shared.run_batch(move |replicas| {
                let replica = replicas.get(&space)?;
                Ok((server.next(replica)?, server))
            });
            let (response, server) = job.await?;
            *state = server;

            match response {
                Some(response) => self.channel.send(response).await?,
                None => return Ok(()),
            }
        }
    }
}

/// Passes requests to their servers, and collects responses until they have reached `budget` bytes.
fn answer(
    replicas: &mut Replicas<'_>,
    servers: &mut Servers,
    postponed: &BTreeSet<SpaceName>,
    requests: Vec<(SpaceName, Request)>,
    budget: usize,
) -> Result<Vec<Answer>, Fault> {
    let mut answers = Vec::new();
    let mut bytes = 0;
    for (space, request) in requests {
        if bytes >= budget {
            break;
        }
        let replica = replicas.get(&space)?;
        if postponed.contains(&space) {
            let has_response = !matches!(request, Request::Versions(_));
            bytes += response_size(&Response::Busy);
            answers.push(Answer {
                space,
                responses: Vec::from_iter(has_response.then_some(Response::Busy)),
                is_complete: true,
                comparison: None,
                rows: Rows {
                    ours: replica.versions().dots.len(),
                    theirs: 0,
                },
            });
            continue;
        }

        let server = servers.entry(space.clone()).or_default();
        let is_pull = matches!(request, Request::Pull { .. });
        server.receive(replica, request)?;
        // The server may forget the client's vector with its last response.
        let mut comparison = is_pull.then(|| Comparison::new(replica.versions(), server.client()));

        let mut responses = Vec::new();
        while bytes < budget
            && let Some(response) = server.next(replica)?
        {
            bytes += response_size(&response);
            if matches!(&response, Response::Events(events) if events.is_empty()) {
                // The server has searched as much of the log as one job may.
                bytes = budget;
            }
            responses.push(response);
        }

        if responses == [Response::Equal] {
            comparison = Some(Comparison::default());
        }
        answers.push(Answer {
            space,
            responses,
            is_complete: bytes < budget,
            comparison,
            rows: Rows {
                ours: replica.versions().dots.len(),
                theirs: server.client().dots.len(),
            },
        });
    }
    Ok(answers)
}
