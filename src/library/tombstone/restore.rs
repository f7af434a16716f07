//! The changes that bring stored patterns in line with the tombstones, other than undoing hidden
//! ones: repeating retractions, and restoring evidence that no longer needs to be suppressed.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{
    Change, Embedding, EpisodeId, Label, NewDescription, Pattern, PatternId, drop_excess_episodes,
    without_opinion,
};

use super::content::real_label;
use super::coverage::{CoveredPattern, Related};
use super::index::{Entry, TombstoneIndex};
use super::updates::deactivate;
use super::verdict::Verdict;

impl TombstoneIndex {
    /// Builds the changes that retract episodes that engines have re-added after a retraction.
    pub fn retractions(&self, related: &Related) -> Vec<Change> {
        let mut changes = Vec::new();
        for (index, patterns) in related {
            for pattern in patterns {
                let readded = self.all()[*index].readded(pattern);
                if !readded.is_empty() {
                    changes.push(Change::Retract(pattern.id.clone(), readded));
                }
            }
        }
        changes
    }

    /// Builds the changes that restore suppressed evidence to patterns that were written again
    /// manually, or whose tombstones are inactive, and deactivates their tombstones. A pattern in
    /// `covered_patterns` does not get the old evidence of the tombstones that count against it.
    ///
    /// `now` is in milliseconds since the Unix epoch, and `nonce` is a random number.
    pub fn restore_rewritten(
        &mut self,
        related: &Related,
        covered_patterns: &BTreeMap<PatternId, CoveredPattern>,
        now: u64,
        nonce: u64,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        for (index, patterns) in related {
            let tombstone = &self.all()[*index];
            let is_active = tombstone.record.is_active();
            let patterns = tombstone.covered(patterns);
            let manual = patterns
                .iter()
                .find(|pattern| pattern.sources.has_manual_writes);
            let Some(pattern) = manual.or(patterns.first().filter(|_| !is_active)) else {
                continue;
            };

            let mut missing = tombstone.record.reported.clone();
            missing.retain(|episode| {
                tombstone.record.is_restorable(episode)
                    && !patterns
                        .iter()
                        .any(|pattern| pattern.episodes.contains(episode))
            });
            if let Some(covered) = covered_patterns.get(&pattern.id)
                && !missing.is_empty()
            {
                let judgement = self.judge_recorded(&covered.tombstones);
                missing.retain(|episode| !judgement.old.contains(episode));
            }
            changes.extend(self.restore_evidence(*index, Some(pattern), missing, now));

            // If a concurrent write kept part of the removed pattern alive, restore its
            // description.
            let id = &tombstone.pattern.id;
            let still_stored = patterns
                .iter()
                .find(|other| other.id == *id && other.id != pattern.id);
            if let Some(still_stored) = still_stored {
                changes.extend(self.restore_evidence(
                    *index,
                    Some(still_stored),
                    BTreeSet::new(),
                    now,
                ));
            }

            if is_active {
                let updates = deactivate(&tombstone.pattern, nonce);
                self.pending_updates.extend(updates);
            }
        }
        changes
    }

    /// Builds the changes that restore the recorded evidence of tombstones that have enough of it.
    /// Evidence reported on different nodes may only reach the threshold when combined.
    pub fn restore_returned(
        &self,
        related: &Related,
        covered_patterns: &BTreeMap<PatternId, CoveredPattern>,
        is_by_meaning: bool,
        now: u64,
    ) -> Vec<Change> {
        let mut to_restore = Vec::new();
        let mut cited_episodes = BTreeSet::new();
        let mut unmatched: BTreeSet<usize> = related.keys().copied().collect();
        for covered in covered_patterns.values() {
            for index in &covered.tombstones {
                unmatched.remove(index);
            }
            if covered.verdict == Verdict::Returned {
                cited_episodes.extend(covered.pattern.episodes.iter().cloned());
                let evidence = self.judge_recorded(&covered.tombstones).new;
                to_restore.push((covered.tombstones[0], Some(&*covered.pattern), evidence));
            }
        }

        // The remaining tombstones that cover a pattern are about to be deactivated.
        unmatched.retain(|index| self.all()[*index].covered(&related[index]).is_empty());
        while let Some(index) = unmatched.pop_first() {
            let tombstones = self.equivalent(index, is_by_meaning);
            let judgement = self.judge_recorded(&tombstones);
            if judgement.verdict == Verdict::Returned {
                // A series returns under the id of its first pattern.
                let part = |index: &usize| self.all()[*index].part;
                let is_same_series = |other: &usize| part(other).series == part(&index).series;
                let first = tombstones
                    .iter()
                    .copied()
                    .filter(is_same_series)
                    .min_by_key(part);
                to_restore.push((first.unwrap_or(index), None, judgement.new));
            }
            for other in tombstones {
                unmatched.remove(&other);
            }
        }

        let mut changes = Vec::new();
        for (index, pattern, evidence) in to_restore {
            let mut episodes: BTreeSet<EpisodeId> = evidence.into_iter().cloned().collect();
            episodes.retain(|episode| cited_episodes.insert(episode.clone()));
            if pattern.is_some() || !episodes.is_empty() {
                changes.extend(self.restore_evidence(index, pattern, episodes, now));
            }
        }
        changes
    }

    /// Returns this tombstone and the active ones with the same meaning, or nothing if this one is
    /// inactive or has no suppressed evidence.
    fn equivalent(&self, index: usize, is_by_meaning: bool) -> Vec<usize> {
        let tombstone = &self.all()[index];
        if !tombstone.record.is_active() || tombstone.record.reported.is_empty() {
            return Vec::new();
        }
        let embedding = tombstone
            .pattern
            .embedding
            .as_deref()
            .filter(|_| is_by_meaning);
        let similar = embedding.map_or_default(|embedding| self.similar(embedding));
        let others = similar
            .into_iter()
            .map(|(_, other)| other)
            .filter(|other| *other != index);
        [index].into_iter().chain(others).collect()
    }

    /// Builds a change that adds evidence, except retracted episodes, to a pattern covered by a
    /// tombstone. If `pattern` is `None`, the change recreates the removed pattern. A pattern
    /// without a description also gets the one kept in the tombstone.
    fn restore_evidence(
        &self,
        index: usize,
        pattern: Option<&Pattern>,
        mut episodes: BTreeSet<EpisodeId>,
        now: u64,
    ) -> Option<Change> {
        let tombstone = &self.all()[index];
        let id = pattern.map_or(&tombstone.pattern.id, |pattern| &pattern.id);
        let embedding = pattern.and_then(|pattern| pattern.embedding.as_deref());
        let embedding = embedding.or(tombstone.pattern.embedding.as_deref());
        episodes.retain(|episode| !self.is_retracted(episode, id, embedding));
        drop_excess_episodes(&mut episodes, pattern);

        let is_described = pattern.is_some_and(|pattern| {
            pattern.embedding.is_some() || pattern.label.is_some() || pattern.text.is_some()
        });
        let description = if is_described {
            None
        } else {
            tombstone.description(id, now)
        };
        (!episodes.is_empty() || description.is_some())
            .then(|| without_opinion(id.clone(), episodes, description))
    }
}

impl Entry {
    /// Rebuilds a description from the tombstone, for a pattern that has lost its own.
    fn description(&self, id: &PatternId, now: u64) -> Option<NewDescription> {
        let label = real_label(&self.pattern).filter(|_| !self.record.is_expired(now));
        let label = label.map_or(id.as_str(), Label::as_str);
        let embedding = Embedding::int8(self.pattern.embedding.as_ref()?).ok()?;
        Some(NewDescription {
            label: Label::new(label).ok(),
            embedding: Some(embedding),
            ..NewDescription::default()
        })
    }
}
