//! The environment of all components: the current time, random numbers and the output queue.

use std::mem;
use std::time::UNIX_EPOCH;

use fastrand::Rng;

use super::ids::CallId;
use super::output::{Action, Job, Output, Response};
use super::time::Now;
use crate::error::Result;

/// A mechanism that tests can disable, to show that the simulator notices its absence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Safeguard {
    /// A dial that gets no answer is abandoned. Otherwise the peer would never be dialed again.
    DialTimeout,
    /// The member list is read again if it changed during a read. Otherwise a revocation could go
    /// unnoticed.
    RereadMembers,
    /// A barrier is relayed to nodes that are not neighbors. Otherwise it would succeed before
    /// they have the events.
    RelayBarrier,
    /// Foreign addresses that are reported for this node's peer id are probed. Otherwise two clones
    /// that only know a third node would never meet.
    ProbeClones,
    /// A barrier follows each space beyond the partners of this node. Otherwise it would miss
    /// replicas of a space that many groups share.
    FollowSpaces,
    /// Sync streams are reopened when a dropped space is added again. Otherwise neighbors would
    /// assume that this node still has its former events.
    RestartStreams,
    /// A long pull ends when another one takes over. Otherwise both would download the same events.
    PreemptPulls,
    /// A long pull lets other spaces use its link. Otherwise they would wait until it has ended.
    YieldLinks,
    /// A neighbor's list of spaces counts only once it is complete. Otherwise a first sync could
    /// end after the first page.
    AwaitCompleteOffers,
    /// Offers from a stream that was replaced are ignored. Otherwise they could undo later ones.
    IgnoreReplacedStreams,
    /// A node that forgets or ignores a neighbor's offers closes their stream. Otherwise the
    /// neighbor would never send its list again.
    CloseIgnoredStreams,
    /// A barrier's request counts as failed when its stream is reset. Otherwise the barrier would
    /// succeed without the reply.
    FailLostReplies,
}

/// Passed to every method that needs the time or a random number, or has an effect.
pub struct Context {
    /// The time of the current input.
    pub now: Now,
    pub rng: Rng,
    outputs: Vec<Output>,
    has_unsaved_changes: bool,
    disabled: Option<Safeguard>,
}

impl Context {
    pub fn new(now: Now, seed: u64, disabled: Option<Safeguard>) -> Self {
        Self {
            now,
            rng: Rng::with_seed(seed),
            outputs: Vec::new(),
            has_unsaved_changes: false,
            disabled,
        }
    }

    /// A random number for [`back_off`](super::backoff::back_off).
    pub fn jitter(&mut self) -> u32 {
        self.rng.u32(..)
    }

    /// A random number below `end`, or 0 if `end` is 0.
    pub fn random_below(&mut self, end: usize) -> usize {
        self.rng.usize(..end.max(1))
    }

    /// Returns an id for a request, which no earlier request of this node has had.
    pub fn unique_id(&mut self) -> u64 {
        // A virtual machine that is restored from a snapshot repeats its random numbers.
        let time = self.now.wall.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.rng.u64(..) ^ (time.as_secs() << 32) ^ u64::from(time.subsec_nanos())
    }

    pub fn is_enabled(&self, safeguard: Safeguard) -> bool {
        self.disabled != Some(safeguard)
    }

    pub fn emit(&mut self, output: Output) {
        if matches!(output, Output::Save(..)) {
            self.has_unsaved_changes = false;
        }
        self.outputs.push(output);
    }

    pub fn network(&mut self, action: Action) {
        self.emit(Output::Network(action));
    }

    pub fn store(&mut self, job: Job) {
        self.emit(Output::Store(job));
    }

    pub fn reply(&mut self, call: CallId, result: Result<Response>) {
        self.emit(Output::Reply(call, result));
    }

    /// Has the state saved within a second.
    pub fn save_soon(&mut self) {
        self.has_unsaved_changes = true;
    }

    pub fn has_unsaved_changes(&self) -> bool {
        self.has_unsaved_changes
    }

    pub fn take_outputs(&mut self) -> Vec<Output> {
        mem::take(&mut self.outputs)
    }
}
