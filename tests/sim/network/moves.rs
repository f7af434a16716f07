//! Plays the operator of a [`Rebalancing`](super::Rebalancing), who moves spaces between nodes and
//! repeats the commands that fail.

use std::collections::VecDeque;
use std::time::Duration;

use consilience::net::proto::{CallId, Command};
use consilience_crdt::model::SpaceName;

use super::Simulation;
use super::calls::Promise;
use super::driver::{Event, Exit};

const DROP_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest pause between two steps of a move, in milliseconds.
const PAUSE_MS: u64 = 1000;

/// A sequence of changes to the replicas of one space.
pub struct Move {
    pub space: SpaceName,
    steps: VecDeque<Step>,
    not_before: Duration,
    /// The commands of the latest attempt.
    calls: Vec<CallId>,
}

#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Repeated until the node acknowledges it.
    Add(usize),
    /// Repeated until the node has deleted its replica.
    Drop(usize),
    /// Attempted once.
    TryDrop(usize),
    /// Attempted once, on both nodes at the same moment.
    TryDropBoth([usize; 2]),
    Damage(usize),
    Repair(usize),
}

impl Move {
    pub fn new(space: SpaceName, steps: Vec<Step>, not_before: Duration) -> Self {
        Self {
            space,
            steps: steps.into(),
            not_before,
            calls: Vec::new(),
        }
    }

    pub fn has_started(&self, now: Duration) -> bool {
        !self.calls.is_empty() || self.not_before <= now
    }

    pub fn next_step(&self) -> Option<Step> {
        self.steps.front().copied()
    }
}

impl Simulation {
    /// Attempts the next step of a move, if that is due. Returns whether the move is complete.
    ///
    /// With a probability of `crashes` percent, a replica of the space stops during a drop.
    pub(super) fn continue_move(&mut self, work: &mut Move, crashes: u64) -> bool {
        let is_waiting = work.calls.iter().any(|id| self.calls.contains_key(id));
        if is_waiting || self.now() < work.not_before {
            return false;
        }
        let Some(step) = work.next_step() else {
            return true;
        };

        let space = &work.space;
        let is_done = match step {
            Step::Add(node) if self.ledger.is_replica(node, space) => true,
            Step::Add(node) => {
                if self.machines[node].process.is_some() {
                    let command = Command::AddSpace(space.clone());
                    work.calls = vec![self.call(node, command, Promise::Added(space.clone()))];
                }
                false
            }
            Step::Drop(node) if !self.ledger.is_replica(node, space) => true,
            Step::Drop(node) => {
                self.try_drop(work, &[node], crashes);
                false
            }
            Step::TryDrop(node) => self.try_drop(work, &[node], crashes),
            Step::TryDropBoth(nodes) => self.try_drop(work, &nodes, crashes),
            Step::Damage(node) => {
                self.totals.count("replicas damaged");
                self.machines[node].store.damaged.insert(space.clone());
                true
            }
            Step::Repair(node) => {
                self.machines[node].store.damaged.remove(space);
                true
            }
        };

        if is_done {
            work.steps.pop_front();
            work.not_before = self.now() + self.delay(PAUSE_MS);
        }
        false
    }

    /// Has each node drop the space, usually right after a write. Returns false if one of them is
    /// not running.
    fn try_drop(&mut self, work: &mut Move, nodes: &[usize], crashes: u64) -> bool {
        if nodes.iter().any(|n| self.machines[*n].process.is_none()) {
            return false;
        }
        if nodes.len() > 1 {
            self.totals.count("simultaneous drops");
        }

        let space = &work.space;
        work.calls.clear();
        // A fenced node receives nothing, so simultaneous drops could confirm each other only if
        // neither node has a recent write.
        let writes_first = nodes.len() == 1 || self.random.percent(50);
        for &node in nodes {
            if writes_first {
                self.try_write(node, space);
            }
            let command = Command::DropSpace(space.clone(), DROP_TIMEOUT);
            let id = self.call(node, command, Promise::Dropped(space.clone()));
            work.calls.push(id);
        }

        if self.random.percent(crashes) {
            let replica = self.random.pick(&self.ledger.nodes_with(space));
            let victim = self.random.pick(&[nodes[0], replica]);
            // The first request is sent within a tick, and a handoff takes a few round trips.
            let delay = self.delay(100 + 4 * self.faults.latency_ms);
            self.stop_after(victim, delay);
        }
        true
    }

    /// Ends the process of a node in a random way, if it is running.
    pub(super) fn stop_after(&mut self, node: usize, delay: Duration) {
        if self.machines[node].process.is_some() {
            let exit = self.random.pick(&Exit::ALL);
            self.schedule(node, delay, Event::Stop(exit));
        }
    }
}
