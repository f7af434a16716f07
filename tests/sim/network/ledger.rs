//! The oracle of a [`Rebalancing`](super::Rebalancing): where each space belongs, which writes have
//! been acknowledged, and the checks that compare the nodes with that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consilience::net::proto::Command;
use consilience::process::PlacementState;
use consilience::tombstone;
use consilience::writer::SpaceVersions;
use consilience_crdt::model::{Actor, SpaceName, Versions};
use crdts::{CmRDT, CvRDT};

use super::Simulation;
use super::calls::{LINK_AGE_MIN, Promise};
use super::drops::has_events;
use super::store::includes;

/// The share of writes that are removals, in percent.
const REMOVALS: u64 = 10;

#[derive(Default)]
pub struct Ledger {
    /// The nodes that replicate each application space, and since when.
    pub replicas: BTreeMap<SpaceName, BTreeMap<usize, Duration>>,
    /// The acknowledged writes to each application space and tombstone space.
    acknowledged: BTreeMap<SpaceName, Versions>,
    /// The new replicas that have not yet had a link to another replica.
    unlinked: Vec<(usize, SpaceName)>,
    /// How long each of the other new replicas has waited for its first such link.
    pub link_delays: Vec<Duration>,
}

impl Ledger {
    pub fn nodes_with(&self, space: &SpaceName) -> Vec<usize> {
        self.replicas[space].keys().copied().collect()
    }

    pub fn is_replica(&self, node: usize, space: &SpaceName) -> bool {
        self.replicas[space].contains_key(&node)
    }

    fn spaces_of(&self, node: usize) -> impl Iterator<Item = &SpaceName> {
        let spaces = self.replicas.iter();
        spaces.filter_map(move |(space, nodes)| nodes.contains_key(&node).then_some(space))
    }

    fn acknowledged(&self, name: &SpaceName) -> Versions {
        self.acknowledged.get(name).cloned().unwrap_or_default()
    }
}

impl Simulation {
    /// Creates a space with one event on a node that has not started. Empty spaces do not spread.
    pub(super) fn write_first_event(&mut self, node: usize, space: &SpaceName) {
        let store = &mut self.machines[node].store;
        store.create(space.clone()).write(Actor(u64::MAX));
        self.ledger
            .acknowledged
            .insert(space.clone(), store.versions(space));
    }

    /// Writes to a space or to its tombstones, if the node is running and accepts that.
    pub(super) fn try_write(&mut self, node: usize, space: &SpaceName) {
        let machine = &self.machines[node];
        let process = machine.process.as_ref();
        let Some(process) = process.filter(|_| machine.store.contains(space)) else {
            return;
        };
        if process.fences.contains_key(space) {
            return self.totals.count("writes refused by a fence");
        }

        let actor = *process.new_actors.get(space).unwrap_or(&process.actor);
        let name = if self.random.percent(REMOVALS) {
            tombstone::space_of(space)
        } else {
            space.clone()
        };
        self.write_as(node, name.clone(), actor);

        self.totals.count("writes");
        let dot = self.machines[node].store.versions(&name).dot(actor);
        self.ledger.acknowledged.entry(name).or_default().apply(dot);
    }

    pub(super) fn on_added(&mut self, node: usize, space: &SpaceName) {
        let now = self.now();
        let nodes = self.ledger.replicas.entry(space.clone()).or_default();
        nodes.insert(node, now);
        self.ledger.unlinked.push((node, space.clone()));
    }

    /// Records which new replicas now have a link to another replica.
    pub(super) fn measure_link_delays(&mut self) {
        for (node, space) in std::mem::take(&mut self.ledger.unlinked) {
            let nodes = &self.ledger.replicas[&space];
            let Some(added) = nodes.get(&node) else {
                continue;
            };

            let links = nodes.keys().filter_map(|to| self.linked_since(node, *to));
            match links.min() {
                Some(linked) => self.ledger.link_delays.push(linked.saturating_sub(*added)),
                None => self.ledger.unlinked.push((node, space)),
            }
        }
    }

    /// Checks that a deletion has lost nothing. `fenced` are the node's events when it stopped
    /// writing. Only deletions remove events, so this covers the whole run.
    pub(super) fn on_dropped(&mut self, node: usize, space: &SpaceName, fenced: &SpaceVersions) {
        self.totals.count("replicas dropped");
        if let Some(nodes) = self.ledger.replicas.get_mut(space) {
            nodes.remove(&node);
        }

        let stores = self.machines.iter().map(|machine| &machine.store);
        let stores: Vec<_> = stores.filter(|store| store.contains(space)).collect();
        let is_complete = [space, &tombstone::space_of(space)].iter().all(|name| {
            let mut remaining = Versions::new();
            for store in &stores {
                remaining.merge(store.versions(name));
            }
            includes(&remaining, &self.ledger.acknowledged(name))
        });
        let has_successor = stores
            .iter()
            .any(|store| !store.damaged.contains(space) && has_events(store, space, fenced));

        let problem = if stores.is_empty() {
            "it was the last replica"
        } else if !is_complete {
            "acknowledged writes are missing from all other stores"
        } else if !has_successor {
            "no undamaged replica has its events"
        } else {
            return;
        };
        self.fail(format!("node {node} has dropped {space}, but {problem}"));
    }

    pub(super) fn check_drop_reply(&mut self, node: usize, space: &SpaceName, is_ok: bool) {
        if self.machines[node].store.is_dropped(space) != is_ok {
            self.fail(format!(
                "node {node} has misreported whether it dropped {space}"
            ));
        }
    }

    /// Writes to all spaces of a running node, and starts a barrier.
    pub(super) fn write_and_wait(&mut self, node: usize, timeout: Duration) {
        let spaces: Vec<_> = self.ledger.spaces_of(node).cloned().collect();
        let mut events = Vec::new();
        for space in spaces {
            self.try_write(node, &space);
            events.push((space.clone(), self.machines[node].store.versions(&space)));
        }

        let promise = Promise::Replicated(self.now(), events);
        self.call(node, Command::WaitInSync(timeout), promise);
    }

    /// Checks that the caller's events are on all replicas that were connected to it throughout a
    /// barrier, either directly or through other replicas of the same space.
    pub(super) fn check_replicated(
        &mut self,
        caller: usize,
        started: Duration,
        events: &[(SpaceName, Versions)],
    ) {
        self.totals.count("barriers passed");
        for (space, versions) in events {
            let has_lasted = |since: &Duration| *since + LINK_AGE_MIN <= started;
            let is_replica = |node| {
                self.ledger.replicas[space]
                    .get(&node)
                    .is_some_and(has_lasted)
            };
            let is_edge = |a, b| {
                is_replica(b) && is_replica(a) && self.linked_since(a, b).iter().any(has_lasted)
            };

            for node in self.reachable(caller, is_edge) {
                if node != caller && self.linked_since(caller, node).is_none() {
                    self.totals.count("indirect nodes behind a barrier");
                }
                if node != caller && !includes(&self.machines[node].store.versions(space), versions)
                {
                    self.fail(format!(
                        "the barrier of node {caller} passed, but node {node} is missing events of \
                         {space}"
                    ));
                }
            }
        }
    }

    /// Returns the first difference between the nodes and the ledger. All nodes must be running.
    pub(super) fn compare_with_ledger(&self) -> Result<(), String> {
        let mut assigned = vec![BTreeSet::new(); self.machines.len()];
        for (space, nodes) in &self.ledger.replicas {
            for name in [space, &tombstone::space_of(space)] {
                let acknowledged = self.ledger.acknowledged(name);
                for &node in nodes.keys() {
                    if self.machines[node].store.versions(name) != acknowledged {
                        return Err(format!("node {node} disagrees about the events of {space}"));
                    }
                    assigned[node].insert(name.clone());
                }
            }
        }

        for (node, assigned) in assigned.iter().enumerate() {
            self.check_stored_spaces(node, assigned)?;
        }
        self.compare_lists()?;
        (0..self.machines.len()).try_for_each(|node| self.check_reported_placement(node))
    }

    fn check_stored_spaces(
        &self,
        node: usize,
        assigned: &BTreeSet<SpaceName>,
    ) -> Result<(), String> {
        let store = &self.machines[node].store;
        for name in store.names() {
            if !name.is_membership_space() && !assigned.contains(&name) {
                return Err(format!("node {node} should not store {name}"));
            }
        }
        for name in assigned {
            if !name.is_of_removed() && !store.contains(name) {
                return Err(format!("node {node} does not store {name}"));
            }
        }
        match self.running(node).fences.keys().next() {
            Some(space) => Err(format!("node {node} still refuses writes to {space}")),
            None => Ok(()),
        }
    }

    fn check_reported_placement(&self, node: usize) -> Result<(), String> {
        for placement in self.running(node).state.placement(self.timeline.now()) {
            let nodes = self.ledger.nodes_with(&placement.space);
            let state = if nodes.contains(&node) {
                PlacementState::Replicated
            } else {
                PlacementState::Dropped
            };
            if placement.state != state
                || placement.replicas != nodes.len()
                || placement.unreachable > 0
            {
                return Err(format!(
                    "node {node} reports {placement:?}, but the replicas are {nodes:?}"
                ));
            }
        }
        Ok(())
    }
}
