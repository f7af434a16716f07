//! Cloned nodes, and the check that each node's latest opinion survives.
//!
//! Clones share a replica id until they meet. The one that started later then takes a new id and
//! rewrites its own opinions under that id.

use std::collections::BTreeMap;

use consilience_crdt::model::{Change, Event, PatternId, Ratio, ReplicaId};
use consilience_crdt::replica::{Replica, VersionRow};

use super::cluster::{Cluster, Result, Task};
use super::disk::Medium;

/// The last confidence that each node wrote for each pattern, with the time and event of the write.
/// Every replica must show these values after convergence.
#[derive(Default)]
pub struct Opinions(BTreeMap<(usize, PatternId), (Option<Ratio>, u64, Event)>);

impl Opinions {
    /// Records the opinions in a node's write.
    pub fn record(&mut self, node: usize, change: &Change, events: &[Event], now: u64) {
        if let Change::Remove(pattern) = change {
            self.forget_pattern(pattern);
        }
        for event in events {
            if let Some(opinion) = event.writes.opinion {
                let key = (node, event.pattern.clone());
                self.0.remove(&key);

                // Clones of a process that write the same thing in the same millisecond produce
                // one event. Only the clone that keeps the replica id shows it as its own.
                if self.0.values().any(|(.., other)| other == event) {
                    self.0.retain(|_, (.., other)| other != event);
                } else {
                    self.0.insert(key, (opinion.confidence, now, event.clone()));
                }
            }
        }
    }

    /// Stops checking a pattern whose opinions may have been removed or damaged.
    pub fn forget_pattern(&mut self, pattern: &PatternId) {
        self.0.retain(|(_, other), _| other != pattern);
    }

    /// Stops checking the opinions that a node wrote before it was cloned, which are attributed to
    /// the other clone.
    pub fn forget_before(&mut self, node: usize, cloned_at: u64) {
        self.0
            .retain(|(author, _), (_, at, _)| *author != node || *at > cloned_at);
    }

    /// Stops checking a node's opinions so far, which may be lost or attributed to its clone.
    pub fn forget_node(&mut self, node: usize) {
        self.0.retain(|(author, _), _| *author != node);
    }
}

impl<M: Medium> Cluster<M> {
    /// Starts a new incarnation of a node from an older state, possibly that of another node.
    pub(super) fn restart(&mut self, node: usize, (id, key): (ReplicaId, u64)) {
        self.opinions.forget_node(node);
        self.nodes[node].id = id;
        self.nodes[node].key = key;
        self.nodes[node].started = self.next_incarnation();
        for clone in (0..self.nodes.len()).filter(|clone| self.nodes[*clone].id == id) {
            self.opinions.forget_node(clone);
        }
    }

    /// Handles a meeting of two clones. The one that started later asks which events they share,
    /// and takes a new id after a short delay.
    pub(super) fn meet(&mut self, a: usize, b: usize) -> Result<()> {
        let is_later = self.nodes[a].started > self.nodes[b].started;
        let (node, other) = if is_later { (a, b) } else { (b, a) };
        let from = self.nodes[other].id;
        let started = self.nodes[node].started;

        let events = self
            .change(node, |replica| replica.opinions_written_as(from))?
            .unwrap_or_default();
        if let Some(in_common) = self.change(other, |replica| replica.in_common(&events))? {
            let delay = self.random.between(1, 100);
            self.schedule(
                delay,
                Task::Separate {
                    node,
                    started,
                    from,
                    in_common,
                },
            );
        }
        Ok(())
    }

    pub(super) fn separate(
        &mut self,
        node: usize,
        from: ReplicaId,
        in_common: &[VersionRow],
    ) -> Result<()> {
        if self.nodes[node].id == from {
            self.nodes[node].id = ReplicaId(self.random.number());
        }
        self.opinions
            .forget_before(node, self.nodes[node].cloned_at);
        // The node's network restarts, which cancels its other pending separations.
        self.nodes[node].started = self.next_incarnation();

        let id = self.nodes[node].id;
        let key = self.nodes[node].key;
        let has_moved = self
            .rewrite_opinions(node, |replica| replica.separate(from, id, in_common))?
            .is_some();
        if !has_moved {
            // The process died during the separation. It restarts with its new id, and its earlier
            // opinions may stay with the other clone. See `Local::separate`.
            self.opinions.forget_node(node);
        } else if self.nodes.iter().filter(|other| other.key == key).count() > 1 {
            // Without a new peer id, the clones would be detected again.
            self.nodes[node].key = self.random.number();
        }
        self.totals.count("clones that took a new id");
        Ok(())
    }

    /// Rewrites the node's hidden opinions, as every process does at startup. Returns whether there
    /// were any.
    pub(super) fn rewrite_hidden_opinions(&mut self, node: usize) -> Result<bool> {
        Ok(self.rewrite_opinions(node, Replica::rewrite_hidden_opinions)? > Some(0))
    }

    /// Runs `rewrite_opinions` and returns the number of opinions it rewrote, or `None` if the
    /// node is down or crashed.
    fn rewrite_opinions(
        &mut self,
        node: usize,
        rewrite_opinions: impl FnOnce(
            &mut Replica<M>,
        ) -> std::result::Result<
            Vec<Event>,
            consilience_crdt::replica::Error,
        >,
    ) -> Result<Option<usize>> {
        let mut events = Vec::new();
        let rewritten = self.change(node, |replica| {
            events = rewrite_opinions(replica)?;
            Ok(events.len())
        })?;

        // An event that hit a full disk may or may not survive the restart, so the oracle must know
        // it either way.
        for event in &events {
            self.oracle.add(event);
        }
        Ok(rewritten)
    }

    /// Rewrites hidden opinions on all nodes, as if they had restarted. Returns whether anything
    /// changed.
    pub(super) fn rewrite_all_hidden_opinions(&mut self) -> Result<bool> {
        let mut has_changed = false;
        for node in 0..self.nodes.len() {
            has_changed |= self.rewrite_hidden_opinions(node)?;
        }
        Ok(has_changed)
    }

    /// Checks that every replica shows the last opinion that each node wrote.
    pub(super) fn check_opinions(&self) -> Result<()> {
        for (_, replica) in self.up() {
            for ((node, pattern), (written, at, _)) in &self.opinions.0 {
                // If clones find a fork while they meet, the events they share can be attributed to
                // the other clone.
                if *at <= self.nodes[*node].cloned_at && self.may_have_forks() {
                    continue;
                }
                if replica.lost().contains_key(&replica.key(pattern)) {
                    continue;
                }

                let id = self.nodes[*node].id;
                let entries = replica
                    .entries(pattern)
                    .map_err(|error| error.to_string())?;
                let shown = entries.newest_opinion(|_, opinion| opinion.replica == id);
                let is_shown = shown.map(|opinion| opinion.confidence) == Some(*written);
                // With three clones, one can take over an opinion that another wrote before it was
                // cloned.
                let is_taken = *at <= self.nodes[*node].cloned_at
                    && entries
                        .opinions()
                        .any(|opinion| opinion.confidence == *written);
                if !is_shown && !is_taken {
                    return Err(format!(
                        "node {node} wrote confidence {written:?} for {pattern}, but a replica shows {shown:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}
