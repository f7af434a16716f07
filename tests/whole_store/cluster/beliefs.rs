//! The steps that remove an engine's beliefs, and the count of evidence that lets them return.

use std::time::Duration;

use consilience::{Error, Pattern, Versions};

use super::Cluster;
use crate::whole_store::oracle::Promise::{
    BeliefRemoved, Erased, ErasureRequested, Excluded, Kept, Removed, Suppressed,
};
use crate::whole_store::oracle::{Subject, number_of};

type Result<T = ()> = std::result::Result<T, Error>;

/// One removal of a topic's belief.
pub struct Removal {
    /// The number of the topic's episodes at that time.
    episodes: usize,
    /// The episodes from this index on can be new evidence. Concurrent removals pool theirs.
    first_new: usize,
    /// The index of each episode that the removed patterns cited.
    cited: Vec<usize>,
    is_forever: bool,
    /// The tombstone events that the node had afterwards, unless it crashed.
    tombstones: Option<Versions>,
}

impl Cluster {
    /// The stored patterns of a topic, and the episodes that they cite.
    fn patterns_of(
        &self,
        node: usize,
        tenant: usize,
        topic: usize,
    ) -> Result<(Vec<Pattern>, Vec<usize>)> {
        let mut patterns = Vec::new();
        let mut cited = Vec::new();
        for pattern in &self.nodes[node].space(tenant)? {
            let pattern = pattern?;
            let episodes: Vec<_> = pattern
                .episodes
                .iter()
                .map(|id| number_of(id.as_str()))
                .collect();
            let is_of_topic = match (&pattern.embedding, episodes.first()) {
                (Some(vector), _) => vector[topic] > 0.5,
                (None, Some(first)) => {
                    self.oracle.episodes[*first].subject == Subject::Topic(topic)
                }
                (None, None) => false,
            };
            if is_of_topic {
                cited.extend(episodes);
                patterns.push(pattern);
            }
        }
        cited.sort_unstable();
        cited.dedup();
        Ok((patterns, cited))
    }

    pub(super) fn remove_belief(
        &mut self,
        node: usize,
        tenant: usize,
        topic: usize,
        is_forever: bool,
    ) -> Result {
        let subject = Subject::Topic(topic);
        let (patterns, cited) = self.patterns_of(node, tenant, topic)?;
        let all = self.oracle.episodes_of(tenant, Some(subject));
        if cited.is_empty() {
            return Ok(());
        }

        self.oracle.waive_subject(Kept, tenant, subject);
        self.oracle.leave_traces(&all);
        let space = self.nodes[node].space(tenant)?;
        let versions = || match space.replication().tombstones()? {
            Some(tombstones) => tombstones.replication().versions(),
            None => Ok(Versions::default()),
        };
        let known = versions()?;
        let ids = patterns.iter().map(|pattern| &pattern.id);
        let result = if is_forever {
            space.trash().remove_forever(ids).map(drop)
        } else {
            space.remove_all(ids).map(drop)
        };

        let removals = self.removals.entry((tenant, topic)).or_default();
        let is_concurrent = |other: &&Removal| {
            let theirs = other.tombstones.as_ref();
            theirs.is_none_or(|theirs| theirs.missing_in(&known) > 0)
        };
        let concurrent = removals.iter().filter(is_concurrent);
        let first_new = concurrent.map(|other| other.first_new).min();
        removals.push(Removal {
            episodes: all.len(),
            first_new: first_new.unwrap_or(all.len()),
            cited: (0..all.len())
                .filter(|index| cited.contains(&all[*index]))
                .collect(),
            is_forever,
            tombstones: versions().ok(),
        });
        self.count_evidence(tenant, topic);
        result?;

        self.promise(node, &[Suppressed], &cited);
        // Without an embedding, nothing tells which other episodes have that meaning.
        if patterns.iter().any(|pattern| pattern.embedding.is_some()) {
            self.promise(node, &[BeliefRemoved], &all[all.len() - 1..]);
        }
        Ok(())
    }

    /// Ends the promises of each removal that may have more new evidence than old.
    pub(super) fn count_evidence(&mut self, tenant: usize, topic: usize) {
        let all = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
        for removal in self.removals.get(&(tenant, topic)).into_iter().flatten() {
            let old = removal
                .cited
                .iter()
                .filter(|index| **index < removal.first_new);
            if all.len() - removal.first_new > old.count() && !removal.is_forever {
                self.oracle
                    .waive(&[Suppressed, BeliefRemoved], &all[..removal.episodes]);
            }
        }
    }

    /// Whether no amount of new evidence has to bring a belief back.
    pub(super) fn is_removed_forever(&self, tenant: usize, subject: Subject) -> bool {
        let Subject::Topic(topic) = subject else {
            return false;
        };
        let mut removals = self.removals.get(&(tenant, topic)).into_iter().flatten();
        removals.any(|removal| removal.is_forever)
    }

    pub(super) fn erase_belief(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let (patterns, cited) = self.patterns_of(node, tenant, topic)?;
        self.waive_for_erasure(tenant, topic);
        self.handle(node, &cited);
        let ids = patterns.iter().map(|pattern| &pattern.id);
        self.oracle.begin_erasure(&cited);
        self.nodes[node].space(tenant)?.erase(ids, Duration::ZERO)?;
        self.promise(node, &[Excluded, Erased, ErasureRequested], &cited);
        Ok(())
    }

    /// An erasure also deletes the tombstones, and does not cover concurrent writes.
    pub(super) fn waive_for_erasure(&mut self, tenant: usize, topic: usize) {
        let earlier = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
        self.oracle
            .waive(&[Kept, Removed, Suppressed, BeliefRemoved], &earlier);
    }

    /// The episodes of all topics that a node stores.
    pub(super) fn episodes_in_beliefs(&self, node: usize, tenant: usize) -> Result<Vec<usize>> {
        let mut cited = self.patterns_of(node, tenant, 0)?.1;
        cited.extend(self.patterns_of(node, tenant, 1)?.1);
        Ok(cited)
    }
}
