//! Large patterns, whose episodes the store packs or leaves out for its own use.
//!
//! Such a pattern has an empty [`Pattern::episodes`], so it must not reach an application, or the
//! rules of tombstones. The methods here work for both listed and packed episodes.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::sync::Arc;

use itertools::Either;

use super::limits::PackingLimits;
use super::packed::PackedEpisodes;
use super::{EpisodeForm, Pattern};
use crate::model::ids::EpisodeId;

/// Returns the number of episodes above which a pattern is large.
#[inline]
pub fn large_episodes() -> usize {
    PackingLimits::current().large_pattern
}

// These methods serve the library, and are not part of its API.
#[doc(hidden)]
impl Pattern {
    /// Whether the pattern has more than [`large_episodes`], or was read without them.
    pub fn is_large(&self) -> bool {
        !self.is_whole() || self.episodes.len() > large_episodes()
    }

    /// Whether [`Pattern::episodes`] has all episodes.
    pub fn is_whole(&self) -> bool {
        matches!(self.sources.form, EpisodeForm::Listed)
    }

    /// Packs the episodes of a large pattern. Without an embedding, tombstones are matched by the
    /// episodes, so those stay listed.
    pub fn pack(&mut self) {
        if self.is_whole() && self.is_large() && self.embedding.is_some() {
            let mut packed = PackedEpisodes::default();
            packed.extend(&std::mem::take(&mut self.episodes));
            self.sources.form = EpisodeForm::Packed(packed);
        }
    }

    /// Undoes [`Pattern::pack`].
    pub fn unpack(self: &mut Arc<Self>) {
        if let Some(packed) = self.packed() {
            let episodes: BTreeSet<_> = packed.iter().collect();
            let pattern = Arc::make_mut(self);
            pattern.episodes = episodes;
            pattern.sources.form = EpisodeForm::Listed;
        }
    }

    /// Loads the listed episodes into the CPU cache, before they are cloned. These reads overlap,
    /// whereas each increment of a reference count would wait for its own cache miss.
    pub fn prefetch_episodes(&self) {
        let counts = self.episodes.iter().map(EpisodeId::reference_count);
        black_box(counts.sum::<usize>());
    }

    pub fn episode_count(&self) -> usize {
        self.packed()
            .map_or(self.episodes.len(), PackedEpisodes::len)
    }

    pub fn cites(&self, episode: &str) -> bool {
        match self.packed() {
            Some(packed) => packed.contains(episode),
            None => self.episodes.contains(episode),
        }
    }

    pub fn any_episode(&self, mut test: impl FnMut(&str) -> bool) -> bool {
        match self.packed() {
            Some(packed) => packed.any(test),
            None => self.episodes.iter().any(|id| test(id.as_str())),
        }
    }

    pub fn episodes_ascending(&self) -> impl Iterator<Item = EpisodeId> {
        match self.packed() {
            Some(packed) => Either::Left(packed.iter()),
            None => Either::Right(self.episodes.iter().cloned()),
        }
    }

    pub fn episodes_descending(&self) -> impl Iterator<Item = EpisodeId> {
        match self.packed() {
            Some(packed) => Either::Left(packed.iter_descending()),
            None => Either::Right(self.episodes.iter().rev().cloned()),
        }
    }

    /// See `PackedEpisodes::added_to_highest`. Returns `None` unless both patterns are packed.
    pub fn added_to_highest(&self, earlier: &Self, count: usize) -> Option<Vec<EpisodeId>> {
        self.packed()?.added_to_highest(earlier.packed()?, count)
    }

    /// Returns the episodes that `other` does not cite, in any order.
    pub fn episodes_not_in(&self, other: &Self) -> Vec<EpisodeId> {
        match (self.packed(), other.packed()) {
            (Some(own), Some(theirs)) => own.difference(theirs),
            (None, None) => self.episodes.difference(&other.episodes).cloned().collect(),
            _ => self
                .episodes_ascending()
                .filter(|id| !other.cites(id.as_str()))
                .collect(),
        }
    }

    fn packed(&self) -> Option<&PackedEpisodes> {
        debug_assert!(
            self.sources.form != EpisodeForm::Omitted,
            "the episodes were not read"
        );
        match &self.sources.form {
            EpisodeForm::Packed(packed) => Some(packed),
            EpisodeForm::Listed | EpisodeForm::Omitted => None,
        }
    }
}
