//! [`Sentinel`]: the decoded digests of one sentinel of erased episodes.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{Digest, Edit, EpisodeId, Pattern, PatternId};
use itertools::{EitherOrBoth, Itertools};

use super::erased::marks::Mark;
use super::hints::{Hint, prefix};
use super::marker::salt::Salt;
use super::marker::{ERASED_PREFIX, EpisodeDigest, Marker};

/// Whether a pattern of a tombstone space is a sentinel of erased episodes, other than the header.
/// Its markers are many, so they are kept in memory only as a [`Sentinel`].
pub fn holds_digests(id: &PatternId) -> bool {
    id.as_str().len() > ERASED_PREFIX.len() && id.as_str().starts_with(ERASED_PREFIX)
}

/// Digests in ascending order, which take no memory besides their own.
#[derive(Default)]
pub(super) struct Digests(Box<[Digest]>);

impl FromIterator<Digest> for Digests {
    fn from_iter<I: IntoIterator<Item = Digest>>(digests: I) -> Self {
        let mut digests = Vec::from_iter(digests);
        digests.sort_unstable();
        Self(digests.into())
    }
}

impl Digests {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, digest: &Digest) -> bool {
        self.0.binary_search(digest).is_ok()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Digest> {
        self.0.iter()
    }

    fn without(&self, other: &Self) -> Self {
        let pairs = self.iter().merge_join_by(other.iter(), Ord::cmp);
        Self(pairs.filter_map(EitherOrBoth::just_left).copied().collect())
    }

    fn union(&self, other: &Self) -> Self {
        Self(self.iter().merge(other.iter()).dedup().copied().collect())
    }
}

/// Extends the digest in a [`Marker::Deletion`] to the length of the others.
pub(super) fn padded(digest: &EpisodeDigest) -> Digest {
    Digest(std::array::from_fn(|index| {
        digest.get(index).copied().unwrap_or(0)
    }))
}

/// The markers of one sentinel.
#[derive(Default)]
pub struct Sentinel {
    /// The salt of a sentinel of deletions. Any other sentinel has its id as the salt.
    pub(super) salt: Option<Salt>,
    /// The episodes that are erased, and not deleted.
    pub(super) erased: Digests,
    pub(super) deleted: Digests,
    /// The patterns from which a deleted episode was retracted.
    pub(super) with_deleted_episodes: Digests,
    /// The patterns whose embedding was erased.
    pub(super) with_erased_embedding: Digests,
    /// The markers that belong to the exemptions.
    pub(super) exemptions: Vec<EpisodeId>,
    /// The hints of the episodes, by their salt. Empty unless every episode has one.
    pub(super) hints: BTreeMap<u64, Vec<u32>>,
    /// The number of markers that count toward a full sentinel. Hints do not.
    pub(super) size: usize,
    /// The number of all markers.
    markers: usize,
    /// The content of a mark, which has none of the markers above.
    pub(super) mark: Option<Mark>,
}

impl Sentinel {
    /// Decodes a pattern that [holds digests](holds_digests).
    pub fn read(pattern: &Pattern) -> Self {
        Self::decode(&pattern.id, &pattern.episodes)
    }

    /// Like [`Sentinel::read`], given the id and the episodes of the pattern.
    pub fn decode(id: &PatternId, markers: &BTreeSet<EpisodeId>) -> Self {
        Self {
            salt: Salt::of_sentinel(id),
            mark: Mark::decode(id, markers),
            ..Self::from_markers(markers)
        }
    }

    /// Returns the sentinel after an edit, or `None` if its pattern has to be read again.
    pub fn edited(&self, edit: &Edit) -> Option<Self> {
        let added = Self::from_markers(&edit.added);
        // Hints count only if every episode has one, which the two parts may not show alone.
        let has_all_hints = |part: &Self| !part.hints.is_empty() || !part.has_episodes();
        if !edit.removed.is_empty()
            || self.markers + added.markers != edit.episode_count
            || !added.exemptions.is_empty()
            || !has_all_hints(self)
            || !has_all_hints(&added)
        {
            return None;
        }

        let mut hints = self.hints.clone();
        for (salt, hashes) in added.hints {
            hints.entry(salt).or_default().extend(hashes);
        }
        let deleted = self.deleted.union(&added.deleted);
        Some(Self {
            salt: self.salt,
            erased: self.erased.union(&added.erased).without(&deleted),
            deleted,
            with_deleted_episodes: self
                .with_deleted_episodes
                .union(&added.with_deleted_episodes),
            with_erased_embedding: self
                .with_erased_embedding
                .union(&added.with_erased_embedding),
            exemptions: self.exemptions.clone(),
            hints,
            size: self.size + added.size,
            markers: edit.episode_count,
            mark: None,
        })
    }

    fn from_markers(markers: &BTreeSet<EpisodeId>) -> Self {
        let [mut erased, mut deleted] = [const { Vec::new() }; 2];
        let mut with_deleted_episodes = Vec::new();
        let mut with_erased_embedding = Vec::new();
        let mut exemptions = Vec::new();
        let mut hints = BTreeMap::<u64, Vec<u32>>::new();
        let mut hinted = Vec::new();
        for episode in markers {
            match Marker::parse(episode) {
                Some(Marker::Erased(digest)) => erased.push(digest),
                Some(Marker::Deleted(digest)) => deleted.push(digest),
                Some(Marker::Deletion(digest)) => deleted.push(padded(&digest)),
                Some(Marker::EpisodesDeleted(digest)) => with_deleted_episodes.push(digest),
                Some(Marker::EmbeddingErased(digest)) => with_erased_embedding.push(digest),
                Some(Marker::Hint(Hint { salt, hash, target })) => {
                    hints.entry(salt).or_default().push(hash);
                    hinted.push(target);
                }
                Some(
                    Marker::Exempt(_) | Marker::Narrowed(_) | Marker::Shared(..) | Marker::Ended(_),
                ) => exemptions.push(episode.clone()),
                _ => {}
            }
        }

        // Equal counts would prove nothing, because concurrent nodes can each hint at one episode.
        hinted.sort_unstable();
        let mut episodes = erased.iter().chain(&deleted);
        if !episodes.all(|digest| hinted.binary_search(&prefix(digest)).is_ok()) {
            hints.clear();
        }
        let size = erased.len()
            + deleted.len()
            + with_deleted_episodes.len()
            + with_erased_embedding.len()
            + exemptions.len();
        let deleted = Digests::from_iter(deleted);
        Self {
            salt: None,
            erased: Digests::from_iter(erased).without(&deleted),
            deleted,
            with_deleted_episodes: Digests::from_iter(with_deleted_episodes),
            with_erased_embedding: Digests::from_iter(with_erased_embedding),
            exemptions,
            hints,
            size,
            markers: markers.len(),
            mark: None,
        }
    }

    pub(super) fn has_episodes(&self) -> bool {
        !self.erased.is_empty() || !self.deleted.is_empty()
    }

    /// Returns a sentinel with only the episodes that an `earlier` state of it did not have.
    pub(super) fn episodes_since(&self, earlier: &Self) -> Self {
        Self {
            salt: self.salt,
            erased: self.erased.without(&earlier.erased),
            deleted: self.deleted.without(&earlier.deleted),
            ..Self::default()
        }
    }
}
