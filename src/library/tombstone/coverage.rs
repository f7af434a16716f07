//! What the verdicts mean for stored patterns, and how those patterns appear to readers.
//!
//! Everything here is a function of the patterns and the tombstones, so all nodes that have the
//! same data agree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{EpisodeId, Pattern, PatternId};
use itertools::Itertools;

use super::erased::Erased;
use super::index::{Entry, TombstoneIndex};
use super::marker::{id_digest, salted};
use super::verdict::{Candidate, Cover, DeletedEvidence, Judgement, Scope, Verdict, judge};

/// The stored patterns that are [related](TombstoneIndex::related) to each tombstone, keyed by the
/// tombstone's index. The pattern with the id of the tombstone comes first.
pub type Related = BTreeMap<usize, Vec<Arc<Pattern>>>;

/// The patterns that readers do not see as stored. `None` hides a pattern.
pub type Overrides = BTreeMap<PatternId, Option<Arc<Pattern>>>;

/// A stored pattern that is covered by tombstones in force, and the verdict on the pattern.
pub struct CoveredPattern {
    /// The pattern.
    pub pattern: Arc<Pattern>,
    /// The indices of the tombstones.
    pub tombstones: Vec<usize>,
    /// Never [`Verdict::Unaffected`].
    pub verdict: Verdict,
}

impl TombstoneIndex {
    /// Calls [`judge`] with the tombstones at these indices, and the patterns in `related` that
    /// they cover.
    pub fn judge<'a>(
        &'a self,
        tombstones: &[usize],
        related: &'a Related,
        candidate: Candidate<'a>,
    ) -> Judgement<'a> {
        judge(&self.covers(tombstones, related), candidate, Scope::All)
    }

    /// Like [`TombstoneIndex::judge`], but only with the evidence that the tombstones record.
    pub(super) fn judge_recorded(&self, tombstones: &[usize]) -> Judgement<'_> {
        static NONE: Related = Related::new();
        self.judge(tombstones, &NONE, Candidate::WithoutEvidence)
    }

    /// Returns the deleted reports that count for and against the pattern of a tombstone, including
    /// those that its removal has outdated in other tombstones.
    pub fn deleted_evidence(&self, entry: &Entry) -> DeletedEvidence {
        let id = &entry.pattern.id;
        let counts = |other: &Entry| other.pattern.id == *id || other.record.is_succeeded_by(id);
        let tombstones: Vec<_> = self.all().iter().positions(counts).collect();
        self.judge_recorded(&tombstones).deleted
    }

    pub(super) fn covers<'a>(
        &'a self,
        tombstones: &[usize],
        related: &'a Related,
    ) -> Vec<Cover<'a>> {
        let covers = tombstones.iter().map(|index| self.cover(*index, related));
        covers.collect()
    }

    pub(super) fn cover<'a>(&'a self, index: usize, related: &'a Related) -> Cover<'a> {
        let entry = &self.all()[index];
        let covered = entry.covered(related.get(&index).map_or(&[], Vec::as_slice));
        Cover {
            id: &entry.pattern.id,
            tombstone: &entry.record,
            patterns: covered.into_iter().map(Arc::as_ref).collect(),
        }
    }

    /// Judges the patterns in `related`, and returns those that are not unaffected.
    pub fn covered_patterns(&self, related: &Related) -> BTreeMap<PatternId, CoveredPattern> {
        let mut covering = BTreeMap::<&PatternId, (&Arc<Pattern>, Vec<usize>)>::new();
        for (index, patterns) in related {
            if !self.cover(*index, related).is_in_force() {
                continue;
            }
            for pattern in self.all()[*index].covered(patterns) {
                let (_, tombstones) = covering.entry(&pattern.id).or_insert((pattern, Vec::new()));
                tombstones.push(*index);
            }
        }

        let mut covered_patterns = BTreeMap::new();
        // The episodes of all covered patterns are pooled, so equal tombstones give equal verdicts.
        let mut verdicts = BTreeMap::new();
        for (id, (pattern, tombstones)) in covering {
            let candidate = Candidate::Stored(&pattern.episodes);
            let verdict = verdicts
                .entry(tombstones.clone())
                .or_insert_with(|| self.judge(&tombstones, related, candidate).verdict);
            debug_assert!(
                *verdict != Verdict::Unaffected,
                "its tombstones are in force"
            );
            let covered = CoveredPattern {
                pattern: pattern.clone(),
                verdict: *verdict,
                tombstones,
            };
            covered_patterns.insert(id.clone(), covered);
        }
        covered_patterns
    }

    /// Returns the patterns as they would be after undoing the automatic writes that recreate a
    /// removed pattern or re-add a retracted episode. Omits those that would not change.
    pub fn overrides(
        &self,
        related: &Related,
        covered_patterns: &BTreeMap<PatternId, CoveredPattern>,
    ) -> Overrides {
        let mut overrides = Overrides::new();
        for (id, covered) in covered_patterns {
            if covered.verdict.hides() {
                overrides.insert(id.clone(), manual_opinion(&covered.pattern));
            }
        }

        for (index, patterns) in related {
            for pattern in patterns {
                let readded = self.all()[*index].readded(pattern);
                if readded.is_empty() {
                    continue;
                }
                let visible = overrides
                    .entry(pattern.id.clone())
                    .or_insert_with(|| Some(pattern.clone()));
                if let Some(visible) = visible {
                    let episodes = &mut Arc::make_mut(visible).episodes;
                    episodes.retain(|episode| !readded.contains(episode));
                }
                visible.take_if(|visible| is_empty(visible));
            }
        }
        overrides
    }
}

impl Entry {
    /// Returns the patterns that the tombstone covers, among those that are related to it.
    pub fn covered<'a>(&self, related: &'a [Arc<Pattern>]) -> Vec<&'a Arc<Pattern>> {
        related
            .iter()
            .filter(|pattern| self.covers(pattern))
            .collect()
    }

    /// Returns the retracted episodes that engines have added to a related pattern.
    pub(super) fn readded(&self, pattern: &Pattern) -> BTreeSet<EpisodeId> {
        let record = &self.record;
        if record.retracted.is_empty() {
            return BTreeSet::new();
        }

        pattern
            .episodes
            .iter()
            .filter(|episode| record.is_retracted(episode) && !self.exempts(&pattern.id, episode))
            .filter(|episode| !pattern.sources.is_cited_manually(episode))
            .cloned()
            .collect()
    }

    /// Whether a related pattern keeps a retracted episode, because the user may have left it
    /// there. Without recorded citations, a survivor of any retraction keeps all its episodes.
    fn exempts(&self, id: &PatternId, episode: &EpisodeId) -> bool {
        let cited = |id| self.record.citations.contains(&salted(id, episode));
        let survivors = &self.record.citing_survivors;
        if *id == self.pattern.id {
            false
        } else if cited(&self.pattern.id) {
            cited(id)
        } else {
            survivors.is_empty() || survivors.contains(&id_digest(id))
        }
    }
}

impl Erased {
    /// Hides the excluded episodes of an [affected](Self::affects) pattern. If it has no others,
    /// also hides what else engines have written.
    pub fn hide(&self, pattern: &Pattern, overrides: &mut Overrides) {
        let visible = overrides
            .entry(pattern.id.clone())
            .or_insert_with(|| Some(Arc::new(pattern.clone())));
        if let Some(shown) = visible {
            let shown = Arc::make_mut(shown);
            let is_excluded = self.excluded_from(&pattern.id);
            shown.retain_quotes(|episode| !is_excluded(episode));
            let is_readded = self.readded_to(pattern);
            let episodes = &mut shown.episodes;
            episodes.retain(|episode| !is_readded(episode.as_str()));
            if self.is_emptied_by_deletions(pattern) && pattern.sources.has_manual_writes {
                // A restore has brought it back, so its manual entries are an engine's.
                *visible = None;
            } else if episodes.is_empty() && !pattern.sources.has_manual_writes {
                *visible = manual_opinion(pattern);
            }
        }
    }
}

/// Returns what remains of a suppressed pattern: its opinions, if any of them is manual.
fn manual_opinion(pattern: &Pattern) -> Option<Arc<Pattern>> {
    pattern.sources.manual_episodes.as_ref()?;
    Some(Arc::new(pattern.only_opinions()))
}

fn is_empty(pattern: &Pattern) -> bool {
    pattern.episodes.is_empty()
        && pattern.sources.opinions.is_empty()
        && pattern.label.is_none()
        && pattern.embedding.is_none()
        && pattern.text.is_none()
        && pattern.metadata.is_none()
}
