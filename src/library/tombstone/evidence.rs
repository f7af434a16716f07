//! How feeds record evidence in tombstones.
//!
//! Only a node that holds a tombstone can record new evidence in it. What engines wrote before
//! their node knew of the removal is added to the old evidence. Each method changes the index, and
//! queues the matching updates for [`TombstoneIndex::take_updates`].
//!
//! Feeds keep recording after a pattern has returned, because old evidence can arrive later and
//! suppress it again.
//!
//! A node can hold a tombstone and miss a later removal. Each further removal therefore starts a
//! numbered round, which feeds record with each episode, and earlier rounds count as old.
//! Concurrent removals can start the same round, so a node that knows one of them reports against
//! both. A report that is recorded without a round counts as old after a repeated removal.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{
    Change, Digest, EPISODES_MAX, EpisodeId, Label, Observation, PatternId,
};

use super::content::{add_label, cite, cite_old_evidence};
use super::coverage::{CoveredPattern, Related};
use super::index::TombstoneIndex;
use super::marker::{Marker, id_digest, is_marker};
use super::tally::Tallies;
use super::updates::markers;
use super::verdict::{Candidate, Cover, Verdict};

/// Feeds let a tombstone grow to this many episodes and markers. The rest is left for manual
/// changes, and for what other nodes record concurrently.
const SIZE_MAX: usize = EPISODES_MAX - 1024;
/// Repeated reports of old episodes are recorded only up to this size, so that they do not take
/// the capacity that new evidence needs.
const SIZE_MAX_FOR_REPEATS: usize = EPISODES_MAX / 4;
/// Even a full tombstone records this many reported episodes, so that its pattern is listed as
/// suppressed and can be restored.
const SAMPLE_SIZE: usize = 8;

/// When reported episodes happened, in milliseconds since the Unix epoch.
pub type EpisodeTimes = BTreeMap<String, u64>;

/// What a feed stores of a report.
pub enum Admission {
    /// Everything, because no tombstone counts against the report.
    All,
    /// Only these episodes, which are new evidence.
    Only(BTreeSet<EpisodeId>),
    /// Nothing.
    Nothing,
}

impl Admission {
    /// Admits the episodes with which a pattern returns. If all of its new evidence is deleted,
    /// there are none, and the pattern has nothing to return with yet.
    fn of_new(episodes: BTreeSet<EpisodeId>) -> Self {
        if episodes.is_empty() {
            Self::Nothing
        } else {
            Self::Only(episodes)
        }
    }
}

/// What the observations of one report are judged against. Invalid once the index is rebuilt.
pub struct Evidence {
    /// Includes the stored patterns that the tombstones cover.
    pooled: Tallies,
    /// Only what the tombstones record.
    recorded: Tallies,
    times: EpisodeTimes,
}

impl Evidence {
    /// Starts a report. Nothing is judged until it is needed.
    pub fn new(related: Related, times: EpisodeTimes) -> Self {
        Self {
            pooled: Tallies::new(related),
            recorded: Tallies::default(),
            times,
        }
    }
}

impl TombstoneIndex {
    /// Judges a report, and records its episodes in the first of the tombstones that count against
    /// it. A tombstone without a label takes `label`, unless the pattern returns.
    ///
    /// Unless the pattern `has_returned` before, the admitted episodes include the new evidence of
    /// earlier reports.
    pub fn admit(
        &mut self,
        tombstones: &[usize],
        evidence: &mut Evidence,
        report: &Observation,
        label: Option<&Label>,
        has_returned: bool,
    ) -> Admission {
        let Evidence {
            pooled,
            recorded,
            times,
        } = evidence;
        let mut tombstones = tombstones.to_vec();
        tombstones.retain(|index| self.cover(*index, &pooled.related).is_in_force());
        let Some(&first) = tombstones.first() else {
            return Admission::All;
        };

        // No evidence counts against a removal forever, so none is recorded.
        if let Some(forever) = tombstones
            .iter()
            .map(|index| &self.all()[*index])
            .find(|entry| entry.record.is_forever)
        {
            let update = label.and_then(|label| add_label(&forever.pattern, label));
            self.pending_updates.extend(update);
            return Admission::Nothing;
        }

        let recent = self.without_backlog(&tombstones, report, times);
        let recent = recent.unwrap_or_default();
        self.add_old_evidence(&tombstones, &(&report.episodes - &recent), label);
        let reported = self.without_unconfirmed(&tombstones, &recent);
        let is_first = !pooled.contains(&tombstones);
        let (mut new, returns) = pooled.weigh(self, &tombstones, Candidate::Reported(&reported));
        if is_first {
            // New evidence can be unrecorded, as with a tombstone without `tracked`.
            new = &new | &pooled.get(self, &tombstones).new;
        }

        let is_unrecorded = |episode: &&EpisodeId| {
            let is_recorded =
                |index: &usize| self.all()[*index].record.is_reported_in_time(episode);
            !tombstones.iter().any(is_recorded)
        };
        let unrecorded: Vec<_> = new.iter().filter(is_unrecorded).collect();
        if !returns {
            let repeats: Vec<_> = reported.difference(&new).filter(is_unrecorded).collect();
            self.record_new(&tombstones, unrecorded, SIZE_MAX, label);
            self.record(first, repeats, SIZE_MAX_FOR_REPEATS, label);
            return Admission::Nothing;
        }

        // Recording continues after the return, because old evidence can still arrive. It then
        // leaves room for the placeholders, each of which takes one more marker than its episode.
        let (_, has_enough) = pooled.weigh(self, &tombstones, Candidate::WithoutEvidence);
        let old = tombstones
            .iter()
            .map(|index| self.all()[*index].record.removed.len());
        let reserved = old.max().filter(|_| has_enough).unwrap_or(0);
        self.record_new(
            &tombstones,
            unrecorded,
            SIZE_MAX.saturating_sub(reserved),
            None,
        );
        let (_, returns_alone) = recorded.weigh(self, &[first], Candidate::WithoutEvidence);
        if !returns_alone {
            // The other tombstones may not cover the pattern that returns.
            let earlier = pooled.get(self, &tombstones);
            self.record(first, new.union(&earlier.new), SIZE_MAX, None);
            self.record_deleted(first, &earlier.deleted.new);
        }

        // Readers only count what the tombstones could hold.
        let (_, is_visible) = pooled.weigh(self, &tombstones, Candidate::Stored(&new));
        // What was just recorded can make the tombstones cover a manually written pattern.
        let is_in_force = |index: &usize| self.cover(*index, &pooled.related).is_in_force();
        if !is_visible && tombstones.iter().any(is_in_force) {
            Admission::Nothing
        } else if has_returned {
            let earlier = &pooled.get(self, &tombstones).new;
            let is_new = |id: &&EpisodeId| new.contains(*id) || earlier.contains(*id);
            Admission::Only(report.episodes.iter().filter(is_new).cloned().collect())
        } else {
            Admission::of_new(&new | &pooled.get(self, &tombstones).new)
        }
    }

    /// Like [`TombstoneIndex::admit`], for a feed that matches by id.
    pub fn admit_by_id(
        &mut self,
        tombstones: &[usize],
        related: &Related,
        report: &Observation,
        times: EpisodeTimes,
    ) -> Admission {
        // The tombstones do not cover a pattern that returns under another id. If they recorded its
        // evidence, the removed pattern would return too.
        if self.active_position(&report.pattern).is_none()
            && !self.is_by_meaning()
            && let Some(recent) = self.without_backlog(tombstones, report, &times)
        {
            self.add_old_evidence(tombstones, &(&report.episodes - &recent), report.label());
            let judgement = self.judge(tombstones, related, Candidate::Reported(&recent));
            if judgement.verdict == Verdict::Returned {
                let new = judgement.new.into_iter().cloned().collect();
                for index in tombstones {
                    let id = &self.all()[*index].pattern.id;
                    let updates = cite(id, Marker::Renamed.to_episode());
                    self.pending_updates.extend(updates);
                }
                return Admission::of_new(new);
            }
        }
        let mut evidence = Evidence::new(related.clone(), times);
        self.admit(tombstones, &mut evidence, report, report.label(), false)
    }

    /// Like [`TombstoneIndex::admit`], for a report that cannot be recorded, and therefore does not
    /// count as evidence.
    pub fn admit_unrecorded(
        &self,
        tombstones: &[usize],
        evidence: &mut Evidence,
        report: &Observation,
    ) -> Admission {
        let pooled = &mut evidence.pooled;
        if !self
            .covers(tombstones, &pooled.related)
            .iter()
            .any(Cover::is_in_force)
        {
            return Admission::All;
        }

        let (_, has_returned) = pooled.weigh(self, tombstones, Candidate::WithoutEvidence);
        match self.without_backlog(tombstones, report, &evidence.times) {
            Some(recent) if has_returned => {
                let (new, _) = pooled.weigh(self, tombstones, Candidate::Reported(&recent));
                Admission::Only(new)
            }
            _ => Admission::Nothing,
        }
    }

    /// Returns the episodes of a report that are not dated before one of these removals (rule 6),
    /// or `None` if the whole report is. Engram works through its stored episodes a few at a time,
    /// so it can first report an old episode long after a removal.
    fn without_backlog(
        &self,
        tombstones: &[usize],
        report: &Observation,
        times: &EpisodeTimes,
    ) -> Option<BTreeSet<EpisodeId>> {
        let is_backlog = |time: Option<u64>| {
            let mut records = tombstones.iter().map(|index| &self.all()[*index].record);
            records.any(|record| record.is_later_than(time))
        };
        let mut recent = report.episodes.clone();
        recent.retain(|episode| !is_backlog(times.get(episode.as_str()).copied().or(report.at)));

        if recent.is_empty() && is_backlog(report.at) {
            return None;
        }
        Some(recent)
    }

    /// Moves the reports that may be backlog to the front. Their episodes must be known as old
    /// before a later report cites them too.
    pub fn put_backlog_first<K>(&self, reports: &mut [(K, Observation)]) {
        let active = self
            .all()
            .iter()
            .map(|entry| &entry.record)
            .filter(|record| record.is_active());
        if let Some(latest) = active.max_by_key(|record| record.removed_at) {
            reports.sort_by_key(|(_, report)| !latest.is_later_than(report.at));
        }
    }

    /// Returns the change that undoes a hidden pattern, and adds its episodes to the old evidence.
    pub fn undo(&mut self, covered: &CoveredPattern) -> Change {
        let pattern = &covered.pattern;
        self.add_old_evidence(
            &covered.tombstones,
            &pattern.episodes,
            pattern.label.as_ref(),
        );
        self.record_undo(&covered.tombstones, &pattern.id);
        Change::Undo(pattern.id.clone(), BTreeSet::new())
    }

    /// Leaves a hidden pattern to the nodes that wrote it. Until its tombstones are
    /// reconciled again, reports of its episodes are not recorded.
    pub fn defer(&mut self, covered: &CoveredPattern) {
        for index in &covered.tombstones {
            let tombstone = self.all()[*index].pattern.id.clone();
            let unconfirmed = self.unconfirmed.entry(tombstone).or_default();
            unconfirmed.push(covered.pattern.clone());
        }
    }

    /// Whether the pattern `id` was [deferred](TombstoneIndex::defer).
    pub fn is_deferred(&self, id: &PatternId) -> bool {
        let mut unconfirmed = self.unconfirmed.values().flatten();
        unconfirmed.any(|pattern| pattern.id == *id)
    }

    /// Prepares a tombstone for being reconciled again.
    pub fn start_reconciling(&mut self, index: usize) {
        let id = self.all()[index].pattern.id.clone();
        self.unconfirmed.remove(&id);
        self.hand_over_outdated(index);
    }

    /// Adds episodes that were written without knowledge of the removal to the old evidence of the
    /// first tombstone, except for those that are already recorded.
    fn add_old_evidence(
        &mut self,
        tombstones: &[usize],
        episodes: &BTreeSet<EpisodeId>,
        label: Option<&Label>,
    ) {
        let Some(&first) = tombstones.first() else {
            return;
        };
        let is_unknown = |episode: &&EpisodeId| {
            let mut records = tombstones.iter().map(|index| &self.all()[*index].record);
            !is_marker(episode)
                && !records.any(|record| {
                    record.removed.contains(*episode) || record.reported.contains(*episode)
                })
        };
        let available = SIZE_MAX.saturating_sub(self.all()[first].size);
        let unknown = episodes.iter().filter(is_unknown).take(available);
        let unknown: BTreeSet<EpisodeId> = unknown.cloned().collect();

        let tombstone = self.entry_mut(first);
        tombstone.size += unknown.len();
        tombstone.record.removed.extend(unknown.iter().cloned());
        tombstone.added.extend(unknown.iter().cloned());
        let updates = cite_old_evidence(&tombstone.pattern.id, &tombstone.record, unknown);
        self.pending_updates.extend(updates);

        let removed = &self.all()[first].record.removed;
        let repeats = episodes & removed;
        self.record(first, &repeats, SIZE_MAX_FOR_REPEATS, label);
    }

    /// Records in the first of the tombstones that the pattern `id` is about to be undone, unless
    /// the pattern has a tombstone of its own.
    fn record_undo(&mut self, tombstones: &[usize], id: &PatternId) {
        let Some(&first) = tombstones
            .first()
            .filter(|_| self.active_position(id).is_none())
        else {
            return;
        };
        let tombstone = self.entry_mut(first);
        let id = id_digest(id);
        if tombstone.size < SIZE_MAX && tombstone.record.undone.insert(id) {
            tombstone.size += 1;
            let updates = cite(&tombstone.pattern.id, Marker::Undone(id).to_episode());
            self.pending_updates.extend(updates);
        }
    }

    /// Adds what a tombstone recorded without knowledge of a later removal under another id to the
    /// old evidence of that removal, so that it stays old whichever tombstones are pooled.
    fn hand_over_outdated(&mut self, index: usize) {
        let record = &self.all()[index].record;
        if !record.is_active() || !record.has_successors() {
            return;
        }

        for successor in 0..self.all().len() {
            let tombstone = &self.all()[successor];
            if !tombstone.record.is_active() {
                continue;
            }
            let record = &self.all()[index].record;
            let outdated = record.outdated_by(&tombstone.pattern.id, record.reported.iter());
            let unknown = outdated.filter(|episode| {
                !is_marker(episode) && !tombstone.record.removed.contains(*episode)
            });
            let available = SIZE_MAX.saturating_sub(tombstone.size) / 2;
            let unknown: BTreeSet<EpisodeId> = unknown.take(available).cloned().collect();

            let tombstone = self.entry_mut(successor);
            // These episodes are not restored along with the pattern.
            let earlier = markers(Marker::Earlier, &unknown).into_iter();
            let updates = cite_old_evidence(
                &tombstone.pattern.id,
                &tombstone.record,
                earlier.chain(unknown.iter().cloned()),
            );
            tombstone.size += 2 * unknown.len();
            tombstone.added.extend(unknown.iter().cloned());
            tombstone.record.removed.extend(unknown);
            self.pending_updates.extend(updates);
        }
    }

    /// Skips the episodes of unconfirmed patterns, whose authors may yet declare them old.
    fn without_unconfirmed(
        &self,
        tombstones: &[usize],
        episodes: &BTreeSet<EpisodeId>,
    ) -> BTreeSet<EpisodeId> {
        let unconfirmed: Vec<_> = tombstones
            .iter()
            .filter_map(|index| self.unconfirmed.get(&self.all()[*index].pattern.id))
            .flatten()
            .collect();
        let is_unconfirmed = |episode| {
            unconfirmed
                .iter()
                .any(|pattern| pattern.episodes.contains(episode))
        };
        episodes
            .iter()
            .filter(|episode| !is_unconfirmed(*episode))
            .cloned()
            .collect()
    }

    /// Records new evidence in the first of the tombstones. What does not fit goes to the others,
    /// because it has to outweigh their old evidence too.
    fn record_new(
        &mut self,
        tombstones: &[usize],
        mut episodes: Vec<&EpisodeId>,
        size_max: usize,
        mut label: Option<&Label>,
    ) {
        for &index in tombstones {
            if episodes.is_empty() {
                break;
            }
            self.record(index, episodes.iter().copied(), size_max, label.take());
            episodes.retain(|episode| !self.all()[index].record.is_reported_in_time(episode));
        }
    }

    /// Copies the digests of deleted new evidence to a tombstone, as far as they fit.
    fn record_deleted(&mut self, index: usize, digests: &[Digest]) {
        let tombstone = self.entry_mut(index);
        if tombstone.record.removed_at.is_none() {
            return;
        }
        let cost = tombstone.record.markers_per_episode() - 1;
        let available = SIZE_MAX.saturating_sub(tombstone.size) / cost;
        let missing = digests
            .iter()
            .filter(|digest| !tombstone.record.deleted.contains(digest));
        let missing = missing.take(available).copied().collect();

        let added = tombstone.record.add_deleted(missing);
        tombstone.size += added.len();
        let updates = cite(&tombstone.pattern.id, added);
        self.pending_updates.extend(updates);
    }

    /// Records episodes as reported, until the tombstone has `size_max` episodes and markers.
    fn record<'a>(
        &mut self,
        index: usize,
        episodes: impl IntoIterator<Item = &'a EpisodeId>,
        size_max: usize,
        label: Option<&Label>,
    ) {
        let tombstone = self.entry_mut(index);
        let cost = tombstone.record.markers_per_episode();
        let recorded = &tombstone.record.reported;
        let sample = SAMPLE_SIZE
            .saturating_sub(recorded.len())
            .min(EPISODES_MAX.saturating_sub(tombstone.size) / cost);
        let available = (size_max.saturating_sub(tombstone.size) / cost).max(sample);
        // The longest ids do not fit into a marker.
        let can_record =
            |episode: &EpisodeId| Marker::Reported(episode.as_str()).to_episode().is_ok();
        let episodes = episodes.into_iter().filter(|episode| {
            can_record(episode) && !tombstone.record.is_reported_in_time(episode)
        });
        let episodes: Vec<EpisodeId> = episodes.take(available).cloned().collect();
        if episodes.is_empty() {
            return;
        }

        tombstone.size += cost * episodes.len();
        tombstone.added.extend(episodes.iter().cloned());
        let added = tombstone.record.add_reported(episodes);
        let mut updates = cite(&tombstone.pattern.id, added);
        updates.extend(label.and_then(|label| add_label(&tombstone.pattern, label)));
        self.pending_updates.extend(updates);
    }
}
