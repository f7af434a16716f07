//! Large patterns, whose episodes the store packs or leaves out for its own use.
//!
//! Such a pattern has an empty [`Pattern::episodes`], so it must not reach an application, or the
//! rules of tombstones. The methods here work for both listed and packed episodes.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::sync::Arc;

use itertools::Either;

use super::packed::PackedEpisodes;
use super::{EpisodeForm, Pattern};
use crate::model::ids::EpisodeId;
use crate::platform::environment::{Limit, lowered};

/// A pattern with more episodes is large. Reading it takes longer than a job of the writer thread.
pub fn large_episodes() -> usize {
    lowered(Limit::LargePattern).unwrap_or(256)
}

impl Pattern {
    /// Whether the pattern has more than [`large_episodes`], or was read without them.
    pub(crate) fn is_large(&self) -> bool {
        !self.is_whole() || self.episodes.len() > large_episodes()
    }

    /// Whether [`Pattern::episodes`] has all episodes.
    pub(crate) fn is_whole(&self) -> bool {
        matches!(self.sources.form, EpisodeForm::Listed)
    }

    /// Packs the episodes of a large pattern. Without an embedding, tombstones are matched by the
    /// episodes, so those stay listed.
    pub(crate) fn pack(&mut self) {
        if self.is_whole() && self.is_large() && self.embedding.is_some() {
            let mut packed = PackedEpisodes::default();
            packed.extend(&std::mem::take(&mut self.episodes));
            self.sources.form = EpisodeForm::Packed(packed);
        }
    }

    /// Undoes [`Pattern::pack`].
    pub(crate) fn unpack(self: &mut Arc<Self>) {
        if let Some(packed) = self.packed() {
            let episodes: BTreeSet<_> = packed.iter().collect();
            let pattern = Arc::make_mut(self);
            pattern.episodes = episodes;
            pattern.sources.form = EpisodeForm::Listed;
        }
    }

    /// Loads the listed episodes into the CPU cache, before they are cloned. These reads overlap,
    /// whereas each increment of a reference count would wait for its own cache miss.
    pub(crate) fn prefetch_episodes(&self) {
        let counts = self.episodes.iter().map(EpisodeId::reference_count);
        black_box(counts.sum::<usize>());
    }

    pub(crate) fn episode_count(&self) -> usize {
        self.packed()
            .map_or(self.episodes.len(), PackedEpisodes::len)
    }

    pub(crate) fn cites(&self, episode: &str) -> bool {
        match self.packed() {
            Some(packed) => packed.contains(episode),
            None => self.episodes.contains(episode),
        }
    }

    pub(crate) fn any_episode(&self, mut test: impl FnMut(&str) -> bool) -> bool {
        match self.packed() {
            Some(packed) => packed.any(test),
            None => self.episodes.iter().any(|id| test(id.as_str())),
        }
    }

    pub(crate) fn episodes_ascending(&self) -> impl Iterator<Item = EpisodeId> {
        match self.packed() {
            Some(packed) => Either::Left(packed.iter()),
            None => Either::Right(self.episodes.iter().cloned()),
        }
    }

    pub(crate) fn episodes_descending(&self) -> impl Iterator<Item = EpisodeId> {
        match self.packed() {
            Some(packed) => Either::Left(packed.iter_descending()),
            None => Either::Right(self.episodes.iter().rev().cloned()),
        }
    }

    /// See [`PackedEpisodes::added_to_highest`]. Returns `None` unless both patterns are packed.
    pub(crate) fn added_to_highest(&self, earlier: &Self, count: usize) -> Option<Vec<EpisodeId>> {
        self.packed()?.added_to_highest(earlier.packed()?, count)
    }

    /// Returns the episodes that `other` does not cite, in any order.
    pub(crate) fn episodes_not_in(&self, other: &Self) -> Vec<EpisodeId> {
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
