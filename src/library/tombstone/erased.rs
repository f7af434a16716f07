//! [`Erased`]: the episodes of erased patterns, which engines must not bring back.
//!
//! An erasure deletes the tombstone too, so only salted digests of the episodes remain. They are
//! markers of sentinel patterns, whose random ids are the salts. Erasures share a sentinel until it
//! is full. Sentinels with hints share a salt for those, so a lookup hashes once for each shared
//! salt, and once for each sentinel without hints.
//!
//! A store leaves out the sentinels of deletions that have the salt of their own space, because its
//! table of episodes finds those on disk: see `writer/deletions.rs`.

pub(super) mod copies;
pub(super) mod marks;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{
    Change, Digest, EPISODES_MAX, EpisodeId, Invalid, Pattern, PatternId,
};

use self::marks::Marks;
use self::table::HintTable;
use super::content::UPDATE_SIZE;
use super::exemptions::{Exemption, Exemptions, SharedEpisodes};
use super::marker::{
    ERASED_PREFIX, Marker, Unsalted, id_digest, is_marker, nonce_text, salted, to_episodes,
};
use super::record::Tombstone;
use super::sentinel::{Digests, Sentinel, padded};
use super::unmatched::Unmatched;
use crate::platform::environment::{self, Limit};

/// The most markers that a node puts into a sentinel, besides their hints. The rest is left for
/// concurrent erasures.
const MARKERS_MAX: usize = EPISODES_MAX / 4;
/// The table of hints is built again when more sentinels than this have hints that it does not
/// have. One of them is being filled, and changes with every deletion.
const OUTSIDE_TABLE_MAX: usize = 2;

/// Returns [`MARKERS_MAX`], unless a test has lowered it.
pub(super) fn markers_max() -> usize {
    environment::lowered(Limit::Sentinel).unwrap_or(MARKERS_MAX)
}

/// The erased episodes of a space.
///
/// Feeds drop them from reports. If a node that had not heard of the erasure writes them anyway,
/// they are retracted: see `erased/copies.rs`. Until then, readers of beliefs hide them. The
/// patterns that showed them at the time of the erasure are exempt from that: see `exemptions.rs`.
///
/// A value never changes, and shares its unchanged sentinels with the one that it was made from.
#[derive(Clone, Default)]
pub struct Erased {
    sentinels: BTreeMap<PatternId, Arc<Sentinel>>,
    table: Arc<HintTable>,
    /// The sentinels with episodes that `table` does not cover.
    outside_table: Vec<(PatternId, Arc<Sentinel>)>,
    /// Whether any episode is erased, and not deleted.
    has_erasures: bool,
    exemptions: Arc<Exemptions>,
    marks: Arc<Marks>,
    /// Further episodes that are dropped and hidden in the same way. Only an index has them.
    pub(super) unmatched: Unmatched,
}

impl Erased {
    /// Returns the episodes after these sentinels have changed. `None` stands for a removed one.
    #[must_use]
    pub fn updated(&self, changed: Vec<(PatternId, Option<Sentinel>)>) -> Self {
        let mut new = self.clone();
        let mut has_other_exemptions = false;
        let mut marks = Vec::new();
        for (id, sentinel) in changed {
            let old = new.sentinels.remove(&id).unwrap_or_default();
            let mut sentinel = sentinel.unwrap_or_default();
            marks.extend(sentinel.mark.take().map(|mark| (id.clone(), mark)));
            has_other_exemptions |= old.exemptions != sentinel.exemptions;
            if sentinel.size > 0 {
                new.sentinels.insert(id, Arc::new(sentinel));
            }
        }
        if !marks.is_empty() {
            new.marks = Arc::new(self.marks.updated(marks));
        }
        if has_other_exemptions {
            let mut exemptions = Exemptions::default();
            for (id, sentinel) in &new.sentinels {
                exemptions.read(id, &sentinel.exemptions);
            }
            new.exemptions = Arc::new(exemptions);
        }

        new.list_outside_table();
        let outside = new.outside_table.iter();
        if outside.filter(|(_, each)| !each.hints.is_empty()).count() > OUTSIDE_TABLE_MAX {
            new.table = Arc::new(HintTable::new(&new.sentinels));
            new.list_outside_table();
        }
        new
    }

    fn list_outside_table(&mut self) {
        self.outside_table.clear();
        self.has_erasures = false;
        for (id, sentinel) in &self.sentinels {
            self.has_erasures |= !sentinel.erased.is_empty();
            if sentinel.has_episodes() && !self.table.covers(id, sentinel) {
                self.outside_table.push((id.clone(), sentinel.clone()));
            }
        }
    }

    /// Returns a set with at least the erased and deleted episodes that `earlier` does not have.
    /// It is usually small, so that episodes which have been tested before are cheap to test again.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let is_same = |id, sentinel| match earlier.sentinels.get(id) {
            Some(old) => Arc::ptr_eq(old, sentinel),
            None => false,
        };
        let changed = self
            .sentinels
            .iter()
            .filter(|(id, new)| !is_same(*id, *new));
        if changed.clone().count() > self.outside_table.len() + OUTSIDE_TABLE_MAX {
            return self.clone();
        }

        let mut new = Self::default();
        for (id, sentinel) in changed {
            let added = match earlier.sentinels.get(id) {
                Some(old) => Arc::new(sentinel.episodes_since(old)),
                None => sentinel.clone(),
            };
            if added.has_episodes() {
                new.sentinels.insert(id.clone(), added);
            }
        }
        new.list_outside_table();
        new
    }

    /// The marks of all erasures.
    pub fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Whether this may have more of any erasure than an `earlier` state.
    pub fn has_erasures_since(&self, earlier: &Self) -> bool {
        !std::ptr::eq(self, earlier)
            && (!Arc::ptr_eq(&self.marks, &earlier.marks)
                || !self.has_rules_of(earlier)
                || self.since(earlier).has_erasures)
    }

    /// Whether an episode that is in both sets has the same effect on a pattern in both.
    pub fn has_rules_of(&self, other: &Self) -> bool {
        self.unmatched == other.unmatched
            && (Arc::ptr_eq(&self.exemptions, &other.exemptions)
                || self.exemptions == other.exemptions)
    }

    /// Whether one of these sentinels records `episode` as deleted: see `deleted.rs`.
    pub fn is_deleted(&self, episode: &str) -> bool {
        self.has_episode(episode, |sentinel, digest| {
            sentinel.deleted.contains(digest)
        })
    }

    /// The number of digests of deleted episodes.
    pub fn deleted_count(&self) -> usize {
        self.sentinels
            .values()
            .map(|sentinel| sentinel.deleted.len())
            .sum()
    }

    /// Whether any episode is erased, and not deleted.
    pub fn has_erasures(&self) -> bool {
        self.has_erasures
    }

    /// Whether any episode is excluded without being deleted, so that a stored pattern can cite it.
    pub fn binds_engines(&self) -> bool {
        self.has_erasures || !self.unmatched.is_empty()
    }

    /// Returns the decoded sentinel with this id.
    pub fn sentinel(&self, id: &PatternId) -> Option<&Sentinel> {
        self.sentinels.get(id).map(Arc::as_ref)
    }

    /// Whether a deleted episode was retracted from a pattern.
    pub fn had_episodes_deleted(&self, pattern: &PatternId) -> bool {
        self.has_pattern(|sentinel| &sentinel.with_deleted_episodes, pattern)
    }

    pub(super) fn had_embedding_erased(&self, pattern: &PatternId) -> bool {
        self.has_pattern(|sentinel| &sentinel.with_erased_embedding, pattern)
    }

    /// Whether nothing was erased or deleted, and no embedding was lost.
    pub fn is_empty(&self) -> bool {
        self.sentinels.is_empty()
    }

    fn has_pattern(&self, digests: fn(&Sentinel) -> &Digests, id: &PatternId) -> bool {
        self.sentinels.iter().any(|(salt, sentinel)| {
            !digests(sentinel).is_empty() && digests(sentinel).contains(&salted(salt, id))
        })
    }

    fn has_episode(&self, episode: &str, has: fn(&Sentinel, &Digest) -> bool) -> bool {
        self.candidates(episode)
            .any(|(sentinel, digest)| has(sentinel, &digest))
    }

    /// Iterates over the sentinels that may have `episode`, each with the digest that it would have.
    fn candidates(&self, episode: &str) -> impl Iterator<Item = (&Sentinel, Digest)> {
        let hinted = self.table.candidates(episode);
        let hinted = hinted.filter_map(|id| self.sentinels.get_key_value(id));
        let others = self.outside_table.iter().map(|(id, each)| (id, each));
        let candidates = hinted.chain(others);
        // The sentinels of deletions with one salt are adjacent.
        let mut last = None;
        candidates.map(move |(id, sentinel)| {
            let digest = match (sentinel.salt, last) {
                (None, _) => salted(id, &episode),
                (Some(salt), Some((same, digest))) if salt == same => digest,
                (Some(salt), _) => last.insert((salt, padded(&salt.digest(episode)))).1,
            };
            (&**sentinel, digest)
        })
    }

    /// Whether `episode` was erased or deleted.
    pub fn contains(&self, episode: &impl AsRef<str>) -> bool {
        let has = |sentinel: &Sentinel, digest: &Digest| {
            sentinel.deleted.contains(digest) || sentinel.erased.contains(digest)
        };
        // Only an erasure records a retraction in place of its episode.
        self.has_episode(episode.as_ref(), has)
            || self.has_erasures && self.has_episode(&retraction_of(episode), has)
    }

    /// Whether engines may not add `episode` to any pattern, because it is erased or unmatched.
    pub fn excludes(&self, episode: &impl AsRef<str>) -> bool {
        self.contains(episode) || self.unmatched.contains(episode)
    }

    /// Returns a test of whether an episode is excluded, and `pattern` is not exempt from that.
    pub(super) fn excluded_from(&self, pattern: &PatternId) -> impl Fn(&str) -> bool {
        let exemption = self.exemptions.of(pattern);
        move |episode| {
            self.contains(&episode) && !exemption.contains(&episode)
                || self.unmatched.is_new_in(pattern, &episode)
        }
    }

    /// Drops the excluded episodes of a report. Returns `false` if it had only such episodes, in
    /// which case nothing of the report may be stored.
    pub fn filter(&self, episodes: &mut Vec<impl AsRef<str>>) -> bool {
        let had_none = episodes.is_empty();
        episodes.retain(|episode| !self.excludes(episode));
        had_none || !episodes.is_empty()
    }

    /// Whether engines have added excluded episodes to a stored pattern.
    pub fn affects(&self, pattern: &Pattern) -> bool {
        let may_apply = !self.is_empty() || !self.unmatched.is_empty();
        debug_assert!(pattern.is_whole());
        may_apply && (pattern.episodes.iter().map(EpisodeId::as_str)).any(self.readded_to(pattern))
    }

    /// Returns a test of whether an episode of `pattern` is an excluded one that engines added.
    pub(super) fn readded_to(&self, pattern: &Pattern) -> impl Fn(&str) -> bool {
        let is_excluded = self.excluded_from(&pattern.id);
        move |episode| !pattern.sources.is_cited_manually(&episode) && is_excluded(episode)
    }

    /// Whether the erasure of `episodes` must record what a pattern that stays
    /// [shares](Self::shared): engines have added one of them, or it is exempt from all erasures.
    pub fn needs_exemption(&self, pattern: &Pattern, episodes: &BTreeSet<EpisodeId>) -> bool {
        matches!(self.exemptions.of(&pattern.id), Exemption::All)
            || pattern.episodes.iter().any(|episode| {
                is_among(episode, episodes) && !pattern.sources.is_cited_manually(episode)
            })
    }

    /// Returns what a stored pattern shares with the erasure of `episodes`, and with those whose
    /// episodes were not recorded. `shown` is what readers see of the pattern, if anything.
    pub fn shared(
        &self,
        pattern: &Pattern,
        shown: Option<&Pattern>,
        episodes: &BTreeSet<EpisodeId>,
    ) -> SharedEpisodes {
        let is_excluded = self.excluded_from(&pattern.id);
        let is_unrecorded = matches!(self.exemptions.of(&pattern.id), Exemption::All);
        let mut shared = SharedEpisodes {
            pattern: pattern.id.clone(),
            kept: BTreeSet::new(),
            hidden: BTreeSet::new(),
        };
        for episode in &pattern.episodes {
            if is_among(episode, episodes) {
                let is_shown = shown.is_some_and(|shown| shown.episodes.contains(episode));
                // A manual citation is shown even if the episode is excluded.
                if is_shown && !is_excluded(episode.as_str()) {
                    shared.kept.insert(episode.clone());
                } else {
                    shared.hidden.insert(episode.clone());
                }
            } else if is_unrecorded && self.contains(episode) {
                shared.kept.insert(episode.clone());
            }
        }
        shared
    }

    /// Returns the updates for erasing `patterns`, which cite `episodes`. `others` has the patterns
    /// that [need an exemption](Self::needs_exemption), and `with_erased_embedding` has the members
    /// of `patterns` that engines find by their embedding. `nonce` is a random number.
    pub fn updates(
        &self,
        patterns: &BTreeSet<PatternId>,
        episodes: &BTreeSet<EpisodeId>,
        others: &[SharedEpisodes],
        with_erased_embedding: &[&PatternId],
        nonce: u64,
    ) -> Result<Vec<Change>, Invalid> {
        let mut updates = self.exemptions.retractions(patterns, others);
        let mut markers = self.exemptions.additions(patterns, others);
        for id in with_erased_embedding
            .iter()
            .filter(|id| !self.had_embedding_erased(id))
        {
            markers.push(Unsalted::Id(Marker::EmbeddingErased, id.as_str()));
        }
        for id in episodes.iter().filter(|id| !self.contains(id)) {
            markers.push(Unsalted::Erased(id.as_str()));
        }
        updates.extend(self.append(&markers, nonce)?);
        Ok(updates)
    }

    /// Returns the updates that add markers to the sentinels with capacity, and then to new ones.
    pub(super) fn append(
        &self,
        markers: &[Unsalted<'_>],
        mut nonce: u64,
    ) -> Result<Vec<Change>, Invalid> {
        let markers_max = markers_max();
        let salts = self.sentinels.values().flat_map(|each| each.hints.keys());
        let shared = environment::writes_hints().then(|| salts.copied().min().unwrap_or(nonce));

        let mut updates = Vec::new();
        let sentinels = self.sentinels.iter().rev();
        let mut sentinels = sentinels.filter(|(_, sentinel)| sentinel.salt.is_none());
        let mut markers = markers.iter().peekable();
        while markers.peek().is_some() {
            nonce = nonce.wrapping_add(1);
            let (salt, mut size, shared) = match sentinels.next() {
                // The sentinel has an episode without a hint, so further hints would not be used.
                Some((salt, sentinel)) if sentinel.hints.is_empty() && sentinel.has_episodes() => {
                    (salt.clone(), sentinel.size, None)
                }
                Some((salt, sentinel)) => (salt.clone(), sentinel.size, shared),
                None => (
                    PatternId::new(&format!("{ERASED_PREFIX}{}", nonce_text(nonce)))?,
                    0,
                    shared,
                ),
            };

            // The markers of one episode go into one event, so no node has only some of them.
            let mut event = BTreeSet::new();
            while let Some(next) = markers.next_if(|_| size < markers_max) {
                size += 1;
                let salted = next.with_salt(&salt, shared);
                if event.len() + salted.len() > UPDATE_SIZE {
                    updates.push(Change::CiteMissing(
                        salt.clone(),
                        std::mem::take(&mut event),
                    ));
                }
                event.extend(to_episodes(salted));
            }
            if !event.is_empty() {
                updates.push(Change::CiteMissing(salt, event));
            }
        }
        Ok(updates)
    }
}

impl Tombstone {
    /// Returns the episodes that are erased with this tombstone. The id of a retracted episode is
    /// no longer known, so the marker of its retraction stands for it.
    pub fn episodes_to_erase(&self) -> impl Iterator<Item = EpisodeId> {
        let retractions = to_episodes(self.retracted.iter().copied().map(Marker::Retracted));
        self.removed
            .union(&self.reported)
            .cloned()
            .chain(retractions)
    }
}

fn retraction_of(episode: &impl AsRef<str>) -> String {
    Marker::Retracted(id_digest(episode)).to_string()
}

/// Whether `episode` or its retraction is among `episodes`: see [`Tombstone::episodes_to_erase`].
fn is_among(episode: &EpisodeId, episodes: &BTreeSet<EpisodeId>) -> bool {
    let has_retractions = episodes.first().is_some_and(is_marker);
    episodes.contains(episode)
        || has_retractions && episodes.contains(retraction_of(episode).as_str())
}

#[cfg(test)]
mod tests {
    use consilience_crdt::model::{Observation, ReplicaId};
    use fastrand::Rng;

    use super::*;

    const EPISODES: usize = 60;

    /// The sentinels that all nodes have written, and what one node has decoded of them.
    #[derive(Default)]
    struct Sentinels {
        stored: BTreeMap<PatternId, BTreeSet<EpisodeId>>,
        decoded: Erased,
    }

    impl Sentinels {
        /// Applies `updates`, with or without their hints.
        fn apply(&mut self, updates: Vec<Change>, has_hints: bool) {
            let mut changed = Vec::new();
            for update in updates {
                let Change::CiteMissing(id, mut markers) = update else {
                    panic!("a sentinel only grows");
                };
                markers.retain(|each| {
                    has_hints || !matches!(Marker::parse(each), Some(Marker::Hint(_)))
                });
                let stored = self.stored.entry(id.clone()).or_default();
                stored.extend(markers);
                let observation = Observation {
                    pattern: id.clone(),
                    episodes: stored.clone(),
                    description: None,
                    opinion: None,
                    weight: None,
                    at: None,
                };
                let pattern = Pattern::from_observation(observation, ReplicaId(1), 0);
                changed.push((id, Some(Sentinel::read(&pattern))));
            }
            self.decoded = self.decoded.updated(changed);
        }
    }

    #[test]
    fn every_erased_and_deleted_episode_is_found_with_or_without_hints() {
        let ids: Vec<_> = (0..EPISODES).map(|number| format!("e{number}")).collect();
        for seed in 0..50 {
            let mut random = Rng::with_seed(seed);
            let mut sentinels = Sentinels::default();
            let mut states = vec![Erased::default()];
            let [mut erased, mut deleted] = [BTreeSet::new(), BTreeSet::new()];
            for _ in 0..20 {
                let id = ids[random.usize(..EPISODES)].as_str();
                erased.insert(id);
                let mut markers = vec![Unsalted::Erased(id)];
                if random.bool() {
                    deleted.insert(id);
                    markers.push(Unsalted::Id(Marker::Deleted, id));
                }
                // The writer is behind, and may have seen no sentinel at all.
                let writer = &states[random.usize(..states.len()) * random.usize(..2)];
                let updates = writer.append(&markers, random.u64(..)).unwrap();
                sentinels.apply(updates, random.usize(..5) > 0);

                let (old, new) = (&states[random.usize(..states.len())], &sentinels.decoded);
                let added = new.since(old);
                for id in &ids {
                    assert_eq!(new.contains(id), erased.contains(id.as_str()));
                    assert_eq!(new.is_deleted(id), deleted.contains(id.as_str()));
                    assert_eq!(new.contains(id), old.contains(id) || added.contains(id));
                    assert_eq!(
                        new.is_deleted(id),
                        old.is_deleted(id) || added.is_deleted(id)
                    );
                }
                states.push(new.clone());
            }
        }
    }

    #[test]
    fn later_sentinels_share_the_salt_of_hints_so_that_a_lookup_tests_few() {
        const SENTINELS: usize = 5;
        let numbers = 0..SENTINELS * MARKERS_MAX;
        let ids: Vec<_> = numbers.map(|number| format!("e{number}")).collect();
        let mut sentinels = Sentinels::default();
        for (ids, nonce) in ids.chunks(MARKERS_MAX).zip((0..).step_by(100)) {
            let markers: Vec<_> = ids.iter().map(|id| Unsalted::Erased(id)).collect();
            sentinels.apply(sentinels.decoded.append(&markers, nonce).unwrap(), true);
        }

        let erased = &sentinels.decoded;
        let salts = erased.sentinels.values().flat_map(|each| each.hints.keys());
        assert_eq!(salts.collect::<Vec<_>>(), [&0; SENTINELS]);
        assert!(erased.outside_table.len() <= OUTSIDE_TABLE_MAX);
        assert_eq!(erased.table.candidates("e7").count(), 1);
        assert_eq!(erased.table.candidates("other").count(), 0);
    }
}
