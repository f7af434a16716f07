//! The writes of engines and users. A deletion waives promises before it begins, because it may
//! take effect even if it fails.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consilience::ErrorReason::{DeletedOnlyHere, SpaceDropped};
use consilience::{BeliefSummary, Error, Observation, PatternId};

use super::{Cluster, choose};
use crate::whole_store::checks::episodes_of;
use crate::whole_store::checks::{
    check_files, check_replacements, check_tenant, embeddings, note_id, opinions,
};
use crate::whole_store::node::time_of;
use crate::whole_store::oracle::Promise::{
    CitedAgain, Cleared, Erased, ErasureRequested, Excluded, Forgotten, Kept, Removed,
};
use crate::whole_store::oracle::{Episode, Opinion, Subject, id_of, number_of, words_of};
use crate::whole_store::plan::{NODES, TENANTS, TOPICS};

type Result<T = ()> = std::result::Result<T, Error>;

impl Cluster {
    pub(super) fn new_episode(&mut self, node: usize, tenant: usize, subject: Subject) -> usize {
        let step = self.step;
        self.oracle.episodes.push(Episode {
            tenant,
            subject,
            step,
            node,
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

    /// Waives the promises that a node ends by deleting episodes which it has seen.
    fn begin_deletion(&mut self, node: usize, tenant: usize, seen: &[usize]) -> Result {
        self.oracle.waive(&[Kept], seen);
        self.handle(node, seen);
        let known = self.nodes[node].space(tenant)?.replication().versions()?;
        for episode in seen {
            let has_seen_citation = match self.citations.get(episode) {
                Some(Some([before, after])) => {
                    after.missing_in(&known) == before.missing_in(&known)
                }
                Some(None) => true,
                None => false,
            };
            if has_seen_citation {
                self.oracle.waive(&[CitedAgain], &[*episode]);
            }
        }
        Ok(())
    }

    pub(super) fn learn(
        &mut self,
        node: usize,
        tenant: usize,
        subject: Subject,
        count: usize,
    ) -> Result {
        for _ in 0..count {
            let episode = self.new_episode(node, tenant, subject);
            self.nodes[node].found.insert(episode);
            // The tombstone of a similar pattern may record it, which an erasure does not reach.
            if matches!(subject, Subject::Topic(topic) if self.removals.contains_key(&(tenant, topic)))
            {
                self.oracle.leave_traces(&[episode]);
            }
        }
        if let Subject::Topic(topic) = subject {
            self.count_evidence(tenant, topic);
        }
        self.report(node, tenant)
    }

    pub(super) fn overhear(&mut self, node: usize, tenant: usize, choice: usize) -> Result {
        let episodes = self.oracle.episodes_of(tenant, Some(Subject::Topic(0)));
        self.nodes[node].found.extend(choose(&episodes, choice));
        self.report(node, tenant)
    }

    /// The episodes of a topic that an engine has, if any, and its opinion.
    pub(super) fn finding(
        &self,
        node: usize,
        tenant: usize,
        topic: usize,
    ) -> Option<(Vec<usize>, Opinion)> {
        let mut episodes = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
        episodes.retain(|episode| self.nodes[node].found.contains(episode));
        let opinion = Opinion::new(
            episodes.len() + 3 * node + self.nodes[node].revision,
            episodes.len(),
        );
        (!episodes.is_empty()).then_some((episodes, opinion))
    }

    /// Reports all that the engine has. Each node has a slightly different vector for a topic.
    pub(super) fn report(&mut self, node: usize, tenant: usize) -> Result {
        let mut run = Vec::new();
        let mut reported = Vec::new();
        for topic in 0..TOPICS {
            let Some((episodes, Opinion { confidence, .. })) = self.finding(node, tenant, topic)
            else {
                continue;
            };
            let is_swapped = self.swaps_ids && node == NODES - 1;
            let mut vector = [0.0; TOPICS + 1];
            vector[topic] = 1.0;
            vector[TOPICS] = [0.0, 0.01, 0.02][node];
            let found = Observation::new(format!("topic-{}", topic ^ usize::from(is_swapped)))
                .episodes(episodes.iter().copied().map(id_of))
                .vector(&vector)
                .confidence(confidence)
                .strength(1.0 - confidence);
            run.push(found);
            reported.extend(episodes);
        }
        self.handle(node, &reported);

        let describe = |id: &str| {
            let episode = number_of(id);
            let time = time_of(self.oracle.episodes[episode].step);
            Some((time, format!("said {}", words_of(episode))))
        };
        let engine = self.nodes[node].host().tenant(TENANTS[tenant])?;
        let threshold = self.nodes[node].threshold(tenant);
        let is_watched = self.step % 4 == 1 && self.is_undisturbed(node);
        let before = is_watched.then(|| embeddings(&engine));
        let report = engine.report(run.clone(), describe)?;
        if let Some(before) = before.filter(|_| self.is_undisturbed(node)) {
            check_replacements(&self.nodes[node], &before, &embeddings(&engine));
        }
        if let Some((_, error)) = report.refused.into_iter().next() {
            return Err(error);
        }
        if self.nodes[node].dropped.contains(&tenant) {
            return Ok(());
        }
        if self.step.is_multiple_of(4) && !self.has_damage {
            let served = || {
                let evidence = |belief: &Arc<BeliefSummary>| {
                    let episodes = episodes_of(belief);
                    (belief.embedding().is_empty(), episodes)
                };
                engine
                    .beliefs()
                    .iter()
                    .map(evidence)
                    .collect::<BTreeSet<_>>()
            };
            let before = served();
            let mut again = engine.report(run.clone(), describe)?;
            // A report that confirms another node's pattern does not count that pattern's episodes
            // yet, so the next one can raise the weight of the opinion.
            let has_removals = self.removals.keys().any(|(other, _)| *other == tenant);
            if again.changed > 0 && has_removals && served() == before {
                again = engine.report(run, describe)?;
            }
            assert_eq!(
                again.changed, 0,
                "{}: a repeated report writes",
                self.nodes[node]
            );
        }
        if !self.is_erased[tenant] {
            self.promise(node, &[Kept], &reported);
        }
        if let (Some(before), Some(after)) = (threshold, self.nodes[node].threshold(tenant)) {
            let default = self.nodes[node]
                .settings
                .belief_threshold
                .filter(|_| before < 0.86);
            let expected = default.unwrap_or(before);
            let is_right = (after - expected).abs() < 1e-6 || reported.is_empty();
            assert!(
                is_right,
                "{}: a report sets the threshold to {after}",
                self.nodes[node]
            );
        }
        self.check_report(node, tenant)?;
        // Later evidence could excuse what this report has brought back.
        if self.is_undisturbed(node) {
            check_tenant(
                &self.nodes[node],
                tenant,
                &self.oracle,
                &self.promises[node],
            )?;
        }
        Ok(())
    }

    /// Whether no injected fault has affected a node, or is about to.
    pub(super) fn is_undisturbed(&self, node: usize) -> bool {
        let node = &self.nodes[node];
        !self.has_damage && !node.may_have_failed() && node.machine().failing_reads.is_empty()
    }

    /// Checks that a node serves what it has just reported.
    fn check_report(&self, number: usize, tenant: usize) -> Result {
        let node = &self.nodes[number];
        let reader = node.host().tenant(TENANTS[tenant])?;
        for topic in 0..TOPICS {
            let subject = Subject::Topic(topic);
            let Some((episodes, opinion)) = self.finding(number, tenant, topic) else {
                continue;
            };
            if self.oracle.is_plain_but_for_deletions(tenant, subject) && !node.is_failing() {
                // A report reaches a belief without an embedding only if it has all its episodes.
                let is_reported = |belief: &&Arc<BeliefSummary>| {
                    let mut cited = episodes_of(belief)
                        .into_iter()
                        .map(|id| number_of(id.as_str()));
                    let is_found = |episode| episodes.contains(&episode);
                    if belief.embedding().is_empty() {
                        cited.all(is_found)
                    } else {
                        cited.any(is_found)
                    }
                };
                let beliefs = reader.beliefs();
                let mut reported = beliefs.iter().filter(is_reported);
                let silent = reported.find(|belief| belief.text().is_none());
                if let Some(belief) = silent.filter(|_| node.settings.quote_episodes) {
                    let history = node.space(tenant)?.inspect().history(belief.id())?;
                    panic!(
                        "{node}: a report leaves no quote\nreported: {episodes:?}\n{belief:?}\n\
                         {history:?}\n{:?}",
                        self.performed
                    );
                }
            }
            if !self.oracle.is_plain(tenant, subject) {
                continue;
            }

            let space = node.space(tenant)?;
            // Every member's id finds the belief.
            for id in space.query().citing(id_of(episodes[0])).ids()? {
                let belief = reader.belief(id.as_str());
                let has_opinion =
                    matches!(belief, Some(belief) if opinions(&belief.pattern).contains(&opinion));
                assert!(
                    has_opinion || node.is_failing(),
                    "{node}: a report is not served"
                );
            }
        }
        Ok(())
    }

    pub(super) fn write_note(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let episode = self.new_episode(node, tenant, Subject::Note(topic));
        let opinion = self.oracle.opinion_in_note(episode);
        let text = format!("said {:<1000}.", words_of(episode));
        let written = Observation::new(note_id(topic))
            .episodes([id_of(episode)])
            .confidence(opinion.confidence)
            .text(text.clone());
        let space = self.nodes[node].space(tenant)?;
        space.observe(written.clone())?;
        self.promise(node, &[Kept], &[episode]);
        if self.has_damage {
            return Ok(());
        }

        let node = &self.nodes[node];
        let pattern = space.get(note_id(topic))?.unwrap();
        let texts: Vec<_> = pattern
            .text
            .iter()
            .chain(&pattern.other_texts)
            .map(ToString::to_string)
            .collect();
        assert_eq!(texts, [text], "{node}: a write does not replace the texts");
        if episode.is_multiple_of(4) {
            let before = space.replication().versions()?;
            space.observe(written)?;
            assert_eq!(
                space.replication().versions()?,
                before,
                "{node}: a repetition writes"
            );
        }
        Ok(())
    }

    /// A citation wins over every removal that has not seen it.
    pub(super) fn cite_again(&mut self, node: usize, tenant: usize, choice: usize) -> Result {
        let mut episodes = self.episodes_in_note(node, tenant, 0)?;
        episodes.retain(|episode| !self.citations.contains_key(episode));
        let Some(episode) = choose(&episodes, choice) else {
            return Ok(());
        };
        self.oracle.waive(&[Removed], &[episode]);
        self.oracle.leave_traces(&[episode]);
        self.oracle.disturb(tenant, Subject::Note(0));
        self.citations.insert(episode, None);

        let space = self.nodes[node].space(tenant)?;
        let before = space.replication().versions()?;
        space.cite(note_id(0), [id_of(episode)])?;
        self.citations
            .insert(episode, Some([before, space.replication().versions()?]));
        self.promise(node, &[CitedAgain], &[episode]);
        Ok(())
    }

    pub(super) fn remove_note(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let seen = self.episodes_in_note(node, tenant, topic)?;
        self.begin_deletion(node, tenant, &seen)?;
        let space = self.nodes[node].space(tenant)?;
        if self.step.is_multiple_of(2) {
            space.remove(note_id(topic))?;
        } else {
            self.oracle.trashed.extend(&seen);
            self.oracle.leave_traces(&seen);
            space.trash().put([note_id(topic)], "ada")?;
        }
        self.promise(node, &[Removed], &seen);
        Ok(())
    }

    pub(super) fn erase_note(&mut self, node: usize, tenant: usize, topic: usize) -> Result {
        let mut seen = self.episodes_in_note(node, tenant, topic)?;
        // An erasure also covers what was removed from the note before.
        let binding = self.oracle.binding(&self.promises[node], tenant);
        let all = self.oracle.episodes_of(tenant, Some(Subject::Note(topic)));
        seen.extend(
            all.iter()
                .filter(|episode| binding.contains(&(Removed, **episode))),
        );
        self.waive_lost(node, &all);
        self.begin_deletion(node, tenant, &seen)?;
        self.oracle.begin_erasure(&seen);
        let space = self.nodes[node].space(tenant)?;
        space.erase_any([note_id(topic)], Duration::ZERO)?;
        self.promise(node, &[Removed, Erased, ErasureRequested], &seen);
        // The next erasure would clean up for this one.
        if self.is_undisturbed(node) {
            check_files(
                &self.nodes[node],
                tenant,
                &self.oracle,
                &self.promises[node],
            )?;
        }
        Ok(())
    }

    pub(super) fn erase_tenant(&mut self, node: usize, tenant: usize) -> Result {
        let mut seen = Vec::new();
        for topic in 0..TOPICS {
            seen.extend(self.episodes_in_note(node, tenant, topic)?);
            self.waive_for_erasure(tenant, topic);
        }
        self.waive_lost(node, &self.oracle.episodes_of(tenant, None));
        self.begin_deletion(node, tenant, &seen)?;
        let cited = self.episodes_in_beliefs(node, tenant)?;
        self.handle(node, &cited);
        self.oracle.begin_erasure(&[&seen[..], &cited].concat());
        self.is_erased[tenant] = true;

        let server = self.nodes[node].host().tenant(TENANTS[tenant])?;
        if self.can_reach_peers(node) {
            server.erase_all(Duration::ZERO)?;
        } else {
            let maintenance = self.nodes[node].store().maintenance();
            maintenance.erase_space(TENANTS[tenant], Duration::ZERO)?;
        }
        self.promise(node, &[Removed, Erased, ErasureRequested], &seen);
        self.promise(node, &[Excluded, Erased, ErasureRequested], &cited);
        for topic in 0..TOPICS {
            let earlier = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
            self.promise(node, &[Cleared], &earlier);
            self.end_revival(node, tenant, topic)?;
        }
        Ok(())
    }

    /// The erasure of a damaged node also covers what it has received and lost, which no read
    /// shows.
    fn waive_lost(&mut self, node: usize, episodes: &[usize]) {
        if !self.is_sound(node) {
            self.oracle.waive(&[Kept, CitedAgain], episodes);
        }
    }

    pub(super) fn retract(&mut self, node: usize, tenant: usize, choice: usize) -> Result {
        let citations = self.citations(node, tenant)?;
        let Some((episode, pattern)) = choose(&citations, choice) else {
            return Ok(());
        };
        self.begin_deletion(node, tenant, &[episode])?;
        self.oracle
            .disturb(tenant, self.oracle.episodes[episode].subject);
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

    /// Deletes up to `count` episodes. With several, the call also names some unknown ones.
    pub(super) fn forget(
        &mut self,
        node: usize,
        tenant: usize,
        choice: usize,
        count: usize,
    ) -> Result {
        let mut all = self.oracle.episodes_of(tenant, None);
        all.retain(|episode| {
            !matches!(self.oracle.episodes[*episode].subject, Subject::Removal(_))
        });
        let episodes: Vec<_> = (0..count)
            .filter_map(|index| choose(&all, choice + 2 * index))
            .collect();
        let mut unknown: Vec<_> = (1..count)
            .map(|index| format!("unknown-{choice}-{index}"))
            .collect();
        unknown.extend((count > 1).then(|| "too long ".repeat(30)));
        self.delete(node, tenant, &episodes, unknown)
    }

    /// Whether a server's deletion has to succeed. A placed node has no key file here, so it can
    /// ask no peer about an erasure.
    pub(super) fn can_reach_peers(&self, node: usize) -> bool {
        self.is_undisturbed(node) && !self.nodes[node].is_placed
    }

    /// Deletes episodes in one call, which also names the other `ids`.
    pub(super) fn delete(
        &mut self,
        node: usize,
        tenant: usize,
        episodes: &[usize],
        mut ids: Vec<String>,
    ) -> Result {
        if episodes.is_empty() {
            return Ok(());
        }
        self.oracle.waive(&[Kept, CitedAgain], episodes);
        self.oracle.leave_traces(episodes);
        for episode in episodes {
            self.oracle.note_deletion(*episode);
        }

        ids.extend(episodes.iter().copied().map(id_of));
        if self.step.is_multiple_of(4) && !self.nodes[node].dropped.contains(&tenant) {
            let space = self.nodes[node].space(tenant)?;
            crate::support::delete_with_own_salt(&space, self.step / 16, &ids[..1])?;
        }
        let server = self.nodes[node].host().tenant(TENANTS[tenant])?;
        let result = if self.step % 8 == 3 && self.can_reach_peers(node) {
            server.erase_episodes(ids, Duration::ZERO).map(|_| true)
        } else {
            server.forget(ids)
        };
        let spreads = match result {
            Err(error) if matches!(error.reason(), Some(DeletedOnlyHere | SpaceDropped)) => false,
            result => result?,
        };
        // A deletion cannot leave a node whose log is damaged.
        let is_held_back = !spreads && !self.is_sound(node);
        assert!(
            spreads == self.nodes[node].replicates(tenant) || is_held_back,
            "forget has the wrong result"
        );
        if !self.nodes[node].dropped.contains(&tenant) {
            self.promise(node, &[Forgotten], episodes);
        }
        Ok(())
    }
}
