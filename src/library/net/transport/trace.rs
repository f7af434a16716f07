//! What operators see of replication: the spans of pulls and catch-ups, and counts of arrivals.
//!
//! Spans and their events hold peer ids, space names and numbers. They never hold any part of a
//! pattern, nor an error message, which could quote one.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Arc, Mutex};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{Client, Next, Outcome};
use libp2p::PeerId;
use tracing::{Span, debug, debug_span};

use crate::concurrency::lock;
use crate::net::proto::Input;
use crate::process::Arrivals;

/// The arrivals that the state machine has yet to learn of. The writer thread adds them here,
/// because it cannot wait for room in a queue.
#[derive(Clone, Default)]
pub struct UnreportedArrivals(Arc<Mutex<BTreeMap<PeerId, Arrivals>>>);

impl UnreportedArrivals {
    /// Counts data from `peer`, which must be durable.
    pub fn add(&self, peer: PeerId, arrivals: Arrivals) {
        if arrivals != Arrivals::default() {
            *lock(&self.0).entry(peer).or_default() += arrivals;
        }
    }

    pub fn take(&self) -> impl Iterator<Item = Input> {
        let peers = mem::take(&mut *lock(&self.0)).into_iter();
        peers.map(|(peer, arrivals)| Input::Arrived(peer, arrivals))
    }
}

/// The spans of one pull. Logs the result when it is dropped, so an interrupted pull shows too.
pub struct PullTrace {
    peer: PeerId,
    pull: Span,
    catch_up: Option<Span>,
    total: Arrivals,
    outcome: Option<Outcome>,
}

impl PullTrace {
    pub fn new(peer: PeerId, space: &SpaceName) -> Self {
        Self {
            peer,
            pull: debug_span!("pull", %peer, %space),
            catch_up: None,
            total: Arrivals::default(),
            outcome: None,
        }
    }

    /// The innermost span.
    pub fn span(&self) -> &Span {
        self.catch_up.as_ref().unwrap_or(&self.pull)
    }

    /// Records the steps that have brought `client` to `next`, and returns what arrived in them.
    pub fn record(&mut self, space: &SpaceName, client: &mut Client, next: &Next) -> Arrivals {
        if client.is_catching_up() && self.catch_up.is_none() {
            let span = debug_span!(parent: &self.pull, "catch_up", peer = %self.peer, %space);
            span.in_scope(|| debug!("Merkle repair started"));
            self.catch_up = Some(span);
        }

        let arrivals = Arrivals {
            gossip_events: 0,
            pull_events: client.take_new_events(),
            catch_ups: matches!(next, Next::Done(Outcome::Merging { .. })).into(),
            catch_up_patterns: client.take_fetched_patterns(),
        };
        self.total += arrivals;
        arrivals
    }

    pub fn finish(mut self, outcome: Outcome) {
        self.outcome = Some(outcome);
    }
}

impl Drop for PullTrace {
    fn drop(&mut self) {
        let outcome = match self.outcome {
            Some(Outcome::UpToDate { .. } | Outcome::Merging { .. }) => "complete",
            Some(Outcome::Busy) => "busy",
            Some(Outcome::Quarantined | Outcome::PeerQuarantined) => "quarantined",
            None => "interrupted",
        };

        let _pull = self.pull.enter();
        if let Some(span) = self.catch_up.take() {
            let patterns = self.total.catch_up_patterns;
            span.in_scope(|| debug!(%outcome, patterns, "Merkle repair ended"));
        }
        debug!(%outcome, events = self.total.pull_events, "pull ended");
    }
}
