//! The writes of engines and users. A deletion waives promises before it begins, because it may
//! take effect even if it fails.

use std::time::Duration;

use consilience::{Error, Observation, PatternId, Versions};

use super::{Cluster, choose};
use crate::whole_store::checks::note_id;
use crate::whole_store::node::time_of;
use crate::whole_store::oracle::Promise::{
    Erased, ErasureRequested, Forgotten, Kept, Removed, Suppressed,
};
use crate::whole_store::oracle::{Episode, Subject, id_of, number_of, words_of};
use crate::whole_store::plan::{TENANTS, TOPICS};

type Result<T = ()> = std::result::Result<T, Error>;

/// The number of a topic's episodes when its belief was removed, and the tombstone events that the
/// node had afterwards, unless it crashed.
pub type Removal = (usize, Option<Versions>);

impl Cluster {
    fn new_episode(&mut self, tenant: usize, subject: Subject) -> usize {
        let step = self.step;
        self.oracle.episodes.push(Episode {
            tenant,
            subject,
            step,
        });
        self.oracle.episodes.len() - 1
    }

    /// The episodes that a node stores, each with a pattern that cites it.
    fn citations(&self, node: usize, tenant: usize) -> Result<Vec<(usize, PatternId)>> {
        let mut citations = Vec::new();
        for pattern in &self.nodes[node].space(tenant)? {
            let pattern = pattern?;
            let episodes = pattern.episodes.iter().map(|id| number_of(id.as_str()));
            citations.extend(episodes.map(|episode| (episode, pattern.id.clone())));
        }
        Ok(citations)
    }

    fn episodes_in_note(&self, node: usize, tenant: usize, topic: usize) -> Result<Vec<usize>> {
        let stored = self.nodes[node].space(tenant)?.get(note_id(topic))?;
        let episodes = stored.into_iter().flat_map(|stored| stored.episodes);
        Ok(episodes.map(|id| number_of(id.as_str())).collect())
    }

    fn patterns_of(&self, node: usize, tenant: usize, topic: usize) -> Result<Vec<PatternId>> {
        let mut ids = self.nodes[node].space(tenant)?.inspect().ids()?;
        ids.retain(|id| id.as_str().starts_with(&format!("topic-{topic}")));
        Ok(ids)
    }

    pub(super) fn learn(
        &mut self,
        node: usize,
        tenant: usize,
        subject: Subject,
        count: usize,
    ) -> Result {
        // New evidence can bring a removed belief back.
        let earlier = self.oracle.episodes_of(tenant, Some(subject));
        self.oracle.waive(&[Suppressed], &earlier);
        for _ in 0..count {
            let episode = self.new_episode(tenant, subject);
            self.nodes[node].found.insert(episode);
        }
        self.report(node, tenant)
    }

    pub(super) fn overhear(&mut self, node: usize, tenant: usize, choice: usize) -> Result {
        let episodes = self.oracle.episodes_of(tenant, Some(Subject::Topic(0)));
        self.nodes[node].found.extend(choose(&episodes, choice));
        self.report(node, tenant)
    }

    /// Reports all that the engine has. Each node has a slightly different vector for a topic.
    pub(super) fn report(&mut self, node: usize, tenant: usize) -> Result {
        let mut run = Vec::new();
        let mut reported = Vec::new();
        for topic in 0..TOPICS {
            let mut episodes = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
            episodes.retain(|episode| self.nodes[node].found.contains(episode));
            let mut vector = [0.0; TOPICS + 1];
            vector[topic] = 1.0;
            vector[TOPICS] = [0.0, 0.01, 0.02][node];
            if !episodes.is_empty() {
                let found = Observation::new(format!("topic-{topic}"))
                    .episodes(episodes.iter().copied().map(id_of))
                    .vector(&vector)
                    .confidence([0.25, 0.5, 0.75][episodes.len() % 3]);
                run.push(found);
            }
            reported.extend(episodes);
        }

        let describe = |id: &str| {
            let episode = number_of(id);
            let time = time_of(self.oracle.episodes[episode].step);
            Some((time, format!("said {}", words_of(episode))))
        };
        let host = self.nodes[node].host();
        let report = host.tenant(TENANTS[tenant])?.report(run, describe)?;
        if let Some((_, error)) = report.refused.into_iter().next() {
            return Err(error);
        }
        if !self.nodes[node].dropped.contains(&tenant) && !self.is_erased[tenant] {
            self.promise(node, &[Kept], &reported);
        }
        Ok(())
    }

    pub(super) fn write_note(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let episode = self.new_episode(tenant, Subject::Note(topic));
        let written = Observation::new(note_id(topic))
            .episodes([id_of(episode)])
            .text(format!("said {:<1000}.", words_of(episode)));
        self.nodes[node].space(tenant)?.observe(written)?;
        self.promise(node, &[Kept], &[episode]);
        Ok(())
    }

    pub(super) fn remove_note(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let seen = self.episodes_in_note(node, tenant, topic)?;
        self.oracle.waive(&[Kept], &seen);
        self.nodes[node].space(tenant)?.remove(note_id(topic))?;
        self.promise(node, &[Removed], &seen);
        Ok(())
    }

    pub(super) fn erase_note(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let seen = self.episodes_in_note(node, tenant, topic)?;
        self.oracle.waive(&[Kept], &seen);
        let space = self.nodes[node].space(tenant)?;
        space.erase([note_id(topic)], Duration::ZERO)?;
        self.promise(node, &[Removed, Erased, ErasureRequested], &seen);
        Ok(())
    }

    pub(super) fn remove_belief(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let subject = Subject::Topic(topic);
        let ids = self.patterns_of(node, tenant, topic)?;
        let all = self.oracle.episodes_of(tenant, Some(subject));
        let citations = self.citations(node, tenant)?;
        if !citations.iter().any(|(episode, _)| all.contains(episode)) {
            return Ok(());
        }

        self.oracle.waive_subject(Kept, tenant, subject);
        let space = self.nodes[node].space(tenant)?;
        let versions = || match space.replication().tombstones()? {
            Some(tombstones) => tombstones.replication().versions(),
            None => Ok(Versions::default()),
        };
        let known = versions()?;
        let result = space.remove_all(ids);

        // Concurrent removals pool their evidence, so what is new for one counts against both.
        let removals = self.removals.entry((tenant, topic)).or_default();
        let may_have_returned = removals.iter().any(|(episodes, tombstones)| {
            *episodes < all.len()
                && tombstones
                    .as_ref()
                    .is_none_or(|theirs| theirs.missing_in(&known) > 0)
        });
        removals.push((all.len(), versions().ok()));
        result?;
        if !may_have_returned {
            self.promise(node, &[Suppressed], &all);
        }
        Ok(())
    }

    pub(super) fn erase_belief(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let ids = self.patterns_of(node, tenant, topic)?;
        self.waive_for_erasure(tenant, topic);
        let space = self.nodes[node].space(tenant)?;
        space.erase(ids, Duration::ZERO).map(drop)
    }

    /// An erasure also deletes the tombstones, and does not cover concurrent writes.
    fn waive_for_erasure(&mut self, tenant: usize, topic: usize) {
        let earlier = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
        self.oracle.waive(&[Kept, Removed, Suppressed], &earlier);
    }

    pub(super) fn erase_tenant(&mut self, node: usize, tenant: usize) -> Result {
        let mut seen = Vec::new();
        for topic in 0..TOPICS {
            seen.extend(self.episodes_in_note(node, tenant, topic)?);
            self.waive_for_erasure(tenant, topic);
        }
        self.oracle.waive(&[Kept], &seen);
        self.is_erased[tenant] = true;

        let maintenance = self.nodes[node].store().maintenance();
        maintenance.erase_space(TENANTS[tenant], Duration::ZERO)?;
        self.promise(node, &[Removed, Erased, ErasureRequested], &seen);
        Ok(())
    }

    pub(super) fn retract(&mut self, node: usize, tenant: usize, choice: usize) -> Result {
        let citations = self.citations(node, tenant)?;
        let Some((episode, pattern)) = choose(&citations, choice) else {
            return Ok(());
        };
        self.oracle.waive(&[Kept], &[episode]);
        // A retraction spares the similar patterns that already cite the episode.
        if citations
            .iter()
            .any(|(cited, by)| *cited == episode && *by != pattern)
        {
            self.oracle.waive(&[Removed], &[episode]);
        }

        let space = self.nodes[node].space(tenant)?;
        space.retract(pattern, [id_of(episode)])?;
        self.promise(node, &[Removed], &[episode]);
        Ok(())
    }

    pub(super) fn forget(&mut self, node: usize, tenant: usize, choice: usize) -> Result {
        let Some(episode) = choose(&self.oracle.episodes_of(tenant, None), choice) else {
            return Ok(());
        };
        self.oracle.waive(&[Kept], &[episode]);
        let host = self.nodes[node].host();
        let spreads = host.tenant(TENANTS[tenant])?.forget([id_of(episode)])?;
        assert_eq!(
            spreads,
            self.nodes[node].replicates(tenant),
            "forget has the wrong result"
        );
        if !self.nodes[node].dropped.contains(&tenant) {
            self.promise(node, &[Forgotten], &[episode]);
        }
        Ok(())
    }
}
