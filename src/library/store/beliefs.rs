//! Reading the beliefs of a space, and applying tombstones to its stored patterns.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::{Pattern, PatternId, Snapshot};

use super::inspector::Inspector;
use super::snapshot::Episodes;
use super::space::{Space, parse_ids};
use crate::beliefs::{BeliefCache, BeliefSummaries, Beliefs, Overlaps, Unread};
use crate::deletion::Shows;
use crate::error::{ErrorKind, Result};
use crate::process::Call;
use crate::tombstone::{BY_MEANING, Overrides, Related, Threshold, TombstoneIndex, Tombstones};

impl Space {
    /// Returns the current beliefs: groups of patterns whose embeddings have a cosine similarity of
    /// at least the space's [threshold](Inspector::set_belief_threshold) (0.85 by default), each
    /// combined into one pattern.
    ///
    /// A belief keeps its id when evidence is added, and is identical on all nodes that have the
    /// same patterns and threshold. It has the episodes of all its members, the most informative
    /// label and text, and each node's newest opinion on any member. A pattern without an embedding
    /// forms a belief by itself.
    ///
    /// Beliefs omit what engines have written to a removed pattern without knowing of the removal,
    /// and retracted episodes that engines have added again, even while [`Space::get`] still
    /// returns them. Manual writes are never omitted. See [`Feed::report`](crate::Feed::report).
    ///
    /// As with [`Space::snapshot`], the first call reads every pattern, and all callers share the
    /// result. The same `Arc` is returned until a pattern, a tombstone or the threshold changes.
    /// Fails with [`ErrorKind::Damaged`] while patterns are lost.
    pub fn current_beliefs(&self) -> Result<Arc<Beliefs>> {
        let beliefs =
            self.with_cache(Episodes::Listed, |patterns, cache| cache.beliefs(patterns))?;
        self.if_complete(beliefs)
    }

    /// Returns the patterns of the current or removed belief that has the pattern `id`, or had that
    /// id. Empty if there is none.
    #[doc(hidden)]
    pub fn belief_patterns(&self, id: &str) -> Result<Vec<PatternId>> {
        let beliefs = self.summaries()?;
        if let Some(belief) = beliefs.get(id) {
            return Ok(belief.patterns().cloned().collect());
        }
        // A pattern that has returned belongs to a current belief.
        let mut removed = self.trash().removed_belief(id)?;
        removed.retain(|other| beliefs.get(other.as_str()).is_none());
        Ok(removed)
    }

    /// Returns the patterns that would keep the beliefs of `ids` alive without them. Empty unless
    /// an engine reports by meaning, for which the belief is the unit.
    #[doc(hidden)]
    pub fn rest_of_beliefs(&self, ids: &[String]) -> Result<BTreeSet<PatternId>> {
        if !matches!(self.tombstone(BY_MEANING), Ok(Some(_))) {
            return Ok(BTreeSet::new());
        }
        let taken = self.with_continuations(parse_ids(ids)?)?;
        let summaries = self.summaries()?;
        let beliefs = ids.iter().filter_map(|id| summaries.get(id));
        let patterns = beliefs.flat_map(|belief| belief.patterns());
        Ok(patterns
            .filter(|id| !taken.contains(*id))
            .cloned()
            .collect())
    }

    /// Like [`Inspector::belief_summaries`], even before the first sync.
    pub(crate) fn summaries(&self) -> Result<Arc<BeliefSummaries>> {
        self.with_beliefs(|patterns, cache| cache.summaries(patterns, || self.episode_source()))?
    }

    /// Returns the number of beliefs, and their overlaps.
    pub(crate) fn count_beliefs(&self) -> Result<(usize, Overlaps)> {
        let beliefs = self.summaries()?;
        let mut overlaps = Overlaps::default();
        for belief in beliefs.iter() {
            overlaps.same_meaning += belief.overlapping_members()?;
            for member in &belief.members {
                overlaps.same_pattern += usize::from(member.sources.opinions.len() > 1);
                overlaps.descriptions += usize::from(member.is_conflict);
            }
        }

        overlaps.other_meaning = beliefs.with_equal_episodes()?.iter().map(Vec::len).sum();
        Ok((beliefs.len(), overlaps))
    }

    /// Whether the beliefs may include removed ones: the space was added again and its tombstones
    /// are not back, damage may have taken some, or this node has yet to apply its erasure. Ask
    /// before reading them.
    pub(crate) fn awaits_removals(&self) -> Result<bool> {
        let is_erased = self.read_locally(Shows::state, |local| {
            local.retractor.has_unapplied_erasure(&self.name)
        });
        Ok(is_erased.unwrap_or(Ok(false))?
            || self.call(Call::awaits_tombstones)?
            || self.call(Call::may_lack_removals)?)
    }

    /// Returns the summaries, unless reading them has revealed a damaged tombstone.
    pub(crate) fn trusted_summaries(&self) -> Result<Option<Arc<BeliefSummaries>>> {
        let summaries = self.summaries()?;
        Ok((!self.call(Call::may_lack_removals)?).then_some(summaries))
    }

    /// Brings the groups up to date, and calls `read` with the stored patterns and the cache while
    /// holding the lock of the view. Large patterns may be sampled.
    pub(crate) fn with_beliefs<T>(
        &self,
        read: impl FnOnce(&Snapshot, &mut BeliefCache) -> T,
    ) -> Result<T> {
        self.with_cache(Episodes::MayBeSampled, read)
    }

    fn with_cache<T>(
        &self,
        episodes: Episodes,
        read: impl FnOnce(&Snapshot, &mut BeliefCache) -> T,
    ) -> Result<T> {
        let space = self.passive();
        self.with_view(episodes, |view| {
            let mut made_whole = BTreeSet::new();
            loop {
                // Feeds write tombstones before patterns, so readers take them in the other order.
                let tombstones = space.tombstone_snapshot()?;
                let threshold = Threshold::of_space(tombstones.as_ref().map(|all| &all.patterns));
                let cache = &mut view.belief_cache;
                cache.take_if(|cache| cache.threshold() != threshold);

                let cache =
                    cache.get_or_insert_with(|| BeliefCache::new(&view.patterns, threshold));
                let Err(Unread(mut unread)) = cache.update(&view.patterns, tombstones) else {
                    break;
                };
                view.read_whole(&space, &unread)?;
                made_whole.append(&mut unread);
            }

            view.sample_again(made_whole);
            let cache = view
                .belief_cache
                .as_mut()
                .expect("the loop has created the cache");
            Ok(read(&view.patterns, cache))
        })?
    }

    /// Returns a snapshot of this space's tombstones, or `None` if it has no tombstone space.
    pub(crate) fn tombstone_snapshot(&self) -> Result<Option<Tombstones>> {
        // `Replication::tombstones` would leave the fast open path to compute the root.
        match self.tombstone_space().as_tombstones() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            snapshot => snapshot.map(Some),
        }
    }

    /// Reads the tombstones of this space, of which there may be none.
    pub(crate) fn tombstone_index(&self) -> Result<TombstoneIndex> {
        Ok(TombstoneIndex::new(self.tombstone_snapshot()?))
    }

    /// Reads the pattern with the id of each of the given tombstones.
    pub(crate) fn related_by_id(
        &self,
        tombstones: &TombstoneIndex,
        indices: impl IntoIterator<Item = usize>,
    ) -> Result<Related> {
        let with_pattern = |index: usize| match self.find(&tombstones.all()[index].pattern.id) {
            Err(error) if error.kind() == ErrorKind::Damaged => Ok((index, Vec::new())),
            pattern => Ok((index, pattern?.map(Arc::new).into_iter().collect())),
        };
        indices.into_iter().map(with_pattern).collect()
    }

    /// Finds the related patterns of every tombstone: by id and, if the space has a feed that
    /// matches by meaning, by embedding. The latter loads all patterns into memory.
    pub(crate) fn related(&self, tombstones: &TombstoneIndex) -> Result<Related> {
        if tombstones.is_by_meaning() {
            self.with_beliefs(|patterns, cache| cache.filter.related(patterns, tombstones))
        } else {
            self.related_by_id(tombstones, 0..tombstones.all().len())
        }
    }

    /// Returns what readers of beliefs see in place of some stored patterns, where that differs.
    /// Only the entries for `patterns` account for erasures.
    pub(super) fn overrides(&self, patterns: &[Pattern]) -> Result<Overrides> {
        let tombstones = self.tombstone_index()?;
        let related = self.related(&tombstones)?;
        let mut overrides = tombstones.overrides(&related, &tombstones.covered_patterns(&related));
        let erased = tombstones.erased();
        for pattern in patterns.iter().filter(|pattern| erased.affects(pattern)) {
            erased.hide(pattern, &mut overrides);
        }
        Ok(overrides)
    }

    /// Reads all patterns, without the automatic writes that tombstones suppress.
    pub(crate) fn visible_patterns(&self) -> Result<Vec<Pattern>> {
        let patterns = self.iter().collect::<Result<Vec<_>>>()?;
        let mut overrides = self.overrides(&patterns)?;
        let visible = |pattern: Pattern| match overrides.remove(&pattern.id) {
            Some(replacement) => replacement.map(Arc::unwrap_or_clone),
            None => Some(pattern),
        };
        Ok(patterns.into_iter().filter_map(visible).collect())
    }
}

impl Inspector<'_> {
    /// Like [`Space::current_beliefs`], with only a sample of each belief's episodes. The cost of a
    /// change does not grow with their number.
    ///
    /// The result is empty while this node does not know what was removed: in a new store with
    /// configured peers until its first sync, and in a space that was added again until its
    /// tombstones are back. It is also empty while an erasure of the space cannot be applied, and
    /// from damage that may have taken removals until its repair has ended. Otherwise, fails with
    /// [`ErrorKind::Damaged`] while patterns are lost.
    pub fn belief_summaries(&self) -> Result<Arc<BeliefSummaries>> {
        if self.space.store.awaits_first_sync()? || self.space.awaits_removals()? {
            return Ok(Arc::default());
        }
        match self.space.trusted_summaries()? {
            Some(summaries) => self.space.if_complete(summaries),
            None => Ok(Arc::default()),
        }
    }

    /// Counts the ways in which the patterns of this space overlap.
    pub fn overlaps(&self) -> Result<Overlaps> {
        Ok(self.space.count_beliefs()?.1)
    }

    /// Returns the ids of the beliefs that [`Overlaps::other_meaning`] counts, in groups that cite
    /// the same episodes. The group with the most episodes is first.
    pub fn other_meanings(&self) -> Result<Vec<Vec<PatternId>>> {
        self.space.summaries()?.with_equal_episodes()
    }
}
