//! The pulls of one batch, which advance together in rounds.
//!
//! A round sends the next request of many pulls in one message, and applies the responses in one
//! job. Round trips and commits therefore follow the amount of data, not the number of spaces.
//!
//! The checks of a batch have a round of their own, before any pull asks for events. A long answer
//! would otherwise use up the batch's time, and defer every pull that has got only as far as its
//! check.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::{FRAME_MAX, encode};
use consilience_crdt::replica::{Client, Next, Request, Response, Verified};
use itertools::Itertools;
use libp2p::PeerId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::net::proto::wire::{BATCH_BYTES, BATCH_SPACES_MAX, response_size};
use crate::net::proto::{PullResult, Pulled};
use crate::net::transport::channel::Fault;
use crate::net::transport::trace::PullTrace;
use crate::process::Arrivals;
use crate::writer::SpaceReplica;

/// This long after the checks, pulls that have not advanced are deferred. Their version vectors are
/// getting stale, and another neighbor may be free.
pub const BATCH_TIME: Duration = Duration::from_secs(1);
/// Requests share a message up to this size, which keeps it within one frame.
const REQUEST_BYTES_MAX: usize = FRAME_MAX / 2;
/// A check with the longest name of a space. All checks of a batch fit in one message.
const CHECK_BYTES_MAX: usize = 300;
const _: () = assert!(BATCH_SPACES_MAX * CHECK_BYTES_MAX <= REQUEST_BYTES_MAX);
/// A catch-up may keep what it has received in memory. Once the unfinished pulls have received this
/// much, the largest continues alone, so that only one can hold a large pattern.
const RECEIVED_BYTES_MAX: usize = 2 * BATCH_BYTES;

/// A response on its way to the writer thread.
pub enum Received {
    Response(Response),
    /// A [`Response::Events`] that has been decoded and verified.
    Events {
        events: Vec<Verified>,
        /// The [`response_size`].
        size: usize,
        _permit: OwnedSemaphorePermit,
    },
}

impl Received {
    /// Decodes one frame of events, once `budget` has a permit. Other responses are left to the
    /// client, which decodes long ones lazily and applies the events before a malformed one.
    pub async fn decode(response: Response, budget: Arc<Semaphore>) -> Self {
        if let Response::Events(events) = &response
            && events.len() <= FRAME_MAX
            && let Ok(permit) = budget.acquire_owned().await
            && let Ok(events) = Verified::sequence(events).collect()
        {
            return Self::Events {
                events,
                size: response_size(&response),
                _permit: permit,
            };
        }
        Self::Response(response)
    }
}

/// The pull of one space.
pub struct Pull {
    pub space: SpaceName,
    pub client: Client,
    pub next: Next,
    /// Whether the replica has lost patterns, which a later pull may restore.
    pub is_damaged: bool,
    pub trace: PullTrace,
    received_bytes: usize,
}

impl Pull {
    pub fn start(
        peer: PeerId,
        space: SpaceName,
        mut client: Client,
        replica: &SpaceReplica,
    ) -> Result<Self, Fault> {
        let trace = PullTrace::new(peer, &space);
        Ok(Self {
            space,
            next: trace.span().in_scope(|| client.pull(replica))?,
            client,
            is_damaged: false,
            trace,
            received_bytes: 0,
        })
    }

    /// The requests to send. Only the last one has a response.
    pub fn requests(&self) -> &[Request] {
        match &self.next {
            Next::Send(requests) => requests,
            Next::Wait | Next::Done(_) => &[],
        }
    }

    /// Whether the next step belongs to a catch-up, or fetches contents or lost patterns.
    pub fn fetches_patterns(&self) -> bool {
        let request = self.requests().last();
        request.is_some_and(|request| !request.compares_versions())
    }

    /// Whether the pull has got further than a check that found a difference.
    fn has_advanced(&self) -> bool {
        self.received_bytes > 0
    }

    /// Whether the pull has yet to get an answer to the check with which it begins.
    pub fn awaits_check(&self) -> bool {
        !self.has_advanced() && matches!(self.requests(), [Request::Check { .. }])
    }

    /// Applies responses to the last request.
    pub fn receive(
        &mut self,
        replica: &mut SpaceReplica,
        responses: Vec<Received>,
    ) -> Result<(), Fault> {
        let _span = self.trace.span().enter();
        self.next = Next::Wait;
        for response in responses {
            if self.next != Next::Wait {
                return Err(invalid_answer());
            }
            self.next = match response {
                Received::Response(response) => {
                    if !matches!(response, Response::Buckets(_)) {
                        self.received_bytes += response_size(&response);
                    }
                    self.client.receive(replica, response)?
                }
                Received::Events { events, size, .. } => {
                    self.received_bytes += size;
                    self.client.receive_verified(replica, events)?
                }
            };
        }
        self.is_damaged = !replica.lost().is_empty();
        Ok(())
    }

    /// Returns what has arrived. Call this once after each [`Pull::receive`], even if that fails.
    pub fn take_arrivals(&mut self) -> Arrivals {
        self.trace.record(&self.space, &mut self.client, &self.next)
    }
}

pub fn invalid_answer() -> Fault {
    Fault::Peer("it sent an invalid answer to a batch of requests".into())
}

pub struct Batch {
    started: Instant,
    deadline: Instant,
    /// The spaces whose pulls have yet to start.
    waiting: VecDeque<SpaceName>,
    /// The spaces whose pulls have started and have no result, each with its rank in that order.
    unfinished: BTreeMap<SpaceName, usize>,
    /// The pulls that have a request to send, the most advanced first.
    ready: VecDeque<Pull>,
    /// The results since the last report.
    results: Vec<(SpaceName, PullResult)>,
    /// The time since the last report that was spent waiting for the peer to report differences.
    pub comparing: Duration,
    /// Whether the state machine expects the results.
    pub is_reported: bool,
}

impl Batch {
    pub fn new(spaces: Vec<SpaceName>) -> Self {
        let started = Instant::now();
        Self {
            started,
            deadline: started + BATCH_TIME,
            waiting: spaces.into(),
            unfinished: BTreeMap::new(),
            ready: VecDeque::new(),
            results: Vec::new(),
            comparing: Duration::ZERO,
            is_reported: true,
        }
    }

    pub fn is_finished(&self) -> bool {
        self.waiting.is_empty() && self.unfinished.is_empty()
    }

    pub fn has_requests(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns as many spaces as fit in one message, whose pulls the caller must start.
    pub fn start(&mut self) -> Vec<SpaceName> {
        let spaces: Vec<_> = self
            .waiting
            .drain(..BATCH_SPACES_MAX.min(self.waiting.len()))
            .collect();
        self.unfinished.extend(spaces.iter().cloned().zip(0..));
        spaces
    }

    /// Removes the pulls for the next round. Each must be put back or finished.
    pub fn next_round(&mut self) -> Vec<Pull> {
        if self.ready.iter().any(Pull::awaits_check) {
            let (checks, others): (Vec<_>, Vec<_>) = take(&mut self.ready)
                .into_iter()
                .partition(Pull::awaits_check);
            self.ready = others.into();
            return checks;
        }

        let received = self.ready.iter().map(|pull| pull.received_bytes);
        if received.clone().sum::<usize>() > RECEIVED_BYTES_MAX
            && let Some(largest) = received.position_max()
        {
            return Vec::from_iter(self.ready.remove(largest));
        }

        let mut bytes = 0;
        let fitting = self.ready.iter().take_while(|pull| {
            bytes += encode(&(&pull.space, pull.requests())).len();
            bytes <= REQUEST_BYTES_MAX
        });
        let count = fitting.count().max(1).min(self.ready.len());
        self.ready.drain(..count).collect()
    }

    /// Puts a pull at the front of the queue for the next round.
    pub fn put_back(&mut self, pull: Pull) {
        self.ready.push_front(pull);
    }

    pub fn finish(&mut self, space: SpaceName, result: PullResult) {
        self.unfinished.remove(&space);
        self.results.push((space, result));
    }

    /// When the batch has used up its time.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Call this after a round of checks. Restores the order of the pulls, and restarts the time.
    pub fn on_checked(&mut self) {
        let ready = self.ready.make_contiguous();
        ready.sort_by_key(|pull| self.unfinished[&pull.space]);
        self.deadline = Instant::now() + BATCH_TIME;
    }

    /// Defers the pulls that have not advanced, if the batch has used up its time.
    pub fn defer_if_late(&mut self) {
        if Instant::now() < self.deadline() {
            return;
        }
        for pull in take(&mut self.ready) {
            if pull.has_advanced() {
                self.ready.push_back(pull);
            } else {
                self.finish(pull.space, PullResult::Deferred);
            }
        }
        self.defer_waiting();
    }

    /// Ends the batch after its stream has failed.
    pub fn fail(&mut self) {
        self.ready.clear();
        for space in take(&mut self.unfinished).into_keys() {
            self.finish(space, PullResult::Failed);
        }
        self.defer_waiting();
    }

    /// Returns the results since the last call, if there are any.
    pub fn take_report(&mut self, peer: PeerId) -> Option<Pulled> {
        (self.is_reported && !self.results.is_empty()).then(|| Pulled {
            peer,
            started: self.started,
            comparing: take(&mut self.comparing),
            results: take(&mut self.results),
        })
    }

    fn defer_waiting(&mut self) {
        for space in take(&mut self.waiting) {
            self.finish(space, PullResult::Deferred);
        }
    }
}
