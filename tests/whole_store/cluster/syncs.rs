//! The steps that move data between nodes and the folder, and the promises with it.

use consilience::Error;
use consilience::exchange::Exchanger;
use consilience::testing::{pull, with_tombstones};
use consilience_crdt::replica::Outcome;

use super::Cluster;
use crate::whole_store::oracle::{Promise, Promises};
use crate::whole_store::plan::TENANTS;

type Result = std::result::Result<(), Error>;

impl Cluster {
    /// Records that a node has merged a copy of all tenants, apart from those that it has dropped.
    pub(super) fn receive(&mut self, node: usize, promises: &Promises) {
        for tenant in 0..TENANTS.len() {
            if !self.nodes[node].dropped.contains(&tenant) {
                self.promises[node].extend(self.oracle.replicated(promises, tenant));
            }
        }
    }

    fn both_have(&self, nodes: [usize; 2], tenant: usize) -> bool {
        nodes
            .iter()
            .all(|node| self.nodes[*node].replicates(tenant))
    }

    pub(super) fn pull(&mut self, node: usize, peer: usize) -> Result {
        let requests = self.nodes[peer].store().erasures()?;
        self.nodes[node].store().add_erasures(requests)?;
        let mut received = self.promises[peer].clone();
        received.retain(|(promise, _)| *promise == Promise::ErasureRequested);

        for tenant in (0..TENANTS.len()).filter(|tenant| self.both_have([node, peer], *tenant)) {
            let [from, to] = [peer, node].map(|node| self.nodes[node].store());
            let mut is_complete = true;
            for space in with_tombstones(TENANTS[tenant])? {
                let mut outcome = pull(to, from, &space, usize::MAX)?;
                // The peer's eraser can rewrite its log meanwhile. The network then pulls again.
                if outcome == Outcome::Busy {
                    outcome = pull(to, from, &space, usize::MAX)?;
                }
                // The repair of differing roots would hide a divergence.
                assert!(self.had_damage || outcome != Outcome::Merging { was_damaged: true });
                is_complete &= !matches!(outcome, Outcome::Busy | Outcome::PeerQuarantined);
            }
            if is_complete {
                received.extend(self.oracle.replicated(&self.promises[peer], tenant));
            }
        }
        if !received.is_subset(&self.promises[node]) && self.is_sound(node) && self.is_sound(peer) {
            self.promises[node].extend(received);
        }
        Ok(())
    }

    pub(super) fn pull_partly(
        &self,
        node: usize,
        tenant: usize,
        peer: usize,
        choice: usize,
    ) -> Result {
        if self.both_have([node, peer], tenant) {
            let [from, to] = [peer, node].map(|node| self.nodes[node].store());
            let space = &with_tombstones(TENANTS[tenant])?[choice % 2];
            pull(to, from, space, 2 + choice / 2)?;
        }
        Ok(())
    }

    pub(super) fn exchange(&mut self, node: usize) -> Result {
        let [folder, key] = ["folder", "key"].map(|name| self.root.path().join(name));
        let outcome = Exchanger::new(self.nodes[node].store(), &folder, Some(&key), None)?.run()?;
        if outcome.problems.is_empty() && self.is_sound(node) {
            // A folder follows the list of spaces that a placed node has saved.
            let exchanged = |promises: &Promises| {
                if self.nodes[node].is_placed {
                    self.oracle.replicated(promises, 0)
                } else {
                    promises.clone()
                }
            };
            let [received, sent] = [&self.in_folder, &self.promises[node]].map(exchanged);
            self.receive(node, &received);
            self.in_folder.extend(sent);
        }
        Ok(())
    }

    pub(super) fn drop_tenant(&mut self, node: usize, tenant: usize) -> Result {
        self.nodes[node].space(tenant)?;
        self.nodes[node]
            .store()
            .cluster()
            .force_drop_space(TENANTS[tenant])?;
        self.nodes[node].dropped.insert(tenant);
        let gone = self.oracle.replicated(&self.promises[node], tenant);
        self.promises[node].retain(|promise| !gone.contains(promise));
        // A drop can leave erased bytes behind, which the next sync would hide.
        self.check(node)
    }

    pub(super) fn add_tenant(&mut self, node: usize, tenant: usize, peer: usize) -> Result {
        if !self.nodes[node].dropped.contains(&tenant) {
            return Ok(());
        }
        self.nodes[node]
            .store()
            .cluster()
            .add_space(TENANTS[tenant])?;
        self.nodes[node].dropped.remove(&tenant);
        self.pull(node, peer)
    }
}
