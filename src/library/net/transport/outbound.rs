//! The outbound sync stream of a link, on which this node pulls and sends control messages.
//!
//! Polls and batches of pulls run one at a time, in the order that the state machine requests them.
//! Each step of the sync [`Client`]s runs on the writer thread. A failed stream is reopened with
//! exponential backoff.

pub(super) mod batch;

use std::collections::BTreeMap;
use std::io;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{Answer, Client, LossId, Next, Outcome, Request};
use futures::future::try_join;
use futures::{AsyncReadExt, FutureExt};
use libp2p::PeerId;
use libp2p_stream::{Control, OpenStreamError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout, timeout_at};

use self::batch::{Batch, Pull, Received, invalid_answer};
use super::channel::{
    Channel, DECODED_FRAMES_MAX, FRAME_TIMEOUT, Fault, Shared, sleep_after_failures,
};
use super::inquiries;
use super::sync::PROTOCOL;
use super::tap::Tapped;
use super::tap::activity::Activity;
use crate::concurrency::unblock;
use crate::directory::{Heard, Source};
use crate::net::proto::backoff::back_off;
use crate::net::proto::wire::{
    BATCH_BYTES, BATCH_SPACES_MAX, CHANGED_MAX, ControlMessage, Holding, OFFER_PAGE, StreamMessage,
    response_size,
};
use crate::net::proto::{Input, OfferSender, Offered, Polled, PullResult, Tracker};
use crate::process::Arrivals;
use crate::writer::Replicas;

/// The timeout for opening a stream, because libp2p can lose one without reporting an error.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// How often an inquiry pulls a space whose peer has yet to answer, and the pause in between. An
/// answer after a catch-up takes a second pull, once the merge has ended.
const INQUIRY_PULLS: usize = 4;
const INQUIRY_PAUSE: Duration = Duration::from_millis(50);

/// The work that is queued for the outbound stream to one peer.
pub struct Inbox {
    pub work: mpsc::Receiver<Work>,
    pub messages: mpsc::Receiver<ControlMessage>,
    /// Whether the current batch has been preempted.
    pub is_aborted: watch::Receiver<bool>,
    pub answers_inquiries: bool,
}

/// An exchange that occupies the stream until the peer has answered.
pub enum Work {
    Pull(Vec<SpaceName>),
    Poll,
}

/// Runs the outbound stream to one peer, and reopens it after failures, until the task is aborted.
pub async fn run(
    shared: Shared,
    peer: PeerId,
    mut control: Control,
    mut inbox: Inbox,
    activity: Arc<Activity>,
) {
    let mut failures = 0;
    loop {
        failures += 1;
        if let Some(channel) = open(&shared, peer, &mut control, &activity).await {
            let mut offered = shared.offered.subscribe();
            offered.mark_changed();

            let mut puller = Puller {
                peer,
                offers: OfferSender::new(OFFER_PAGE),
                channel,
                clients: BTreeMap::new(),
                offered,
                failures,
                activity: activity.clone(),
                is_aborted: inbox.is_aborted.clone(),
                tracker: Tracker::default(),
                catch_up: None,
                answers: Vec::new(),
                inquired: None,
            };

            if let Err(fault) = puller.run(&mut inbox).await {
                shared.report_fault(peer, fault).await;
            }
            failures = puller.failures;
        }
        sleep_after_failures(failures).await;
    }
}

/// Opens a stream, and reports whether the peer supports the protocol.
async fn open(
    shared: &Shared,
    peer: PeerId,
    control: &mut Control,
    activity: &Arc<Activity>,
) -> Option<Channel> {
    match timeout(OPEN_TIMEOUT, control.open_stream(peer, PROTOCOL)).await {
        Ok(Ok(stream)) => {
            shared.report(Input::OutboundStream(peer)).await;
            Some(Channel {
                stream: Tapped(stream, activity.clone()),
                shared: shared.clone(),
            })
        }
        Ok(Err(OpenStreamError::UnsupportedProtocol(_))) => {
            shared.report(Input::Incompatible(peer)).await;
            None
        }
        _ => None,
    }
}

/// The stream on which this node pulls.
struct Puller {
    peer: PeerId,
    channel: Channel,
    /// Kept between pulls, so that state which the peer already knows is not sent again.
    clients: BTreeMap<SpaceName, Client>,
    offered: watch::Receiver<Offered>,
    offers: OfferSender,
    /// Consecutive failed streams, counting this one in advance. A successful pull resets it to 1.
    failures: u32,
    activity: Arc<Activity>,
    is_aborted: watch::Receiver<bool>,
    tracker: Tracker,
    /// The exclusive right to fetch whole patterns, which takes much memory. Required for
    /// catch-ups, and for fetching missing embeddings and lost patterns. Held until the running
    /// pulls end.
    catch_up: Option<OwnedSemaphorePermit>,
    /// The losses that the peer has answered about since the last report.
    answers: Vec<(SpaceName, Answer)>,
    inquired: Option<Inquired>,
}

/// The last inquiry. Those that settle nothing back off, because their pulls can be catch-ups.
struct Inquired {
    unheard: usize,
    repetitions: u32,
    blocked_until: Instant,
}

impl Puller {
    /// Returns when the stream has failed.
    async fn run(&mut self, inbox: &mut Inbox) -> Result<(), Fault> {
        let mut unexpected = [0];
        let mut inquiries = self.channel.shared.inquiries.subscribe();
        // This precedes all pulls, so that a single sync hears the peer.
        self.inquire(inbox, true).await?;
        loop {
            tokio::select! {
                _ = inquiries.changed() => {
                    self.inquire(inbox, false).await?;
                    inquiries.mark_unchanged();
                }
                _ = self.offered.changed() => self.send_offers().await?,
                Some(message) = inbox.messages.recv() => self.send_control(message).await?,
                Some(work) = inbox.work.recv() => {
                    match work {
                        Work::Pull(spaces) => self.pull(spaces, inbox, true).await?,
                        Work::Poll => self.poll().await?,
                    }
                    self.failures = 1;
                }
                // The peer sends nothing without a request, so the stream has ended.
                _ = self.channel.stream.read(&mut unexpected) => return Ok(()),
            }
        }
    }

    /// Sends what has changed of this node's description and spaces.
    async fn send_offers(&mut self) -> Result<(), Fault> {
        loop {
            let next = self.offers.next(&self.offered.borrow_and_update());
            match next {
                Some(message) => self.channel.send(message).await?,
                None => return Ok(()),
            }
        }
    }

    async fn send_control(&mut self, message: ControlMessage) -> Result<(), Fault> {
        self.send_offers().await?;
        self.channel.send(StreamMessage::Control(message)).await
    }

    /// Runs a poll, and reports it to the state machine even if it fails.
    async fn poll(&mut self) -> Result<(), Fault> {
        let mut polled = Polled::unanswered(self.peer, Instant::now());
        let result = self
            .find_changes()
            .await
            .map(|changed| polled.changed = changed);
        self.channel.shared.report(Input::Polled(polled)).await;
        result
    }

    /// Returns `None` if any space may have changed.
    async fn find_changes(&mut self) -> Result<Option<Vec<SpaceName>>, Fault> {
        self.send_offers().await?;
        self.channel.send(StreamMessage::Poll).await?;
        self.channel.shared.flush_journal().await?;

        let changed: Vec<SpaceName> = self.channel.receive(FRAME_TIMEOUT).await?;
        if changed.len() > CHANGED_MAX {
            return Err(Fault::Peer("it reported too many changed spaces".into()));
        }
        let journal = self.channel.shared.writer.journal();
        Ok(self.tracker.on_answer(&journal, changed))
    }

    /// Asks about the losses that the peer has yet to answer for, and pulls those spaces if it has
    /// them. On a new stream, the schedule has yet to pull the spaces that this node offers.
    async fn inquire(&mut self, inbox: &mut Inbox, is_new: bool) -> Result<(), Fault> {
        if !inbox.answers_inquiries {
            return Ok(());
        }
        let peer = self.peer.to_string();
        let shared = self.channel.shared.clone();
        let unheard = inquiries::unheard(&shared, &peer).await?;
        let same = self
            .inquired
            .as_ref()
            .filter(|last| last.unheard == unheard.len());
        if same.is_some_and(|last| Instant::now() < last.blocked_until) {
            return Ok(());
        }
        let repetitions = same.map_or(0, |last| last.repetitions + 1);
        self.inquired = Some(Inquired {
            unheard: unheard.len(),
            repetitions,
            blocked_until: Instant::now() + back_off(repetitions, 0),
        });

        let mut absent = Vec::new();
        let mut to_pull = Vec::new();
        let mut rest = unheard.as_slice();
        while !rest.is_empty() {
            self.send_offers().await?;
            let spaces = rest
                .iter()
                .take(BATCH_SPACES_MAX)
                .map(|(space, _)| space.clone());
            let holdings = inquiries::ask(&mut self.channel, spaces.collect()).await?;
            for ((space, loss), holding) in rest.iter().zip(&holdings) {
                let is_scheduled = is_new && shared.offered.borrow().spaces().contains_key(space);
                match holding {
                    Holding::Nothing => absent.push((space.clone(), loss.clone())),
                    Holding::Offered if !is_scheduled => to_pull.push(space.clone()),
                    Holding::Offered | Holding::Withheld => {}
                }
            }
            rest = &rest[holdings.len()..];
        }
        self.record_heard(Source::OtherPeer(peer.clone()), absent)
            .await;

        // Scheduled pulls wait behind these, so the other spaces are left to the next inquiry.
        to_pull.truncate(BATCH_SPACES_MAX);
        for _ in 0..INQUIRY_PULLS {
            if to_pull.is_empty() || *self.is_aborted.borrow() {
                break;
            }
            self.pull(to_pull.clone(), inbox, false).await?;
            let unheard = BTreeMap::from_iter(inquiries::unheard(&shared, &peer).await?);
            to_pull.retain(|space| unheard.contains_key(space));
            sleep(INQUIRY_PAUSE).await;
        }
        Ok(())
    }

    /// Runs a batch of pulls. If the state machine has scheduled them, reports each to it, even if
    /// it fails.
    async fn pull(
        &mut self,
        spaces: Vec<SpaceName>,
        inbox: &mut Inbox,
        is_scheduled: bool,
    ) -> Result<(), Fault> {
        let mut batch = Batch::new(spaces);
        batch.is_reported = is_scheduled;
        while !batch.is_finished() {
            let result = self.advance(&mut batch, inbox).await;
            match result {
                Ok(()) => batch.defer_if_late(),
                Err(_) => batch.fail(),
            }
            if !batch.has_requests() {
                self.catch_up = None;
                self.activity.set_catching_up(false);
            }
            self.record_answers().await;
            if let Some(pulled) = batch.take_report(self.peer) {
                self.channel.shared.report(Input::Pulled(pulled)).await;
            }
            result?;
        }
        Ok(())
    }

    async fn record_answers(&mut self) {
        let mut answers = take(&mut self.answers);
        answers.sort_by_key(|(_, answer)| answer.is_peer_damaged);
        for same in answers.chunk_by(|(_, a), (_, b)| a.is_peer_damaged == b.is_peer_damaged) {
            let source = Source::of(self.peer.to_string(), &same[0].1);
            let losses = same
                .iter()
                .map(|(space, answer)| (space.clone(), answer.loss.clone()));
            self.record_heard(source, losses.collect()).await;
        }
    }

    /// Saves which losses the peer has answered for.
    async fn record_heard(&mut self, source: Source, losses: Vec<(SpaceName, LossId)>) {
        if !losses.is_empty()
            && let Some(directory) = self.channel.shared.directory.clone()
        {
            unblock(move || Heard::record(&directory, &source, &losses)).await;
        }
    }

    /// Runs one round of a batch.
    async fn advance(&mut self, batch: &mut Batch, inbox: &mut Inbox) -> Result<(), Fault> {
        if !batch.has_requests() {
            let pulls = self.start(batch).await?;
            self.sort_out(pulls, batch);
        }

        self.send_offers().await?;
        for _ in 0..inbox.messages.len() {
            if let Ok(message) = inbox.messages.try_recv() {
                self.send_control(message).await?;
            }
        }

        let mut pulls = batch.next_round();
        if pulls.is_empty() {
            return Ok(());
        }
        let mut requests = pulls.iter().flat_map(Pull::requests);
        let is_finish = |request: &Request| matches!(request, Request::Finish { .. });
        self.activity.set_finishing(requests.clone().any(is_finish));
        let compares = requests.any(|request| {
            request.compares_versions() || matches!(request, Request::Compare { .. })
        });
        let is_check = pulls.iter().all(Pull::awaits_check);
        let sent_at = Instant::now();
        let mut responses = Vec::new();
        if let Err(fault) = self.exchange(&mut pulls, &mut responses).await {
            // On a slow link, the answer to a batch can take longer than a turn.
            if matches!(fault, Fault::Connection(_)) && !responses.is_empty() {
                apply(
                    &self.channel.shared,
                    self.peer,
                    &self.activity,
                    pulls,
                    responses,
                )
                .await?;
            }
            return Err(fault);
        }
        if compares {
            batch.comparing += sent_at.elapsed();
        }

        let unanswered = pulls.split_off(responses.len());
        let mut pulls = apply(
            &self.channel.shared,
            self.peer,
            &self.activity,
            pulls,
            responses,
        )
        .await?;
        let mut unfinished = pulls.pop_if(|last| last.next == Next::Wait);
        if pulls.iter().any(|pull| pull.next == Next::Wait) {
            return Err(invalid_answer());
        }
        pulls.extend(unanswered);
        // These take the turn for catch-ups, which must not sit idle during a long answer.
        let (fetching, others) = pulls.into_iter().partition(Pull::fetches_patterns);
        self.sort_out(others, batch);

        while let Some(pull) = unfinished {
            let mut pulls = self.receive_rest(pull, batch).await?;
            unfinished = pulls.pop_if(|pull| pull.next == Next::Wait);
            self.sort_out(pulls, batch);
        }
        self.sort_out(fetching, batch);
        if is_check {
            batch.on_checked();
        }
        Ok(())
    }

    /// Receives the rest of a long answer. If that makes the batch late, the spaces that are
    /// waiting behind it are released to other neighbors.
    async fn receive_rest(&mut self, pull: Pull, batch: &mut Batch) -> Result<Vec<Pull>, Fault> {
        let shared = self.channel.shared.clone();
        let peer = self.peer;
        let mut receiving = pin!(self.receive_more(pull));
        if let Ok(result) = timeout_at(batch.deadline().into(), &mut receiving).await {
            return result;
        }

        batch.defer_if_late();
        if let Some(pulled) = batch.take_report(peer) {
            shared.report(Input::Pulled(pulled)).await;
        }
        receiving.await
    }

    /// Starts as many pulls as fit in one message.
    async fn start(&mut self, batch: &mut Batch) -> Result<Vec<Pull>, Fault> {
        let shared = &self.channel.shared;
        let mut clients = Vec::new();
        for space in batch.start() {
            self.tracker.on_pull(&space, &shared.writer.journal());
            let client = self.clients.remove(&space).unwrap_or_default();
            clients.push((client, space));
        }
        let peer = self.peer;
        let job = shared.run_batch(move |replicas| {
            let start = |(client, space)| {
                let replica = replicas.get(&space)?;
                Pull::start(peer, space, client, replica)
            };
            clients.into_iter().map(start).collect()
        });
        job.await
    }

    /// Sends the requests of `pulls`. Collects the first responses for one or more of them.
    async fn exchange(
        &mut self,
        pulls: &mut [Pull],
        answers: &mut Vec<Vec<Received>>,
    ) -> Result<(), Fault> {
        let mut requests = Vec::new();
        for Pull { space, next, .. } in pulls.iter_mut() {
            let Next::Send(unsent) = next else { continue };
            // Only the last request has a response. It is kept in case the peer does not get to it.
            while unsent.len() > 1 {
                let message = StreamMessage::Request(space.clone(), unsent.remove(0));
                self.channel.send(message).await?;
            }
            requests.extend(
                unsent
                    .iter()
                    .map(|request| (space.clone(), request.clone())),
            );
        }

        if requests.len() == 1 {
            let (space, request) = requests.remove(0);
            self.channel
                .send(StreamMessage::Request(space, request))
                .await?;
            answers.push(vec![Received::Response(self.receive().await?)]);
            return Ok(());
        }

        self.channel.send(StreamMessage::Batch(requests)).await?;
        let counts: Vec<usize> = self.receive().await?;
        if !(1..=pulls.len()).contains(&counts.len()) || counts.contains(&0) {
            return Err(invalid_answer());
        }

        let mut bytes = 0;
        for (index, count) in counts.into_iter().enumerate() {
            answers.push(Vec::new());
            for _ in 0..count {
                if bytes >= BATCH_BYTES {
                    return Err(invalid_answer());
                }
                let response = self.receive().await?;
                bytes += response_size(&response);
                answers[index].push(Received::Response(response));
            }
        }
        Ok(())
    }

    /// Receives and applies responses until one is not a valid frame of events. This thread
    /// decodes and verifies the next frames while the writer thread commits the earlier ones.
    async fn receive_more(&mut self, pull: Pull) -> Result<Vec<Pull>, Fault> {
        let shared = self.channel.shared.clone();
        let (peer, activity) = (self.peer, self.activity.clone());
        // `Shared::decoded_frames` bounds the queue.
        let (sender, mut queue) = mpsc::unbounded_channel();

        let receiving = async move {
            loop {
                let response = self.receive().await?;
                let budget = self.channel.shared.decoded_frames.clone();
                let received = Received::decode(response, budget).await;
                let is_last = matches!(received, Received::Response(_));
                if sender.send(received).is_err() || is_last {
                    return Ok::<_, Fault>(());
                }
                // Let the job start, and the connection read on.
                yield_now().await;
            }
        };
        let applying = async move {
            let mut pulls = vec![pull];
            let mut group = Vec::new();
            while queue.recv_many(&mut group, DECODED_FRAMES_MAX).await > 0 {
                pulls = apply(&shared, peer, &activity, pulls, vec![take(&mut group)]).await?;
            }
            Ok::<_, Fault>(pulls)
        };

        // What arrived before the stream failed is still applied.
        let (received, pulls) = try_join(receiving.map(Ok), applying).await?;
        received.map(|()| pulls)
    }

    /// Finishes the pulls that have ended or must wait for a turn, and queues the others in order.
    fn sort_out(&mut self, pulls: Vec<Pull>, batch: &mut Batch) {
        for mut pull in pulls.into_iter().rev() {
            let answer = pull.client.take_answer();
            let outcome = if let Next::Done(outcome) = pull.next {
                self.clients.insert(pull.space.clone(), pull.client);
                outcome
            } else if pull.fetches_patterns() && !self.take_turn() {
                // The next pull starts with a new client.
                Outcome::Busy
            } else {
                batch.put_back(pull);
                continue;
            };

            if pull.is_damaged {
                self.tracker.mark_changed(pull.space.clone());
            }
            self.answers
                .extend(answer.map(|answer| (pull.space.clone(), answer)));
            pull.trace.finish(outcome);
            batch.finish(pull.space, PullResult::Ended(outcome));
        }
    }

    /// Takes the turn for catch-ups if it is free. Returns whether this stream has the turn.
    fn take_turn(&mut self) -> bool {
        let shared = &self.channel.shared;
        if let Ok(permit) = shared.catch_up.clone().try_acquire_owned() {
            self.catch_up = Some(permit);
            self.activity.set_catching_up(true);
        }
        self.catch_up.is_some()
    }

    /// Receives the next message. Fails if the batch is preempted first.
    async fn receive<T: Serialize + DeserializeOwned>(&mut self) -> Result<T, Fault> {
        tokio::select! {
            response = self.channel.receive(FRAME_TIMEOUT) => response,
            _ = self.is_aborted.wait_for(|is_aborted| *is_aborted) => {
                // The stream has worked, so the next one need not back off further.
                self.failures = 1;
                Err(io::Error::other("the pull was preempted by another one").into())
            }
        }
    }
}

/// Passes each pull its responses, with one commit for all.
async fn apply(
    shared: &Shared,
    peer: PeerId,
    activity: &Activity,
    mut pulls: Vec<Pull>,
    responses: Vec<Vec<Received>>,
) -> Result<Vec<Pull>, Fault> {
    let job = move |replicas: &mut Replicas<'_>| {
        let mut arrivals = Arrivals::default();
        let result = pulls
            .iter_mut()
            .zip(responses)
            .try_for_each(|(pull, responses)| {
                let result = pull.receive(replicas.get(&pull.space)?, responses);
                arrivals += pull.take_arrivals();
                result
            });
        (result.map(|()| pulls), arrivals)
    };

    let unreported = shared.arrivals.clone();
    let count = move |(result, arrivals)| {
        unreported.add(peer, arrivals);
        result
    };
    let mut pulls: Vec<Pull> = shared.run_then(job, count).await??;
    for pull in &mut pulls {
        if pull.client.take_has_fetched() {
            activity.on_fetched();
        }
    }
    Ok(pulls)
}
