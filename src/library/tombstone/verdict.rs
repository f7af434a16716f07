//! The verdict on a candidate: rules 5 to 11 of the [parent module](super).
//!
//! An overruled pattern is hidden but not undone, because it may be stored data that had returned
//! under the markers that its author counted.

use std::collections::BTreeSet;

use consilience_crdt::model::{Digest, EpisodeId, Pattern, PatternId};
use itertools::{Either, Itertools};

use super::record::Tombstone;

/// A tombstone that applies to a candidate, and the stored patterns that it covers.
pub struct Cover<'a> {
    /// The id of the tombstone.
    pub id: &'a PatternId,
    /// The tombstone.
    pub tombstone: &'a Tombstone,
    /// The covered patterns. One removed belief can reappear as several of them.
    pub patterns: Vec<&'a Pattern>,
}

/// What is judged.
#[derive(Clone, Copy)]
pub enum Candidate<'a> {
    /// The episodes of a pattern that is stored, or is about to be.
    Stored(&'a BTreeSet<EpisodeId>),
    /// The episodes of a report, which the caller is about to record in a tombstone.
    Reported(&'a BTreeSet<EpisodeId>),
    /// Something that brings no evidence of its own: the removed pattern itself, or a report that
    /// cannot be recorded.
    WithoutEvidence,
}

/// The episodes that a judgement considers.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
    /// All of the evidence.
    All,
    /// Only these, at a cost that depends on their number alone. The verdict is then meaningless.
    Among(&'a BTreeSet<EpisodeId>),
}

impl<'a> Scope<'a> {
    fn select(
        self,
        episodes: &'a BTreeSet<EpisodeId>,
    ) -> impl Iterator<Item = &'a EpisodeId> + Clone {
        match self {
            Self::All => Either::Left(episodes.iter()),
            Self::Among(scope) => Either::Right(episodes.intersection(scope)),
        }
    }
}

/// What the tombstones mean for a candidate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// No tombstone counts against the candidate.
    Unaffected,
    /// There is more new evidence than old.
    Returned,
    /// The stored patterns cite enough other episodes, but the tombstones do not record them as
    /// new. Either their author did not know of the removal, or a tombstone update is in transit.
    Unconfirmed,
    /// There is too little new evidence, even with the episodes of the stored patterns.
    Suppressed,
    /// The named evidence lets the candidate return, but a removal forever, a possible backlog or
    /// deleted evidence rules this out. A feed leaves such a pattern stored.
    Overruled,
}

impl Verdict {
    /// Whether readers of beliefs do not see the candidate.
    pub fn hides(self) -> bool {
        matches!(self, Self::Unconfirmed | Self::Suppressed | Self::Overruled)
    }
}

/// The result of [`judge`].
pub struct Judgement<'a> {
    /// The verdict.
    pub verdict: Verdict,
    /// The old evidence. Empty for an unaffected candidate.
    pub old: BTreeSet<&'a EpisodeId>,
    /// The new evidence. Empty for an unaffected candidate.
    pub new: BTreeSet<&'a EpisodeId>,
    /// The further evidence that has no names. Empty unless the scope is [`Scope::All`].
    pub deleted: DeletedEvidence,
}

/// The reported episodes that have been deleted since, and still count (rule 11).
#[derive(Default)]
pub struct DeletedEvidence {
    /// The number of those that are old evidence, because a later removal has outdated them.
    pub old: usize,
    /// The digests of the others, which are distinct.
    pub new: Vec<Digest>,
}

impl DeletedEvidence {
    /// Pools the digests in these tombstones.
    fn of(covers: &[&Cover<'_>]) -> Self {
        let tombstones = || covers.iter().map(|cover| cover.tombstone);
        let ids = || covers.iter().map(|cover| cover.id);
        let outdated = tombstones().flat_map(|each| each.deleted_outdated_by(ids()));
        let outdated: BTreeSet<_> = outdated.collect();

        // Each tombstone has already left out what it names or has retracted itself.
        let others = || tombstones().filter(|_| covers.len() > 1);
        let is_named = |digest| others().any(|each| each.names(digest));
        let is_retracted = |digest| others().any(|each| each.retracted.contains(digest));

        let mut evidence = Self::default();
        let all = tombstones().map(|each| &each.deleted).kmerge().dedup();
        for digest in all.filter(|digest| !is_named(*digest)) {
            if outdated.contains(digest) {
                evidence.old += 1;
            } else if !is_retracted(digest) {
                evidence.new.push(*digest);
            }
        }
        evidence
    }

    /// Like [`outweighs`], with this evidence added to that with names.
    pub fn outweighs_with(&self, new: usize, old: usize) -> bool {
        outweighs(new + self.new.len(), old + self.old)
    }
}

impl Cover<'_> {
    /// Whether the tombstone counts against candidates (rule 5).
    pub fn is_in_force(&self) -> bool {
        let is_manual = |pattern: &&Pattern| pattern.sources.has_manual_writes;
        self.tombstone.is_active() && !self.patterns.iter().any(is_manual)
    }
}

/// Whether this much new evidence brings back a pattern with this much old evidence (rule 9).
fn outweighs(new: usize, old: usize) -> bool {
    new > old
}

/// Judges a candidate against the tombstones that apply to it.
pub fn judge<'a>(
    covers: &[Cover<'a>],
    candidate: Candidate<'a>,
    scope: Scope<'a>,
) -> Judgement<'a> {
    // Rule 5.
    let covers: Vec<&Cover<'a>> = covers.iter().filter(|cover| cover.is_in_force()).collect();
    let tombstones = || covers.iter().map(|cover| cover.tombstone);
    if covers.is_empty() {
        return Judgement {
            verdict: Verdict::Unaffected,
            old: BTreeSet::new(),
            new: BTreeSet::new(),
            deleted: DeletedEvidence::default(),
        };
    }

    // Rule 6.
    let mut old: BTreeSet<&EpisodeId> = tombstones()
        .flat_map(|each| scope.select(&each.removed))
        .collect();
    for tombstone in tombstones().filter(|tombstone| tombstone.has_successors()) {
        for cover in &covers {
            old.extend(tombstone.outdated_by(cover.id, scope.select(&tombstone.reported)));
        }
    }

    // Rule 7.
    let (reported, stored) = match candidate {
        Candidate::Stored(episodes) => (None, Some(episodes)),
        Candidate::Reported(episodes) => (Some(episodes), None),
        Candidate::WithoutEvidence => (None, None),
    };
    let can_be_new = |episode: &&EpisodeId| {
        !old.contains(*episode) && !tombstones().any(|each| each.is_retracted(episode))
    };
    let recorded = tombstones().map(|tombstone| &tombstone.reported);
    let mut new: BTreeSet<&EpisodeId> = recorded
        .chain(reported)
        .flat_map(|episodes| scope.select(episodes))
        .filter(can_be_new)
        .collect();

    // Rule 8. The iterator is lazy, because most returned patterns do not need it.
    let covered = covers.iter().flat_map(|cover| &cover.patterns);
    let cited = covered
        .clone()
        .map(|pattern| &pattern.episodes)
        .chain(stored);
    let cited = cited
        .flat_map(|episodes| scope.select(episodes))
        .filter(can_be_new);
    if !tombstones().any(|tombstone| tombstone.is_tracked) {
        new.extend(cited.clone());
    }

    // Rules 9 and 11. What returns only without the deleted reports is overruled below.
    let mut deleted = match scope {
        Scope::All => DeletedEvidence::of(&covers),
        Scope::Among(_) => DeletedEvidence::default(),
    };
    let may_return = |new| deleted.outweighs_with(new, old.len()) || outweighs(new, old.len());
    let unconfirmed = cited.filter(|episode| !new.contains(*episode));
    let mut verdict = if may_return(new.len()) {
        Verdict::Returned
    } else if may_return(new.len() + unconfirmed.collect::<BTreeSet<_>>().len()) {
        Verdict::Unconfirmed
    } else {
        Verdict::Suppressed
    };

    // Rule 10.
    let last_observed = covered.map(|pattern| pattern.observed_at).max();
    let may_be_backlog = tombstones().any(|tombstone| match last_observed {
        Some(time) => tombstone.is_later_than(time),
        None => tombstone.removed_at.is_some(),
    });
    if tombstones().any(|tombstone| tombstone.is_forever) {
        new.clear();
        deleted.new.clear();
    } else if may_be_backlog {
        new.retain(|episode| {
            reported.is_some_and(|reported| reported.contains(*episode))
                || tombstones().any(|tombstone| tombstone.is_reported_in_time(episode))
        });
    }
    if verdict == Verdict::Returned && !deleted.outweighs_with(new.len(), old.len()) {
        verdict = Verdict::Overruled;
    }
    debug_assert!(old.is_disjoint(&new), "old evidence is never new");
    Judgement {
        verdict,
        old,
        new,
        deleted,
    }
}
