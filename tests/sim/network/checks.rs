//! The time bounds that hold throughout a run, and the definition of convergence.

use std::collections::BTreeSet;
use std::time::Duration;

use consilience::net::member_list::Reader;
use consilience::net::proto::links::overlay::is_small;
use consilience::process::Decision;

use super::history::data_spaces;
use super::machine::Process;
use super::store::Space;
use super::{FOUNDER, Simulation};
use crate::Failure;

/// A change to the stored member list is in force within this time, unless the disk fails.
pub const DECISION_DELAY_MAX: Duration = Duration::from_secs(2);
/// The state machine retries a failed store job within this time.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Leaves room for several backoffs of the longest kind, which is 64 s.
pub const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);
pub const FINAL_BARRIER_TIMEOUT: Duration = Duration::from_secs(120);
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Simulation {
    /// Checks that commands are answered and decisions are applied in time.
    pub(super) fn check_deadlines(&mut self) {
        let now = self.now();
        if let Some((id, call)) = self.calls.iter().find(|(_, call)| call.deadline < now) {
            self.fail(format!("node {} has not answered {id:?}", call.node));
        }

        for node in self.running_nodes() {
            let process = self.process(node);
            if process.decisions_due > now {
                continue;
            }

            let in_force = process.rules.decisions.clone();
            let list = process.state.cluster_key().member_list();
            let Some(Space::Members(replica, _)) = self.machines[node].store.get_mut(&list) else {
                continue;
            };
            if let Ok(stored) = Reader::default().read(replica)
                && stored.is_complete
                && stored.decisions != in_force
            {
                self.fail(format!(
                    "node {node} has not applied its member list: {in_force:?} is in force, but \
                     {:?} is stored",
                    stored.decisions
                ));
            }
        }
    }

    /// Runs until the cluster has converged. Nodes outside the cluster keep trying to join it.
    pub(super) fn await_convergence(&mut self) -> Result<(), Failure> {
        let deadline = self.now() + CONVERGENCE_TIMEOUT;
        while let Err(problem) = self.check_convergence() {
            if self.now() > deadline {
                self.fail(format!("no convergence: {problem}"));
            }
            self.rejoin_members();
            self.advance(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Checks that a barrier succeeds in a cluster that has converged.
    pub(super) fn await_final_barrier(&mut self) -> Result<(), Failure> {
        let members = self.members();
        if members.len() < 2 {
            return Ok(());
        }

        let passed = |simulation: &Self| simulation.totals.counts.get("barriers passed").copied();
        let passed_before = passed(self);
        let node = self.random.pick(&members);
        self.write_any(node);
        self.wait_in_sync(node, FINAL_BARRIER_TIMEOUT);
        while !self.calls.is_empty() {
            self.advance(POLL_INTERVAL)?;
        }

        if passed(self) == passed_before {
            self.fail(format!("the barrier of node {node} failed without faults"));
        }
        self.advance(Duration::ZERO)
    }

    /// The nodes that the founder has not revoked.
    pub(super) fn members(&self) -> Vec<usize> {
        let decisions = &self.running(FOUNDER).rules.decisions;
        let is_revoked = |node: usize| {
            decisions.get(&self.machines[node].files.peer) == Some(&Decision::Revoked)
        };
        (0..self.machines.len())
            .filter(|node| !is_revoked(*node))
            .collect()
    }

    /// Since when the sync streams between two nodes have worked in both directions.
    pub(super) fn linked_since(&self, a: usize, b: usize) -> Option<Duration> {
        let since = |from: usize, to: usize| {
            let from = self.machines[from].process.as_ref()?;
            let to = self.machines[to].process.as_ref()?;
            let (stream, opened) = from.links.get(&to.state.id())?.open_stream()?;
            let near = from.connections.get(&stream.connection)?;
            let far = to.connections.get(&stream.connection)?;

            let is_served = to.inbound.get(&from.state.id()) == Some(&stream);
            (is_served && !near.is_broken && !far.is_broken)
                .then(|| opened.max(near.stalled_until).max(far.stalled_until))
        };
        Some(since(a, b)?.max(since(b, a)?))
    }

    /// The nodes to which a path leads from `start`, including `start` itself.
    pub(super) fn reachable(
        &self,
        start: usize,
        is_edge: impl Fn(usize, usize) -> bool,
    ) -> BTreeSet<usize> {
        let mut reached = BTreeSet::from([start]);
        let mut frontier = vec![start];
        while let Some(from) = frontier.pop() {
            for to in 0..self.machines.len() {
                if !reached.contains(&to) && is_edge(from, to) {
                    reached.insert(to);
                    frontier.push(to);
                }
            }
        }
        reached
    }

    /// Returns the first reason why the cluster has not converged. All nodes must be running.
    fn check_convergence(&self) -> Result<(), String> {
        let members = self.members();
        if let Some(node) = self.banned.iter().find(|node| members.contains(node)) {
            return Err(format!("the revocation of node {node} is lost"));
        }

        self.check_distinct_ids(&members)?;
        self.check_links(&members)?;
        self.check_agreement(&members)?;
        match self.calls.keys().next() {
            Some(id) => Err(format!("{id:?} is open")),
            None => Ok(()),
        }
    }

    fn check_distinct_ids(&self, members: &[usize]) -> Result<(), String> {
        let mut peers = BTreeSet::new();
        let mut replicas = BTreeSet::new();
        for node in members {
            let files = &self.machines[*node].files;
            if !peers.insert(files.peer) || !replicas.insert(files.replica) {
                return Err(format!("node {node} shares an id with a clone"));
            }
        }
        Ok(())
    }

    /// Members must form one component, or a full mesh as far as firewalls permit if there are few.
    fn check_links(&self, members: &[usize]) -> Result<(), String> {
        let is_linked = |a, b| {
            self.linked_since(a, b)
                .is_some_and(|time| time <= self.now())
        };
        let component = self.reachable(FOUNDER, is_linked);
        // An overestimate, because the ids that clones have announced but never taken also count.
        let known = |node: &usize| self.running(*node).state.peers(self.timeline.now()).len();
        let expects_mesh = is_small(self.machines.len()) && members.iter().map(known).all(is_small);

        for &a in members {
            if !component.contains(&a) {
                return Err(format!("node {a} is not linked to the cluster"));
            }
            for connection in self.running(a).connections.values() {
                let b = connection.remote.node;
                if !members.contains(&b) {
                    return Err(format!("node {a} is connected to the revoked node {b}"));
                }
            }
            for &b in members {
                if expects_mesh && a != b && self.machines[b].is_dialable && !is_linked(a, b) {
                    return Err(format!("node {a} is not linked to node {b}"));
                }
            }
        }
        Ok(())
    }

    fn check_agreement(&self, members: &[usize]) -> Result<(), String> {
        let founder = self.running(FOUNDER);
        let mut spaces = data_spaces().to_vec();
        spaces.push(founder.state.cluster_key().member_list());

        for &node in members {
            if self.running(node).rules.decisions != founder.rules.decisions {
                return Err(format!("node {node} disagrees about the decisions"));
            }
            for space in &spaces {
                let versions = |node: usize| self.machines[node].store.versions(space);
                if versions(node) != versions(FOUNDER) {
                    return Err(format!("node {node} disagrees about space {space}"));
                }
            }
        }
        Ok(())
    }

    pub(super) fn running(&self, node: usize) -> &Process {
        let process = self.machines[node].process.as_ref();
        process.expect("all nodes run once the faults have ended")
    }
}
