//! Applies tombstones to the in-memory view of a space, so that beliefs never show what a feed
//! would undo in its next run.
//!
//! The rules are in [`crate::tombstone`]. This module caches their result and updates it
//! incrementally: a change to a pattern that is unrelated to any tombstone costs one comparison per
//! tombstone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::groups::Groups;
use crate::model::{Pattern, PatternId, Snapshot};
use crate::tombstone::{Overrides, Related, TombstoneIndex, Verdict};

/// Up to this many changed patterns are compared with every tombstone. For more, it is cheaper to
/// look up the neighbors of each tombstone, which skips most comparisons.
const INCREMENTAL_MAX: usize = 64;

/// The effect of a space's tombstones on its patterns.
#[derive(Default)]
pub struct BeliefFilter {
    index: TombstoneIndex,
    /// Whether the tombstones have changed since the last update.
    has_new_tombstones: bool,
    /// For each pattern, the indices of the tombstones that have its id or its meaning.
    related: BTreeMap<PatternId, BTreeSet<usize>>,
    /// The patterns to which engines have added erased episodes.
    citing_erased: BTreeSet<PatternId>,
    overrides: Overrides,
    /// For each pattern that has returned after a removal, the ids of the covering tombstones.
    returned: BTreeMap<PatternId, Vec<PatternId>>,
}

impl BeliefFilter {
    /// Sets the tombstones for the next update. Returns `true` if they have changed.
    pub fn set_tombstones(&mut self, tombstones: Option<Snapshot>) -> bool {
        self.has_new_tombstones |= self.index.rebuild(tombstones);
        self.has_new_tombstones
    }

    /// Brings the filter up to date, and returns the patterns that may now be read differently.
    ///
    /// `groups` must contain the embeddings of all patterns, except for those that were hidden.
    pub fn update(
        &mut self,
        patterns: &Snapshot,
        changed: &BTreeSet<PatternId>,
        groups: &mut Groups,
    ) -> BTreeSet<PatternId> {
        let has_new_tombstones = std::mem::take(&mut self.has_new_tombstones);
        let is_related = |filter: &Self| {
            changed
                .iter()
                .any(|id| filter.related.contains_key(id) || filter.citing_erased.contains(id))
        };
        let was_related = is_related(self);
        if has_new_tombstones || changed.len() > INCREMENTAL_MAX {
            self.relate_all(patterns, groups);
        } else {
            for id in changed {
                self.relate(patterns, id);
            }
        }
        if has_new_tombstones {
            self.citing_erased.clear();
            self.find_erased(patterns.values());
        } else {
            self.citing_erased.retain(|id| !changed.contains(id));
            self.find_erased(changed.iter().filter_map(|id| patterns.get(id)));
        }
        if !has_new_tombstones && !was_related && !is_related(self) {
            return BTreeSet::new();
        }

        let related = self.related(patterns, &self.index);
        let suspects = self.index.suspects(&related);
        let mut overrides = self.index.overrides(&related, &suspects);
        for pattern in self.citing_erased.iter().filter_map(|id| patterns.get(id)) {
            self.index.erased().hide(pattern, &mut overrides);
        }
        let previous = std::mem::replace(&mut self.overrides, overrides);

        self.returned.clear();
        for (id, suspect) in suspects {
            if suspect.verdict == Verdict::Returned {
                let id_of = |index: &usize| self.index.all()[*index].pattern.id.clone();
                let tombstones = suspect.tombstones.iter().map(id_of).collect();
                self.returned.insert(id, tombstones);
            }
        }
        let overridden = self.overrides.keys().cloned();
        previous.into_keys().chain(overridden).collect()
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
                let tombstone = &self.index.all()[*tombstone].pattern.id;
                if let Some((position, pattern)) = index.position(tombstone).zip(patterns.get(id)) {
                    let related = related.entry(position).or_default();
                    let at = if id == tombstone { 0 } else { related.len() };
                    related.insert(at, pattern.clone());
                }
            }
        }
        related
    }

    fn find_erased<'a>(&mut self, patterns: impl Iterator<Item = &'a Arc<Pattern>>) {
        let affected = patterns.filter(|pattern| self.index.erased().affects(pattern));
        self.citing_erased
            .extend(affected.map(|pattern| pattern.id.clone()));
    }

    /// Finds the tombstones that are related to one pattern.
    fn relate(&mut self, patterns: &Snapshot, id: &PatternId) {
        let related = patterns.get(id).map(|pattern| self.index.related(pattern));
        match related.filter(|related| !related.is_empty()) {
            Some(related) => self.related.insert(id.clone(), related),
            None => self.related.remove(id),
        };
    }

    /// Finds the patterns that are related to each tombstone.
    fn relate_all(&mut self, patterns: &Snapshot, groups: &mut Groups) {
        self.related.clear();
        let mut ungrouped: Vec<PatternId> = self.overrides.keys().cloned().collect();
        let mut embeddings = Vec::new();
        for (index, tombstone) in self.index.all().iter().enumerate() {
            let tombstone = &tombstone.pattern;
            if let Some(pattern) = patterns.get(&tombstone.id) {
                self.related.insert(pattern.id.clone(), [index].into());
                if pattern.embedding.is_none() {
                    ungrouped.push(pattern.id.clone());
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
        if records.any(|record| !record.undone.is_empty()) {
            let remainders = patterns
                .values()
                .filter(|pattern| pattern.embedding.is_none());
            ungrouped.extend(remainders.map(|pattern| pattern.id.clone()));
        }

        let queries = embeddings.iter().map(|(_, embedding)| *embedding);
        groups.match_or_insert(queries, |at, near| {
            let (index, _) = embeddings[at];
            let tombstone = &self.index.all()[index];
            for (_, id) in near.iter().filter(|other| tombstone.is_similar_to(other)) {
                let related = self.related.entry(id.clone()).or_default();
                related.insert(index);
            }
            None
        });
        for id in ungrouped {
            self.relate(patterns, &id);
        }
    }
}
