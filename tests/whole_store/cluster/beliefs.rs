//! The steps that remove an engine's beliefs, and the count of evidence that lets them return.

use std::collections::BTreeSet;
use std::time::Duration;

use consilience::{Error, Pattern, PatternId, Versions};

use super::Cluster;
use crate::whole_store::oracle::Promise::{
    BeliefRemoved, Erased, ErasureRequested, Excluded, Kept, Removed, Suppressed,
};
use crate::whole_store::oracle::{REMOVALS, Subject, can_be_evidence, number_of};
use crate::whole_store::plan::{Action, NODES, TENANTS};

type Result<T = ()> = std::result::Result<T, Error>;

/// One removal of a topic's belief.
pub struct Removal {
    /// The episode that stands for it.
    number: usize,
    patterns: Vec<PatternId>,
    /// The number of the topic's episodes at that time.
    episodes: usize,
    /// The episodes from this index on can be new evidence. Concurrent removals pool theirs.
    first_new: usize,
    /// The index of each episode that the removed patterns cited, and that counts as evidence.
    cited: Vec<usize>,
    is_forever: bool,
    /// Whether one of the patterns had an embedding, which has not been lost since.
    has_meaning: bool,
    /// The tombstone events that the node had afterwards, unless it crashed.
    tombstones: Option<Versions>,
}

impl Removal {
    /// How many more new episodes leave the belief removed, given `all` episodes of its topic.
    /// `None` if it may have returned.
    fn margin(&self, all: &[usize]) -> Option<usize> {
        let old = self.cited.iter().filter(|index| **index < self.first_new);
        let new = all[self.first_new..]
            .iter()
            .filter(|episode| can_be_evidence(**episode));
        old.count().checked_sub(new.count())
    }
}

impl Cluster {
    /// The events of a tenant's patterns and of its tombstones on a node.
    fn versions(&self, node: usize, tenant: usize) -> Result<[Versions; 2]> {
        let space = self.nodes[node].space(tenant)?;
        let tombstones = match space.replication().tombstones()? {
            Some(tombstones) => tombstones.replication().versions()?,
            None => Versions::default(),
        };
        Ok([space.replication().versions()?, tombstones])
    }

    /// The removals of a topic's belief that a node has received, and that still hold.
    fn removals_in_force(&self, node: usize, tenant: usize, topic: usize) -> Vec<&Removal> {
        let binding = self.oracle.binding(&self.promises[node], tenant);
        let removals = self.removals.get(&(tenant, topic)).into_iter().flatten();
        removals
            .filter(|removal| binding.contains(&(BeliefRemoved, removal.number)))
            .collect()
    }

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

    /// In every other step, returns the id of the listed belief that has exactly these patterns, so
    /// that the step uses the calls of a server.
    fn as_one_belief<'a>(
        &self,
        node: usize,
        tenant: usize,
        patterns: impl IntoIterator<Item = &'a PatternId>,
    ) -> Option<String> {
        if self.step.is_multiple_of(2) || !self.can_reach_peers(node) {
            return None;
        }
        let patterns = BTreeSet::from_iter(patterns);
        let server = self.nodes[node].host().tenant(TENANTS[tenant]).ok()?;
        let beliefs = server.try_beliefs().ok()?;
        let mut beliefs = beliefs.iter();
        let belief = beliefs.find(|belief| BTreeSet::from_iter(belief.patterns()) == patterns)?;
        Some(belief.id().into())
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
        let known = self.versions(node, tenant)?;
        let ids = patterns.iter().map(|pattern| &pattern.id);
        let server = self.nodes[node].host().tenant(TENANTS[tenant])?;
        let result = match (self.as_one_belief(node, tenant, ids.clone()), is_forever) {
            (Some(id), true) => server.remove_forever(&id),
            (Some(id), false) => server.remove(&id),
            (None, true) => space.trash().remove_forever(ids).map(drop),
            (None, false) => space.remove_all(ids).map(drop),
        };

        // A pattern without an embedding adds nothing to the old evidence of a meaning.
        let has_meaning = patterns.iter().any(|pattern| pattern.embedding.is_some());
        let old: Vec<_> = patterns
            .iter()
            .filter(|pattern| pattern.embedding.is_some() == has_meaning)
            .flat_map(|pattern| &pattern.episodes)
            .map(|id| number_of(id.as_str()))
            .collect();

        let number = self.new_episode(node, tenant, Subject::Removal(topic));
        let tombstones = self
            .versions(node, tenant)
            .ok()
            .map(|[_, tombstones]| tombstones);
        let removals = self.removals.entry((tenant, topic)).or_default();
        let is_concurrent = |other: &&Removal| {
            let theirs = other.tombstones.as_ref();
            theirs.is_none_or(|theirs| theirs.missing_in(&known[1]) > 0)
        };
        let concurrent = removals.iter().filter(is_concurrent);
        let first_new = concurrent.map(|other| other.first_new).min();
        removals.push(Removal {
            number,
            patterns: patterns.iter().map(|pattern| pattern.id.clone()).collect(),
            episodes: all.len(),
            first_new: first_new.unwrap_or(all.len()),
            cited: (0..all.len())
                .filter(|index| old.contains(&all[*index]))
                .collect(),
            is_forever,
            has_meaning,
            tombstones,
        });
        self.count_evidence(tenant, topic);
        result?;

        // No tombstone hides a manual write that it has not seen.
        let is_seen = |revival: &Option<[Versions; 2]>| match revival {
            Some(theirs) => theirs
                .iter()
                .zip(&known)
                .all(|(theirs, own)| theirs.missing_in(own) == 0),
            None => false,
        };
        if !self
            .revivals
            .entry((tenant, topic))
            .or_default()
            .iter()
            .all(is_seen)
        {
            return Ok(());
        }
        // Without an embedding, nothing tells which other episodes have that meaning. If the
        // pattern's creator has undone its writes after an erasure, nothing marks that loss either.
        if has_meaning {
            self.promise(node, &[BeliefRemoved], &[number]);
        } else if self.is_erased[tenant] {
            return Ok(());
        }
        self.promise(node, &[Suppressed], &cited);
        Ok(())
    }

    /// Ends the promises of each removal that may have more new evidence than old.
    pub(super) fn count_evidence(&mut self, tenant: usize, topic: usize) {
        let all = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
        for removal in self.removals.get(&(tenant, topic)).into_iter().flatten() {
            if removal.margin(&all).is_none() && !removal.is_forever {
                self.oracle.waive(&[Suppressed], &all[..removal.episodes]);
                self.oracle.waive(&[BeliefRemoved], &[removal.number]);
            }
        }
    }

    /// Reports as much new evidence for each removed belief as must leave it removed.
    pub(super) fn add_evidence_up_to_tie(&mut self) {
        let removed: Vec<_> = self.removals.keys().copied().collect();
        for (tenant, topic) in removed {
            let subject = Subject::Topic(topic);
            let all = self.oracle.episodes_of(tenant, Some(subject));
            let node = all.len() % NODES;
            let removals = self.removals_in_force(node, tenant, topic).into_iter();
            let Some(mut margin) = removals.filter_map(|removal| removal.margin(&all)).max() else {
                continue;
            };
            let mut count = 0;
            while margin > 0 {
                margin -= usize::from(can_be_evidence(self.oracle.episodes.len() + count));
                count += 1;
            }
            self.learn(node, tenant, subject, count).unwrap();
            self.perform((node, tenant, Action::Check));
        }
    }

    /// Call this before a manual write that may undo the removals of a topic's belief.
    pub(super) fn begin_revival(&mut self, tenant: usize, topic: usize) {
        self.waive_removals(tenant, topic);
        self.revivals.entry((tenant, topic)).or_default().push(None);
    }

    /// Records that the last write of [`Cluster::begin_revival`] has succeeded.
    pub(super) fn end_revival(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let versions = self.versions(node, tenant)?;
        let revivals = self.revivals.entry((tenant, topic)).or_default();
        *revivals.last_mut().unwrap() = Some(versions);
        Ok(())
    }

    fn waive_removals(&mut self, tenant: usize, topic: usize) {
        for subject in [Subject::Topic(topic), Subject::Removal(topic)] {
            let earlier = self.oracle.episodes_of(tenant, Some(subject));
            self.oracle.waive(&[Suppressed, BeliefRemoved], &earlier);
        }
    }

    pub(super) fn bring_back(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let removals = self.removals_in_force(node, tenant, topic).into_iter();
        let ids: Vec<_> = removals
            .flat_map(|removal| removal.patterns.clone())
            .collect();
        if ids.is_empty() {
            return Ok(());
        }
        // Only a belief that an engine has reported again can be brought back.
        self.report(node, tenant)?;

        let all = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
        self.oracle.waive(&REMOVALS, &all);
        self.begin_revival(tenant, topic);
        for id in ids {
            self.nodes[node].space(tenant)?.trash().restore(id)?;
        }
        self.end_revival(node, tenant, topic)
    }

    /// Whether no amount of new evidence has to bring a belief back.
    pub(super) fn is_removed_forever(&self, tenant: usize, subject: Subject) -> bool {
        let Subject::Topic(topic) = subject else {
            return false;
        };
        let mut removals = self.removals.get(&(tenant, topic)).into_iter().flatten();
        removals.any(|removal| removal.is_forever)
    }

    /// Whether each removal of a belief knows its meaning. One that does not applies only to its
    /// own id, so the belief can come back under another without having outweighed it.
    pub(super) fn is_removed_by_meaning(&self, tenant: usize, subject: Subject) -> bool {
        let Subject::Topic(topic) = subject else {
            return true;
        };
        let mut removals = self.removals.get(&(tenant, topic)).into_iter().flatten();
        removals.all(|removal| removal.has_meaning)
    }

    /// Records that the tombstone of a pattern may have lost its embedding for good.
    pub(super) fn lose_meaning(&mut self, id: &PatternId) {
        for removal in self.removals.values_mut().flatten() {
            removal.has_meaning &= !removal.patterns.contains(id);
        }
    }

    pub(super) fn erase_belief(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let (patterns, mut cited) = self.patterns_of(node, tenant, topic)?;
        let mut ids: Vec<_> = patterns.into_iter().map(|pattern| pattern.id).collect();
        // A removed belief can be erased too.
        let all = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
        for removal in self.removals_in_force(node, tenant, topic) {
            ids.extend(removal.patterns.iter().cloned());
            cited.extend(removal.cited.iter().map(|index| all[*index]));
        }
        self.waive_for_erasure(tenant, topic);
        self.handle(node, &cited);
        self.oracle.begin_erasure(&cited);
        if let Some(id) = self.as_one_belief(node, tenant, &ids) {
            let server = self.nodes[node].host().tenant(TENANTS[tenant])?;
            server.erase(&id, Duration::ZERO)?;
        } else {
            self.nodes[node]
                .space(tenant)?
                .erase_any(ids, Duration::ZERO)?;
        }
        self.promise(node, &[Excluded, Erased, ErasureRequested], &cited);
        self.end_revival(node, tenant, topic)
    }

    /// An erasure also deletes the tombstones, even the embedding on which a concurrent removal
    /// relies, and does not cover concurrent writes. Call [`Cluster::end_revival`] after it.
    pub(super) fn waive_for_erasure(&mut self, tenant: usize, topic: usize) {
        let earlier = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
        self.oracle.waive(&[Kept, Removed], &earlier);
        self.begin_revival(tenant, topic);
    }

    /// The episodes of all topics that a node stores.
    pub(super) fn episodes_in_beliefs(&self, node: usize, tenant: usize) -> Result<Vec<usize>> {
        let mut cited = self.patterns_of(node, tenant, 0)?.1;
        cited.extend(self.patterns_of(node, tenant, 1)?.1);
        Ok(cited)
    }
}
