//! Applies tombstones to the in-memory view of a space, so that beliefs never show what a feed
//! would undo in its next run.
//!
//! The rules are in [`crate::tombstone`]. This module caches their result and updates it
//! incrementally: a change to a pattern that is unrelated to any tombstone costs one comparison per
//! tombstone, and a change to a tombstone one search for its neighbors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{Edit, EpisodeId, Part, Pattern, PatternId, Snapshot};

use super::groups::Groups;
use crate::tombstone::{
    BY_MEANING, Erased, Overrides, Related, TombstoneIndex, Tombstones, Verdict,
};

/// Up to this many changed patterns are compared with every tombstone. For more, it is cheaper to
/// look up the neighbors of each tombstone, which skips most comparisons.
const INCREMENTAL_MAX: usize = 64;

/// The sampled patterns of which an update needs all episodes.
pub struct Unread(pub BTreeSet<PatternId>);

/// The effect of a space's tombstones on its patterns.
#[derive(Default)]
pub struct BeliefFilter {
    index: TombstoneIndex,
    /// The tombstones that have changed since the last update.
    changed_tombstones: BTreeSet<PatternId>,
    /// The erased episodes as of the last update.
    checked: Arc<Erased>,
    /// For each pattern, the ids of the tombstones that have its id or its meaning.
    related: BTreeMap<PatternId, BTreeSet<PatternId>>,
    /// The patterns to which engines have added erased episodes, and the patterns that deletions
    /// have emptied.
    citing_erased: BTreeSet<PatternId>,
    /// The patterns that may have joined or left `citing_erased` since the last update.
    unchecked: BTreeSet<PatternId>,
    overrides: Overrides,
    /// Whether an update that has ended with [`Unread`] patterns has left `overrides` out of date.
    are_overrides_stale: bool,
    /// For each pattern that has returned after a removal, the ids of the covering tombstones.
    returned: BTreeMap<PatternId, Vec<PatternId>>,
}

impl BeliefFilter {
    /// Sets the tombstones for the next update. Returns `true` if they have changed.
    pub fn set_tombstones(&mut self, tombstones: Option<Tombstones>) -> bool {
        self.changed_tombstones
            .extend(self.index.rebuild(tombstones));
        !self.changed_tombstones.is_empty()
    }

    /// Notes a change to a pattern for the next update. After an `edit`, only the added episodes
    /// need to be compared with the erased ones.
    pub fn note_change(&mut self, id: &PatternId, edit: Option<&Edit>) {
        let is_erased = |episode: &EpisodeId| self.index.erased().excludes(episode);
        let may_matter = |edit: &Edit| {
            edit.episode_count == 0
                || self.citing_erased.contains(id) && !edit.removed.is_empty()
                || edit.added.difference(&edit.removed).any(is_erased)
        };
        if edit.is_none_or(may_matter) {
            self.unchecked.insert(id.clone());
        }
    }

    /// Brings the filter up to date, and returns the patterns that may now be read differently.
    ///
    /// `groups` must contain the embeddings of all patterns, except for those that were hidden.
    pub fn update(
        &mut self,
        patterns: &Snapshot,
        changed: &BTreeSet<PatternId>,
        groups: &mut Groups,
    ) -> Result<BTreeSet<PatternId>, Unread> {
        let tombstones = std::mem::take(&mut self.changed_tombstones);
        let has_new_tombstones = !tombstones.is_empty();
        let is_related = |filter: &Self| {
            changed.iter().any(|id| {
                filter.related.contains_key(id)
                    || filter.citing_erased.contains(id)
                    // A pattern that deletions have emptied is visible while its continuations have
                    // episodes.
                    || !filter.citing_erased.is_empty() && Part::of_continuation(id).is_some()
            })
        };
        let was_related = is_related(self);
        if tombstones.contains(BY_MEANING) || changed.len() > INCREMENTAL_MAX {
            self.related.clear();
            self.relate_tombstones(patterns, groups, |_| true);
        } else {
            if has_new_tombstones {
                self.relate_tombstones(patterns, groups, |id| tombstones.contains(id));
            }
            for id in changed {
                self.relate(patterns, id);
            }
        }
        self.find_erased(patterns);
        self.are_overrides_stale |= has_new_tombstones || was_related || is_related(self);

        let mut unread = self.unchecked.clone();
        if self.are_overrides_stale {
            let is_sampled = |id: &&_| matches!(patterns.get(*id), Some(each) if !each.is_whole());
            unread.extend(self.related.keys().filter(is_sampled).cloned());
        }
        if !unread.is_empty() {
            return Err(Unread(unread));
        }
        if !std::mem::take(&mut self.are_overrides_stale) {
            return Ok(BTreeSet::new());
        }

        let related = self.related(patterns, &self.index);
        let covered_patterns = self.index.covered_patterns(&related);
        let mut overrides = self.index.overrides(&related, &covered_patterns);
        for pattern in self.citing_erased.iter().filter_map(|id| patterns.get(id)) {
            if !pattern.episodes.is_empty() || !is_continued(patterns, &pattern.id) {
                self.index.erased().hide(pattern, &mut overrides);
            }
        }
        let previous = std::mem::replace(&mut self.overrides, overrides);

        self.returned.clear();
        for (id, covered) in covered_patterns {
            if covered.verdict == Verdict::Returned {
                let id_of = |index: &usize| self.index.all()[*index].pattern.id.clone();
                let tombstones = covered.tombstones.iter().map(id_of).collect();
                self.returned.insert(id, tombstones);
            }
        }
        let overridden = self.overrides.keys().cloned();
        Ok(previous.into_keys().chain(overridden).collect())
    }

    /// Returns the tombstones of the last update.
    pub fn tombstones(&self) -> Tombstones {
        self.index.tombstones()
    }

    /// Whether a tombstone or an erasure applies to a pattern, so that it has to stay whole.
    pub fn needs_episodes(&self, id: &PatternId) -> bool {
        self.related.contains_key(id) || self.citing_erased.contains(id)
    }

    /// Returns a pattern as readers of beliefs see it, or `None` if it is missing or hidden.
    pub fn get<'a>(&'a self, patterns: &'a Snapshot, id: &PatternId) -> Option<&'a Arc<Pattern>> {
        match self.overrides.get(id) {
            Some(replacement) => replacement.as_ref(),
            None => patterns.get(id),
        }
    }

    /// Returns the ids of the tombstones against which a pattern has returned.
    pub fn returned_against(&self, id: &PatternId) -> &[PatternId] {
        self.returned.get(id).map_or(&[], Vec::as_slice)
    }

    /// Returns the related patterns of every tombstone in `index`, which may be older than the
    /// filter.
    pub fn related(&self, patterns: &Snapshot, index: &TombstoneIndex) -> Related {
        let mut related: Related = (0..index.all().len())
            .map(|position| (position, Vec::new()))
            .collect();
        for (id, tombstones) in &self.related {
            for tombstone in tombstones {
                if let Some((position, pattern)) = index.position(tombstone).zip(patterns.get(id)) {
                    debug_assert!(pattern.is_whole());
                    let related = related.entry(position).or_default();
                    let at = if id == tombstone { 0 } else { related.len() };
                    related.insert(at, pattern.clone());
                }
            }
        }
        related
    }

    /// Brings `citing_erased` up to date. An episode that was tested before is tested only against
    /// the erased ones that are new. The sampled patterns that need a test stay in `unchecked`.
    fn find_erased(&mut self, patterns: &Snapshot) {
        let erased = self.index.erased();
        let checked = std::mem::replace(&mut self.checked, erased.clone());
        let mut unchecked = std::mem::take(&mut self.unchecked);
        if !erased.has_rules_of(&checked) {
            unchecked.extend(patterns.keys().cloned());
        } else if !(Arc::ptr_eq(erased, &checked) || erased.is_empty() && checked.is_empty()) {
            let new = erased.since(&checked);
            // A stored pattern has no deleted episode, but one in a dump may.
            let may_be_affected = |pattern: &Pattern| {
                pattern.episode_count() == 0
                    || new.has_erasures() && !pattern.is_whole()
                    || pattern.is_whole() && pattern.episodes.iter().any(|id| new.contains(id))
            };
            let affected = patterns.values().filter(|pattern| may_be_affected(pattern));
            unchecked.extend(affected.map(|pattern| pattern.id.clone()));
            unchecked.append(&mut self.citing_erased);
        }

        for id in unchecked {
            match patterns.get(&id) {
                Some(pattern) if !pattern.is_whole() => {
                    self.unchecked
                        .extend(erased.binds_engines().then(|| id.clone()));
                    self.citing_erased.remove(&id)
                }
                Some(pattern)
                    if erased.affects(pattern) || erased.is_emptied_by_deletions(pattern) =>
                {
                    self.citing_erased.insert(id)
                }
                _ => self.citing_erased.remove(&id),
            };
        }
    }

    /// Finds the tombstones that are related to one pattern.
    fn relate(&mut self, patterns: &Snapshot, id: &PatternId) {
        let related = patterns.get(id).map(|pattern| self.index.related(pattern));
        let id_of = |index: usize| self.index.all()[index].pattern.id.clone();
        match related.filter(|related| !related.is_empty()) {
            Some(related) => self
                .related
                .insert(id.clone(), related.into_iter().map(id_of).collect()),
            None => self.related.remove(id),
        };
    }

    /// Finds the patterns that are related to each tombstone that was added, changed or deleted.
    fn relate_tombstones(
        &mut self,
        patterns: &Snapshot,
        groups: &mut Groups,
        has_changed: impl Fn(&PatternId) -> bool,
    ) {
        let mut ungrouped: BTreeSet<PatternId> = self.overrides.keys().cloned().collect();
        self.related.retain(|id, tombstones| {
            // Such a pattern can be related to one tombstone through another.
            if patterns
                .get(id)
                .is_some_and(|pattern| pattern.embedding.is_none())
            {
                ungrouped.insert(id.clone());
            }
            tombstones.retain(|id| !has_changed(id));
            !tombstones.is_empty()
        });

        let mut embeddings = Vec::new();
        for (index, tombstone) in self.index.all().iter().enumerate() {
            let tombstone = &tombstone.pattern;
            if !has_changed(&tombstone.id) {
                continue;
            }
            if let Some(pattern) = patterns.get(&tombstone.id) {
                let related = self.related.entry(pattern.id.clone()).or_default();
                related.insert(tombstone.id.clone());
                if pattern.embedding.is_none() {
                    ungrouped.insert(pattern.id.clone());
                }
            }
            if let Some(embedding) = &tombstone.embedding {
                embeddings.push((index, embedding.as_slice()));
            }
        }
        if !self.index.is_by_meaning() {
            return;
        }

        let mut records = self.index.all().iter().map(|tombstone| &tombstone.record);
        if records.any(|record| !record.undone.is_empty()) || !self.index.erased().is_empty() {
            let without_embedding = patterns
                .values()
                .filter(|pattern| pattern.embedding.is_none());
            ungrouped.extend(without_embedding.map(|pattern| pattern.id.clone()));
        }

        let queries = embeddings.iter().map(|(_, embedding)| *embedding);
        groups.match_or_insert(queries, |at, near| {
            let (index, _) = embeddings[at];
            let tombstone = &self.index.all()[index];
            for (_, id) in near.iter().filter(|other| tombstone.is_similar_to(other)) {
                let related = self.related.entry(id.clone()).or_default();
                related.insert(tombstone.pattern.id.clone());
            }
            None
        });
        for id in ungrouped {
            self.relate(patterns, &id);
        }
    }
}

/// Whether a later part of the pattern has episodes. Only the first part has the description.
fn is_continued(patterns: &Snapshot, id: &PatternId) -> bool {
    Part::of(id)
        .later_in(patterns)
        .any(|part| part.episode_count() > 0)
}
