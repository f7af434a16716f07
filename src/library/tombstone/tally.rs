//! [`Tallies`]: running totals of the evidence in tombstones, for the duration of one report.
//!
//! An engine can report thousands of small patterns with the meaning of one large, removed belief.
//! Whether an episode is old or new depends on no other episode, so the whole evidence is judged
//! once, and after that only the episodes that the report records. If those make the tombstones
//! cover another stored pattern, everything is judged again.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::EpisodeId;

use super::coverage::Related;
use super::index::TombstoneIndex;
use super::verdict::{Candidate, Cover, DeletedEvidence, Judgement, Scope, judge};

/// The tallies of the sets of tombstones that have been judged together. Invalid once the index is
/// rebuilt.
#[derive(Default)]
pub struct Tallies {
    /// The stored patterns that count, which do not change during a report.
    pub related: Related,
    by_pool: BTreeMap<BTreeSet<usize>, Tally>,
}

/// The pooled evidence of some tombstones, without that of any candidate.
#[derive(Default)]
pub struct Tally {
    old: BTreeSet<EpisodeId>,
    pub new: BTreeSet<EpisodeId>,
    /// A report deletes nothing, so this does not change.
    pub deleted: DeletedEvidence,
    /// How many of the added episodes of each tombstone are included.
    counted: BTreeMap<usize, usize>,
    /// The number of stored patterns that the tombstones covered, which can only grow.
    covered: usize,
}

impl Tallies {
    pub fn new(related: Related) -> Self {
        Self {
            related,
            by_pool: BTreeMap::new(),
        }
    }

    /// Whether these tombstones have been judged together before.
    pub fn contains(&self, tombstones: &[usize]) -> bool {
        self.by_pool
            .contains_key(&tombstones.iter().copied().collect())
    }

    /// Returns the current tally of these tombstones.
    pub fn get(&mut self, index: &TombstoneIndex, tombstones: &[usize]) -> &Tally {
        let pool = tombstones.iter().copied().collect();
        let tally = self.by_pool.entry(pool).or_default();
        let is_first = tally.counted.is_empty();

        let mut changed = BTreeSet::new();
        for position in tombstones {
            let added = &index.all()[*position].added;
            if let Some(counted) = tally.counted.insert(*position, added.len()) {
                changed.extend(added[counted..].iter().cloned());
            }
        }

        if !is_first && changed.is_empty() {
            return tally;
        }

        let covers = index.covers(tombstones, &self.related);
        let covered = covers.iter().map(|cover| cover.patterns.len()).sum();
        debug_assert!(
            covered >= tally.covered,
            "coverage only grows during a report"
        );
        if is_first || covered != tally.covered {
            tally.covered = covered;
            tally.old.clear();
            tally.new.clear();
            tally.deleted = tally.add(&covers, Scope::All);
        } else {
            for episode in &changed {
                tally.old.remove(episode);
                tally.new.remove(episode);
            }
            tally.add(&covers, Scope::Among(&changed));
        }
        tally
    }

    /// Returns the episodes of `candidate` that are new evidence, and whether they make it return.
    /// One of the tombstones must be in force.
    pub fn weigh(
        &mut self,
        index: &TombstoneIndex,
        tombstones: &[usize],
        candidate: Candidate<'_>,
    ) -> (BTreeSet<EpisodeId>, bool) {
        let new = match candidate {
            Candidate::Stored(episodes) | Candidate::Reported(episodes) => {
                let covers = index.covers(tombstones, &self.related);
                let judgement = judge(&covers, candidate, Scope::Among(episodes));
                judgement.new.into_iter().cloned().collect()
            }
            Candidate::WithoutEvidence => BTreeSet::new(),
        };

        let tally = self.get(index, tombstones);
        let total = tally.new.len() + new.difference(&tally.new).count();
        (new, tally.deleted.outweighs_with(total, tally.old.len()))
    }
}

impl Tally {
    /// Adds the episodes that count as evidence, and returns the deleted reports that count too.
    fn add(&mut self, covers: &[Cover<'_>], scope: Scope<'_>) -> DeletedEvidence {
        let Judgement {
            old, new, deleted, ..
        } = judge(covers, Candidate::WithoutEvidence, scope);
        self.old.extend(old.into_iter().cloned());
        self.new.extend(new.into_iter().cloned());
        deleted
    }
}
