//! Plays `transport/links.rs` and `transport/sync.rs`: the sync streams between neighbors.
//!
//! Each node opens one stream to each neighbor, and reopens it after a failure. The stream carries
//! the node's description, control messages, polls and batches of pulls. A poll or a batch takes
//! one round trip, during which messages wait. A long answer takes several frames, at the rate of
//! the link, and the other pulls of its batch are deferred. Some batches are answered only in part,
//! and the polls of some streams name no spaces, as if too many had changed.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::{Duration, Instant};

use consilience::net::proto::backoff::back_off;
use consilience::net::proto::wire::{ControlMessage, StreamMessage};
use consilience::net::proto::{
    Comparison, ConnectionId, Input, OfferReceiver, OfferSender, OfferUpdate, Polled, PullResult,
    Pulled, Tracker, Transfer,
};
use consilience::process::Arrivals;
use consilience::writer::Journal;
use consilience_crdt::model::{SpaceName, Versions};
use consilience_crdt::replica::Outcome;
use crdts::CvRDT;
use libp2p::PeerId;

use super::Simulation;
use super::connections::Packet;
use super::driver::Event;
use super::gossip::Source;
use super::store::Delta;
use super::traffic::{BATCH_HEADER_BYTES, CHECK_BYTES, EVENT_BYTES, FRAME_EVENTS};
use super::writer::Task;

// The limits of the real transport.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const PULL_TIMEOUT: Duration = Duration::from_secs(30);
const CONTROL_QUEUE: usize = 64;
const WORK_QUEUE: usize = 2;

/// The percentage of batches that are answered only in part.
const PARTIAL_BATCHES: u64 = 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Stream {
    pub id: u64,
    pub connection: ConnectionId,
}

pub enum Frame {
    // From the node that opens the stream.
    Open,
    /// A hello or an offer.
    Offer(StreamMessage),
    Control(ControlMessage),
    Batch(Vec<(SpaceName, Versions)>),
    Poll,
    // From the other node.
    Opened,
    /// Events that precede the rest of the answers.
    Events(SpaceName, Delta),
    Answers(Vec<Answer>),
    Changed(Vec<SpaceName>),
    // From either.
    Reset,
}

/// The response to one pull of a batch.
pub struct Answer {
    delta: Delta,
    has_all: bool,
}

#[derive(Clone)]
pub enum Work {
    Pull(Vec<SpaceName>),
    Poll,
}

impl Work {
    fn failure(self, peer: PeerId, started: Instant) -> Input {
        match self {
            Self::Pull(spaces) => Input::Pulled(Pulled::failed(peer, spaces, started)),
            Self::Poll => Input::Polled(Polled::unanswered(peer, started)),
        }
    }
}

/// What a node remembers about an inbound stream.
pub struct Served {
    number: u64,
    pub offers: OfferReceiver,
    tracker: Tracker,
}

/// The outbound stream to a neighbor, and the work that is queued for it.
#[derive(Default)]
pub struct Link {
    /// Identifies the link, which outlasts its streams.
    pub id: u64,
    stream: Option<Stream>,
    /// When the peer confirmed the stream.
    opened: Option<Duration>,
    /// The id of the only timer that counts. It ends the backoff, or else fails the stream.
    timer: Option<u64>,
    /// The id of the timer that the last abort of a pull has set. No frame postpones it.
    abort_timer: Option<u64>,
    failures: u32,
    pub offers: Option<OfferSender>,
    /// The stream carries nothing before this time.
    pub paused_until: Duration,
    /// The version vectors that the peer has cached for this stream. Real requests carry only the
    /// rows that have changed, so they cannot remove a row.
    sent_versions: BTreeMap<SpaceName, Versions>,
    messages: Vec<ControlMessage>,
    queued: VecDeque<Work>,
    running: Option<(Work, Instant)>,
    polls_overflow: bool,
    tracker: Tracker,
}

impl Link {
    /// The stream and the time at which it opened, if it is open.
    pub fn open_stream(&self) -> Option<(Stream, Duration)> {
        self.stream.zip(self.opened)
    }
}

impl Simulation {
    pub(super) fn open_link(&mut self, node: usize, peer: PeerId) {
        let link = Link {
            id: self.new_id(),
            ..Link::default()
        };
        self.process(node).links.insert(peer, link);
        self.set_link_timer(node, peer, Duration::ZERO);
    }

    /// Drops both streams. A running pull ends without a report.
    pub(super) fn close_link(&mut self, node: usize, peer: PeerId) {
        let process = self.process(node);
        let outbound = process.links.remove(&peer).and_then(|link| link.stream);
        for stream in outbound.into_iter().chain(process.inbound.remove(&peer)) {
            self.send_frame(node, stream, Frame::Reset);
        }
    }

    pub(super) fn close_stream(&mut self, node: usize, peer: PeerId, number: u64) {
        if matches!(self.process(node).served.get(&peer), Some(served) if served.number == number) {
            self.fail_inbound(node, peer);
        }
    }

    pub(super) fn update_offer(&mut self, node: usize, update: OfferUpdate) {
        self.process(node).offered.update(update);
        // A stream runs only after all outputs of an input have been performed.
        for peer in self.process(node).neighbors() {
            self.schedule(node, Duration::ZERO, Event::Flush(peer));
        }
    }

    /// Queues pulls or a poll. Returns their failure if that is impossible.
    pub(super) fn queue_work(&mut self, node: usize, peer: PeerId, work: Work) -> Option<Input> {
        let link = self.process(node).links.get_mut(&peer);
        let Some(link) = link.filter(|link| link.queued.len() < WORK_QUEUE) else {
            return Some(work.failure(peer, self.timeline.now().instant));
        };

        link.queued.push_back(work);
        self.flush(node, peer);
        None
    }

    /// Queues a control message. Returns it if the queue is full.
    pub(super) fn queue_message(
        &mut self,
        node: usize,
        peer: PeerId,
        message: ControlMessage,
    ) -> Option<Input> {
        let limit = match message {
            ControlMessage::Heartbeats { .. }
            | ControlMessage::Announcements(_)
            | ControlMessage::HandoffRequest { .. } => CONTROL_QUEUE / 2,
            _ => CONTROL_QUEUE,
        };
        let link = self.process(node).links.get_mut(&peer);
        let Some(link) = link.filter(|link| link.messages.len() < limit) else {
            return Some(Input::NotSent(peer, message));
        };

        link.messages.push(message);
        self.flush(node, peer);
        None
    }

    pub(super) fn on_link_timer(&mut self, node: usize, peer: PeerId, timer: u64) {
        let link = self.process(node).links.get(&peer);
        let Some(link) = link.filter(|link| link.timer == Some(timer)) else {
            return;
        };

        let has_timed_out = link.stream.is_some();
        let connections = self.process(node).connections_to(peer);
        if has_timed_out || connections.is_empty() {
            return self.fail_outbound(node, peer);
        }

        let stream = Stream {
            id: self.new_id(),
            connection: self.random.pick(&connections),
        };
        self.link(node, peer).stream = Some(stream);
        self.send_frame(node, stream, Frame::Open);
        self.set_link_timer(node, peer, OPEN_TIMEOUT);
    }

    pub(super) fn on_frame(&mut self, node: usize, peer: PeerId, stream: Stream, frame: Frame) {
        let is_inbound = self.is_inbound(node, peer, stream);
        let is_outbound = self.is_outbound(node, peer, stream);
        match frame {
            Frame::Open => self.accept_stream(node, peer, stream),
            Frame::Offer(message) if is_inbound => self.on_offer(node, peer, message),
            Frame::Control(message) if is_inbound => {
                self.handle(node, Input::Control(peer, message));
            }
            Frame::Poll if is_inbound => {
                let process = self.process(node);
                let served = process.served.get_mut(&peer).expect("the stream is served");
                let is_common = |space: &_| {
                    process.offered.spaces().contains_key(space) && served.offers.contains(space)
                };
                let changed = served.tracker.answer(&process.journal, is_common);
                self.send_frame(node, stream, Frame::Changed(changed));
            }
            Frame::Batch(pulls) if is_inbound => {
                self.cost.wire_bytes += BATCH_HEADER_BYTES + CHECK_BYTES * pulls.len() as u64;
                let process = self.process(node);
                let served = process.served.get_mut(&peer).expect("the stream is served");
                for (space, _) in &pulls {
                    if !process.offered.spaces().contains_key(space) {
                        return self.fail_inbound(node, peer);
                    }
                    served.tracker.on_pull(space, &process.journal);
                }
                let request = Request {
                    peer,
                    stream,
                    pulls,
                    at: self.timeline.now().instant,
                };
                self.submit(node, Task::Serve(request));
            }
            Frame::Reset if is_inbound => self.fail_inbound(node, peer),

            Frame::Opened if is_outbound => {
                let polls_overflow =
                    self.injects(self.faults.overflowing_polls, "overflowing polls");
                let now = self.now();
                let link = self.link(node, peer);
                link.opened = Some(now);
                link.polls_overflow = polls_overflow;
                link.timer = None;
                self.begin_offers(node, peer);
                self.handle(node, Input::OutboundStream(peer));
                self.flush(node, peer);
            }
            Frame::Changed(changed) if is_outbound => self.end_poll(node, peer, changed),
            Frame::Events(space, delta) if is_outbound => {
                self.defer_other_pulls(node, peer, &space);
                let link = self.link(node, peer);
                if link.timer.is_none() || link.timer != link.abort_timer {
                    self.set_link_timer(node, peer, PULL_TIMEOUT);
                }
                let mut arrivals = Arrivals::default();
                arrivals.pull_events =
                    delta.new_events(&self.machines[node].store.versions(&space));
                self.apply(node, &space, &delta, Source::Other);
                let transfer = Transfer {
                    received: EVENT_BYTES * delta.event_count(),
                    ..Transfer::default()
                };
                self.handle(node, Input::Transferred(peer, transfer));
                self.handle(node, Input::Arrived(peer, arrivals));
            }
            Frame::Events(_, delta) => self.count_discarded(&delta),
            Frame::Answers(answers) if is_outbound => {
                self.link(node, peer).timer = None;
                let response = Response {
                    peer,
                    stream,
                    answers,
                };
                self.submit(node, Task::Merge(response));
            }
            Frame::Reset if is_outbound => self.fail_outbound(node, peer),

            // The stream has been replaced or closed.
            _ => {}
        }
    }

    /// Answers a batch, on the writer thread.
    pub(super) fn serve(&mut self, node: usize, request: Request) {
        let Request {
            peer,
            stream,
            mut pulls,
            at,
        } = request;
        if !self.is_inbound(node, peer, stream) {
            return;
        }
        if self.access_disk().is_err() {
            return self.fail_inbound(node, peer);
        }
        if pulls.len() > 1 && self.injects(PARTIAL_BATCHES, "batches answered in part") {
            pulls.truncate(1 + self.random.below(pulls.len() - 1));
        }

        let mut answers = Vec::new();
        let mut inputs = Vec::new();
        for (space, versions) in pulls {
            let Some(replica) = self.machines[node].store.get_mut(&space) else {
                return self.fail_inbound(node, peer);
            };
            let comparison = Comparison::new(replica.versions(), &versions);
            answers.push((
                space.clone(),
                Answer {
                    has_all: comparison.missing_here == 0,
                    delta: replica.since(versions),
                },
            ));
            inputs.push(Input::Compared {
                peer,
                space,
                at,
                comparison,
            });
        }

        let is_long = |(_, answer): &(_, Answer)| answer.delta.is_split_at(FRAME_EVENTS);
        if let Some(long) = answers.iter().position(is_long) {
            answers = vec![answers.swap_remove(long)];
        }

        self.send_answers(node, peer, stream, answers);
        for input in inputs {
            self.handle(node, input);
        }
    }

    /// Sends the next frame of the answers to a batch.
    pub(super) fn send_answers(
        &mut self,
        node: usize,
        peer: PeerId,
        stream: Stream,
        mut answers: Vec<(SpaceName, Answer)>,
    ) {
        if !self.is_inbound(node, peer, stream) {
            return;
        }
        let frame = answers.iter_mut().find_map(|(space, answer)| {
            let events = answer.delta.split_first(FRAME_EVENTS)?;
            Some(Frame::Events(space.clone(), events))
        });
        let Some(frame) = frame else {
            let answers = answers.into_iter().map(|(_, answer)| answer);
            return self.send_frame(node, stream, Frame::Answers(answers.collect()));
        };

        self.send_frame(node, stream, frame);
        let delay = self.machines[node].frame_time;
        self.schedule(node, delay, Event::SendAnswers(peer, stream, answers));
    }

    /// Ends the pulls that share a batch with the `long` one. The real transport ends them after
    /// their checks, or defers them when the batch has used up its time.
    fn defer_other_pulls(&mut self, node: usize, peer: PeerId, long: &SpaceName) {
        let Some((Work::Pull(spaces), started)) = &mut self.link(node, peer).running else {
            return;
        };
        let others = spaces.extract_if(.., |space| space != long);
        let pulled = Pulled {
            peer,
            started: *started,
            comparing: Duration::ZERO,
            results: others.map(|space| (space, PullResult::Deferred)).collect(),
        };
        if !pulled.results.is_empty() {
            self.handle(node, Input::Pulled(pulled));
        }
    }

    /// Whether any node is waiting for the answer to a pull or a poll.
    pub(super) fn has_open_request(&self) -> bool {
        let processes = self.machines.iter().flat_map(|machine| &machine.process);
        processes
            .flat_map(|process| process.links.values())
            .any(|link| link.running.is_some())
    }

    pub(super) fn abort_pull(&mut self, node: usize, peer: PeerId) {
        self.totals.count("pulls preempted");
        self.set_link_timer(node, peer, Duration::ZERO);
        let link = self.link(node, peer);
        link.failures = 0;
        link.abort_timer = link.timer;
    }

    /// Applies the answers to a batch, on the writer thread.
    pub(super) fn merge(&mut self, node: usize, response: Response) {
        let peer = response.peer;
        if !self.is_outbound(node, peer, response.stream) {
            return;
        }
        let Some((Work::Pull(spaces), started)) = self.link(node, peer).running.clone() else {
            return;
        };
        if self.access_disk().is_err() {
            return self.fail_outbound(node, peer);
        }

        let deferred = |space| (space, PullResult::Deferred);
        let mut results: Vec<_> = spaces.into_iter().map(deferred).collect();
        for ((space, result), Answer { delta, has_all }) in results.iter_mut().zip(response.answers)
        {
            if self.apply(node, space, &delta, Source::Other).is_none() {
                return self.fail_outbound(node, peer);
            }
            *result = PullResult::Ended(Outcome::UpToDate { has_all });
        }

        let pulled = Pulled {
            peer,
            started,
            comparing: Duration::ZERO,
            results,
        };
        self.end_work(node, peer, Input::Pulled(pulled));
    }

    fn end_poll(&mut self, node: usize, peer: PeerId, changed: Vec<SpaceName>) {
        if !changed.is_empty() {
            self.totals.count("polls that found changes");
        }
        let (link, journal) = self.link_and_journal(node, peer);
        let Some((Work::Poll, started)) = link.running else {
            return;
        };

        let changed = link.tracker.on_answer(journal, changed);
        let polled = Polled {
            peer,
            started,
            changed: changed.filter(|_| !link.polls_overflow),
        };
        self.end_work(node, peer, Input::Polled(polled));
    }

    fn end_work(&mut self, node: usize, peer: PeerId, report: Input) {
        let link = self.link(node, peer);
        link.running = None;
        link.timer = None;
        link.failures = 0;
        self.flush(node, peer);
        self.handle(node, report);
    }

    /// Ends the streams of a connection that has closed.
    pub(super) fn fail_streams_on(&mut self, node: usize, peer: PeerId, connection: ConnectionId) {
        let process = self.process(node);
        process
            .inbound
            .retain(|_, stream| stream.connection != connection);

        let outbound = process.links.get(&peer).and_then(|link| link.stream);
        if outbound.is_some_and(|stream| stream.connection == connection) {
            self.fail_outbound(node, peer);
        }
    }

    /// Resets the outbound stream, fails its pull, and opens a new stream after a backoff.
    pub(super) fn fail_outbound(&mut self, node: usize, peer: PeerId) {
        let jitter = u32::try_from(self.random.number() >> 32).unwrap_or_default();
        let link = self.link(node, peer);
        link.opened = None;
        link.paused_until = Duration::ZERO;
        link.sent_versions.clear();
        link.tracker = Tracker::default();
        link.failures += 1;
        let delay = back_off(link.failures, jitter);
        let running = link.running.take();

        if let Some(stream) = link.stream.take() {
            self.send_frame(node, stream, Frame::Reset);
        }
        self.set_link_timer(node, peer, delay);
        if let Some((work, started)) = running {
            self.handle(node, work.failure(peer, started));
        }
    }

    pub(super) fn fail_inbound(&mut self, node: usize, peer: PeerId) {
        if let Some(stream) = self.process(node).inbound.remove(&peer) {
            self.send_frame(node, stream, Frame::Reset);
        }
    }

    fn accept_stream(&mut self, node: usize, peer: PeerId, stream: Stream) {
        self.send_frame(node, stream, Frame::Opened);
        if self.process(node).state.is_connected(&peer) {
            self.fail_inbound(node, peer);
            self.process(node).inbound.insert(peer, stream);
            let number = self.new_id();
            let served = Served {
                number,
                offers: OfferReceiver::new(number),
                tracker: Tracker::default(),
            };
            self.process(node).served.insert(peer, served);
        } else {
            self.send_frame(node, stream, Frame::Reset);
        }
        self.handle(node, Input::InboundStream(peer));
    }

    /// Sends what is queued for a peer, if the stream is open and idle.
    pub(super) fn flush(&mut self, node: usize, peer: PeerId) {
        let now = self.timeline.now().instant;
        let link = self.process(node).links.get_mut(&peer);
        let Some(link) = link.filter(|link| link.running.is_none()) else {
            return;
        };
        let Some((stream, _)) = link.open_stream() else {
            return;
        };

        if !self.send_offers(node, peer, stream) {
            return;
        }

        let link = self.link(node, peer);
        let messages = mem::take(&mut link.messages);
        let work = link.queued.pop_front();
        link.running = work.clone().map(|work| (work, now));

        for message in messages {
            if self.loses(&message) {
                return self.fail_outbound(node, peer);
            }
            self.send_frame(node, stream, Frame::Control(message));
        }
        let frame = match work {
            None => return,
            Some(Work::Poll) => Frame::Poll,
            Some(Work::Pull(spaces)) => {
                let start = |space| self.start_pull(node, peer, space);
                Frame::Batch(spaces.into_iter().map(start).collect())
            }
        };
        self.send_frame(node, stream, frame);
        self.set_link_timer(node, peer, PULL_TIMEOUT);
    }

    /// Decides whether a stream fails just before it would carry the message of a barrier.
    fn loses(&mut self, message: &ControlMessage) -> bool {
        let is_of_barrier = matches!(
            message,
            ControlMessage::BarrierRequest { .. } | ControlMessage::BarrierReply { .. }
        );
        let percent = self.faults.lost_barrier_messages;
        is_of_barrier && percent > 0 && self.injects(percent, "barrier messages lost")
    }

    fn start_pull(&mut self, node: usize, peer: PeerId, space: SpaceName) -> (SpaceName, Versions) {
        let stored = self.machines[node].store.versions(&space);
        let (link, journal) = self.link_and_journal(node, peer);
        link.tracker.on_pull(&space, journal);

        let cached = link.sent_versions.entry(space.clone()).or_default();
        cached.merge(stored);
        (space, cached.clone())
    }

    pub(super) fn set_link_timer(&mut self, node: usize, peer: PeerId, delay: Duration) {
        let timer = self.new_id();
        self.link(node, peer).timer = Some(timer);
        self.schedule(node, delay, Event::LinkTimer(peer, timer));
    }

    pub(super) fn send_frame(&mut self, node: usize, stream: Stream, frame: Frame) {
        self.send(node, stream.connection, Packet::Stream(stream.id, frame));
    }

    fn is_inbound(&mut self, node: usize, peer: PeerId, stream: Stream) -> bool {
        self.process(node).inbound.get(&peer) == Some(&stream)
    }

    fn is_outbound(&mut self, node: usize, peer: PeerId, stream: Stream) -> bool {
        let link = self.process(node).links.get(&peer);
        link.is_some_and(|link| link.stream == Some(stream))
    }

    pub(super) fn link(&mut self, node: usize, peer: PeerId) -> &mut Link {
        self.link_and_journal(node, peer).0
    }

    pub(super) fn served(&mut self, node: usize, peer: PeerId) -> &mut Served {
        let served = self.process(node).served.get_mut(&peer);
        served.expect("the caller has found the stream")
    }

    fn link_and_journal(&mut self, node: usize, peer: PeerId) -> (&mut Link, &Journal) {
        let process = self.process(node);
        let link = process.links.get_mut(&peer);
        (
            link.expect("the caller has found the link"),
            &process.journal,
        )
    }
}

/// A peer's batch, waiting for the writer thread.
pub struct Request {
    peer: PeerId,
    stream: Stream,
    pulls: Vec<(SpaceName, Versions)>,
    at: Instant,
}

/// The answers to a batch, waiting for the writer thread.
pub struct Response {
    peer: PeerId,
    stream: Stream,
    answers: Vec<Answer>,
}
