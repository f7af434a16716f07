//! The beliefs of a space, and their incremental update.

use std::collections::{BTreeMap, BTreeSet, HashMap, btree_map};
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use consilience_crdt::model::{Pattern, PatternId, Snapshot};

use super::filter::{BeliefFilter, Unread};
use super::groups::Groups;
use super::members::{EpisodeSource, Member, Origin};
use super::summary::BeliefSummaries;
use crate::error::Result;
use crate::tombstone::{Threshold, Tombstones};

/// A belief: a group of patterns with similar embeddings, from any node. Returned by
/// [`Space::current_beliefs`](crate::Space::current_beliefs).
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct CurrentBelief {
    /// The members, combined into one pattern.
    pub pattern: Arc<Pattern>,
    /// The ids of the members. The first is the id of the belief.
    pub members: Vec<PatternId>,
}

/// A snapshot of all beliefs in a space, returned by
/// [`Space::current_beliefs`](crate::Space::current_beliefs).
#[derive(Clone, Default, Debug)]
pub struct Beliefs {
    by_id: BTreeMap<PatternId, CurrentBelief>,
    /// Maps each member other than a leader to the id of its belief.
    leader_by_follower: HashMap<PatternId, PatternId>,
    /// The threshold at which the patterns were grouped.
    pub(crate) threshold: Threshold,
}

impl Beliefs {
    /// The values that
    /// [`Inspector::set_belief_threshold`](crate::Inspector::set_belief_threshold) accepts:
    /// 0.5 to 0.99.
    pub const THRESHOLD_RANGE: RangeInclusive<f64> = Threshold::RANGE;

    /// Returns the belief that contains the pattern with this id.
    pub fn get(&self, pattern: &str) -> Option<&CurrentBelief> {
        let id = self
            .leader_by_follower
            .get(pattern)
            .map_or(pattern, PatternId::as_str);
        self.by_id.get(id)
    }

    /// Iterates over the beliefs in order of id.
    pub fn iter(&self) -> impl Iterator<Item = &CurrentBelief> {
        self.by_id.values()
    }

    /// The number of beliefs.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns `true` if there are no beliefs.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Sets or removes a belief, and returns the old one.
    fn replace(&mut self, id: &PatternId, new: Option<CurrentBelief>) -> Option<CurrentBelief> {
        let Some(new) = new else {
            return self.by_id.remove(id);
        };
        self.leader_by_follower.remove(id);
        let followers = new.members.iter().filter(|member| *member != id);
        self.leader_by_follower
            .extend(followers.map(|follower| (follower.clone(), id.clone())));
        self.by_id.insert(id.clone(), new)
    }
}

impl<'a> IntoIterator for &'a Beliefs {
    type Item = &'a CurrentBelief;
    type IntoIter = btree_map::Values<'a, PatternId, CurrentBelief>;

    fn into_iter(self) -> Self::IntoIter {
        self.by_id.values()
    }
}

/// The beliefs derived from a view, and the pending work to bring them up to date.
pub struct BeliefCache {
    pub groups: Groups,
    /// Combining the members takes time linear in their episodes, so it waits for a reader.
    beliefs: Arc<Beliefs>,
    /// The patterns that have changed since `beliefs` was built, or `None` if it is up to date.
    uncombined: Option<BTreeSet<PatternId>>,
    summaries: Arc<BeliefSummaries>,
    are_summaries_stale: bool,
    pub filter: BeliefFilter,
    /// Patterns that have changed since the last update. Initially all patterns.
    pub changed: BTreeSet<PatternId>,
    /// Leaders whose group has changed since `beliefs` was built.
    pub dirty_leaders: BTreeSet<PatternId>,
    /// Alive while a report is storing patterns that it has already added to `groups`.
    pub storing: Weak<()>,
}

impl BeliefCache {
    /// Creates a cache in which all patterns are yet to be grouped.
    pub fn new(patterns: &Snapshot, threshold: Threshold) -> Self {
        Self {
            groups: Groups::new(threshold),
            beliefs: Arc::new(Beliefs {
                threshold,
                ..Beliefs::default()
            }),
            uncombined: None,
            summaries: BeliefSummaries::new(threshold).into(),
            are_summaries_stale: false,
            filter: BeliefFilter::default(),
            changed: patterns.keys().cloned().collect(),
            dirty_leaders: BTreeSet::new(),
            storing: Weak::new(),
        }
    }

    /// The threshold at which the patterns are grouped.
    pub fn threshold(&self) -> Threshold {
        self.beliefs.threshold
    }

    /// Regroups the changed patterns, and applies the tombstones. If that needs more than the
    /// samples of some patterns, the caller must read those whole, and call again.
    pub fn update(
        &mut self,
        patterns: &Snapshot,
        tombstones: Option<Tombstones>,
    ) -> Result<(), Unread> {
        let has_new_tombstones = self.filter.set_tombstones(tombstones);
        if !has_new_tombstones && self.changed.is_empty() {
            return Ok(());
        }

        let mut changed = std::mem::take(&mut self.changed);
        let dirty_leaders = &mut self.dirty_leaders;
        dirty_leaders.extend(regroup(&mut self.groups, &changed, |id| patterns.get(id)));

        let filtered = match self.filter.update(patterns, &changed, &mut self.groups) {
            Ok(filtered) => filtered,
            Err(unread) => {
                self.changed = &changed | &unread.0;
                return Err(unread);
            }
        };
        let visible = |id: &PatternId| self.filter.get(patterns, id);
        dirty_leaders.extend(regroup(&mut self.groups, &filtered, visible));
        changed.extend(filtered);
        self.uncombined.get_or_insert_default().extend(changed);
        self.are_summaries_stale = true;
        Ok(())
    }

    /// Like [`BeliefCache::beliefs`], for the summaries.
    pub fn summaries(
        &mut self,
        patterns: &Snapshot,
        source: impl FnOnce() -> Arc<dyn EpisodeSource>,
    ) -> Result<Arc<BeliefSummaries>> {
        if self.are_summaries_stale {
            let member = |id: &PatternId| {
                let pattern = self.filter.get(patterns, id)?.clone();
                let is_stored = Arc::ptr_eq(&pattern, patterns.get(id)?);
                let origin = if is_stored {
                    Origin::Stored
                } else {
                    Origin::Filtered
                };
                Some(Member { pattern, origin })
            };
            let members = |id| {
                members_of(&self.groups, id)
                    .iter()
                    .filter_map(member)
                    .collect()
            };
            let leaders = patterns
                .keys()
                .map(|id| self.groups.leader(id).unwrap_or(id));
            let leaders = leaders.collect::<BTreeSet<_>>().into_iter();
            let beliefs = leaders.map(|id| (id, members(id)));
            self.summaries = Arc::new(self.summaries.updated(beliefs, &source())?);
            self.are_summaries_stale = false;
        }
        Ok(self.summaries.clone())
    }

    /// Returns the beliefs. `patterns` must be those of the last update.
    pub fn beliefs(&mut self, patterns: &Snapshot) -> Arc<Beliefs> {
        if let Some(changed) = self.uncombined.take() {
            self.combine(patterns, &changed);
        }
        self.beliefs.clone()
    }

    /// Rebuilds the beliefs whose members have changed.
    fn combine(&mut self, patterns: &Snapshot, changed: &BTreeSet<PatternId>) {
        let visible = |id: &PatternId| self.filter.get(patterns, id);
        let mut dirty_leaders = std::mem::take(&mut self.dirty_leaders);
        for id in changed {
            dirty_leaders.extend(self.groups.leader(id).cloned());
            // A pattern without an embedding is a belief by itself, and may have just got one.
            dirty_leaders.insert(id.clone());
        }

        let is_initial_build = self.beliefs.is_empty();
        let beliefs = Arc::make_mut(&mut self.beliefs);
        for id in changed {
            beliefs.leader_by_follower.remove(id);
        }

        for id in dirty_leaders {
            let mut members = members_of(&self.groups, &id);
            members.retain(|member| visible(member).is_some());

            let member_patterns = members.iter().filter_map(visible).map(Arc::as_ref);
            debug_assert!(member_patterns.clone().all(Pattern::is_whole));
            let with_id = |mut pattern: Pattern| {
                pattern.id = id.clone();
                Arc::new(pattern)
            };
            let pattern = match &members[..] {
                [only] if *only == id => visible(only).cloned(),
                _ => Pattern::combine(member_patterns).map(with_id),
            };
            let new = pattern.map(|pattern| CurrentBelief {
                pattern,
                members: members.clone(),
            });

            let old = beliefs.replace(&id, new);
            let has_changed = old.map_or(members.len() > 1, |old| old.members != members);
            if !is_initial_build && has_changed {
                let opinions = beliefs.by_id.get(&id).into_iter();
                let opinions = opinions.flat_map(|new| &new.pattern.sources.opinions);
                let nodes: Vec<_> = opinions
                    .map(|opinion| opinion.replica.to_string())
                    .collect();
                tracing::info!(belief = %id, ?members, ?nodes, "belief membership changed");
            }
        }
    }
}

/// Returns the members of the belief `id`, including hidden ones.
fn members_of(groups: &Groups, id: &PatternId) -> Vec<PatternId> {
    let mut members = groups.members(id);
    if members.is_empty() && groups.leader(id).is_none() {
        members.push(id.clone()); // The pattern has no embedding.
    }
    members
}

/// Sets the embeddings of the patterns `ids`. Returns the leaders whose group may have changed.
fn regroup<'a>(
    groups: &mut Groups,
    ids: &BTreeSet<PatternId>,
    pattern: impl Fn(&PatternId) -> Option<&'a Arc<Pattern>>,
) -> BTreeSet<PatternId> {
    let with_embedding = |id: &PatternId| (id.clone(), pattern(id).and_then(|new| new.meaning()));
    groups.set(&ids.iter().map(with_embedding).collect::<Vec<_>>())
}
