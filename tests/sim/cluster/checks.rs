//! Invariant checks during a run, and the convergence check after all faults have ended.

use std::collections::BTreeSet;

use consilience_crdt::replica::Replica;

use super::{CONVERGENCE_TIMEOUT, Cluster, Process, Result, error_text, observation};
use crate::disk::Medium;
use crate::oracle::{applied, lost, renamed};
use crate::plan::Network;

impl<M: Medium> Cluster<M> {
    pub(crate) fn up(&self) -> impl Iterator<Item = (usize, &Replica<M>)> {
        self.nodes
            .iter()
            .enumerate()
            .filter_map(|(index, node)| match &node.process {
                Process::Up(replica) => Some((index, &**replica)),
                _ => None,
            })
    }

    pub(super) fn check(&self) -> Result<()> {
        for (node, replica) in self.up() {
            self.oracle
                .check(replica)
                .map_err(|what| format!("node {node}: {what}"))?;
            if !replica.is_vector_digest_current().map_err(error_text)? {
                return Err(format!("node {node} has a stale digest of its versions"));
            }
        }
        Ok(())
    }

    /// Whether two processes may have written events as the same actor.
    pub(crate) fn may_have_forks(&self) -> bool {
        !self.suspended.is_empty() || !self.backups.is_empty()
    }

    /// Ends all faults and waits for the nodes to converge. Every event that any node had before
    /// must then be on all nodes.
    pub(super) fn heal_and_converge(&mut self) -> Result<()> {
        let faulty_network = self.network;
        if !faulty_network.is_manual {
            self.network = Network::GOOD;
        }
        self.partitions.clear();
        for node in 0..self.nodes.len() {
            self.change(node, |replica| {
                replica.storage_mut().set_free(None);
                Ok(())
            })?;
        }
        for node in 0..self.nodes.len() {
            self.start(node)?;
        }

        let events = |(_, replica): (_, &Replica<M>)| applied(replica, replica.versions());
        let before: BTreeSet<_> = self.up().flat_map(events).collect();
        let has_silent_loss = self.has_silent_loss;
        let end = self.now + CONVERGENCE_TIMEOUT;
        loop {
            // Nothing else may depend on the hourly comparison of roots.
            for node in (0..self.nodes.len()).filter(|_| has_silent_loss) {
                self.change(node, |replica| {
                    replica.resume_root();
                    Ok(())
                })?;
            }
            if faulty_network.is_manual {
                self.sync_all()?;
            } else {
                self.advance(self.now + 1_000)?;
            }
            if self.have_converged() && !self.rewrite_all_hidden_opinions()? {
                break;
            }
            if self.now > end {
                return Err(format!(
                    "the nodes did not converge: {}",
                    self.differences()
                ));
            }
        }

        self.check()?;
        self.check_opinions()?;
        for (node, replica) in self.up() {
            let after = applied(replica, replica.versions());
            if before
                .iter()
                .any(|event| !after.contains(event) && !after.contains(&renamed(event)))
            {
                return Err(format!(
                    "node {node} is missing an event that another node had"
                ));
            }
        }

        self.network = faulty_network;
        self.totals.count("times all nodes converged");
        if self.up().any(|(_, replica)| !replica.forks().is_empty()) {
            self.totals.count("times all nodes converged after a fork");
        }
        Ok(())
    }

    /// Pulls between all pairs of nodes, without timers.
    fn sync_all(&mut self) -> Result<()> {
        for node in 0..self.nodes.len() {
            for peer in 0..self.nodes.len() {
                self.disconnect(node, peer);
                self.pull(node, peer);
                while !self.queue.is_empty() {
                    self.advance(self.now + 1)?;
                }
                for node in 0..self.nodes.len() {
                    self.change(node, Replica::merge_all)?;
                }
            }
        }
        self.now += CONVERGENCE_TIMEOUT / 20;
        Ok(())
    }

    fn have_converged(&self) -> bool {
        let identity = |(node, _): (usize, &Replica<M>)| self.identity(node);
        let (ids, keys): (BTreeSet<_>, BTreeSet<_>) = self.up().map(identity).unzip();
        if ids.len().min(keys.len()) < self.up().count() {
            return false;
        }

        let root = |replica: &Replica<M>| replica.root().expect("the index is intact");
        let mut nodes = self.up();
        let Some((_, first)) = nodes.next() else {
            return true;
        };
        nodes.chain([(0, first)]).all(|(_, other)| {
            let is_equal = other.versions() == first.versions() && lost(other) == lost(first);
            !other.is_merging() && is_equal && root(other) == root(first)
        })
    }

    pub(crate) fn differences(&self) -> String {
        let node = |(index, replica): (usize, &Replica<M>)| {
            let events: u64 = replica.versions().iter().map(|dot| dot.counter).sum();
            let lost = replica.lost().len();
            format!(
                "node {index} has {events} events, {lost} lost, root {:?}; ",
                replica.root()
            )
        };
        self.up().map(node).collect()
    }

    /// Drops a pattern from one node's index without an error. Anti-entropy must detect the loss
    /// and restore the pattern.
    pub(super) fn inject_silent_loss(&mut self) -> Result<()> {
        let Some((node, replica)) = self.up().next() else {
            return Ok(());
        };
        let Some(key) = replica.keys().next() else {
            return Ok(());
        };
        if !replica.lost().is_empty() || self.up().count() < 2 {
            return Ok(());
        }

        let Process::Up(replica) = std::mem::replace(&mut self.nodes[node].process, Process::Gone)
        else {
            return Ok(());
        };
        let mut disk = replica.into_storage();
        disk.apply(vec![consilience_crdt::replica::IndexChange::Pattern(
            key, None,
        )])
        .map_err(error_text)?;
        disk.commit().map_err(error_text)?;

        self.disconnect_all(node);
        let replica = self.open(node, disk, None)?;
        self.nodes[node].process = Process::Up(Box::new(replica));
        self.has_silent_loss = true;
        self.totals.count("patterns lost silently");

        // Repair must also work while the peers are being written to.
        self.write((node + 1) % self.nodes.len(), &observation(1, 3))?;
        self.heal_and_converge()
    }
}
