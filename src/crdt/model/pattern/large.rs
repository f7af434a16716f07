//! Large patterns, whose episodes the store samples or leaves out for its own use.
//!
//! [`Pattern::episodes`] of such a pattern is incomplete, so it must not reach an application, or
//! the rules of tombstones.

use std::collections::BTreeSet;
use std::hint::black_box;

use super::limits::SampleLimits;
use super::{Edit, EpisodeForm, Pattern};
use crate::model::description::quote::Quote;
use crate::model::ids::EpisodeId;

/// Returns the number of episodes above which a pattern is large.
#[inline]
pub fn large_episodes() -> usize {
    SampleLimits::current().large_pattern
}

/// Returns the number of episodes in a sample.
#[inline]
pub fn sample_size() -> usize {
    SampleLimits::current().sample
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
        self.sources.form.is_listed()
    }

    /// Reduces a large pattern to a [sample](EpisodeForm::Sampled). A pattern stays whole if it has
    /// no embedding, because tombstones are then matched by the episodes.
    pub fn sample(&mut self) {
        if self.embedding.is_some() && self.is_whole() && self.is_large() {
            self.sources.form = EpisodeForm::Sampled(self.episodes.len());
            self.trim_sample();
            if let Some(manual) = &mut self.sources.manual_episodes {
                manual.clear();
            }
        }
    }

    /// Applies the episodes of an edit to a sample of `count` episodes. Returns `None` if the
    /// pattern has to be read again instead.
    pub(super) fn edit_sample(&mut self, count: usize, edit: &Edit) -> Option<()> {
        // What takes the place of a removed episode is not in the sample.
        if !edit.removed.is_disjoint(&self.episodes) || !edit.removed.is_disjoint(&edit.added) {
            return None;
        }

        let count = (count + edit.added.len()).checked_sub(edit.removed.len())?;
        self.sources.form = EpisodeForm::Sampled(count);
        self.episodes.extend(edit.added.iter().cloned());
        self.trim_sample();
        Some(())
    }

    fn trim_sample(&mut self) {
        let Some(lowest) = self.episodes.iter().nth_back(sample_size() - 1).cloned() else {
            return;
        };
        let mut sample = self.episodes.split_off(&lowest);
        sample.extend(&self.quoted_episodes() & &self.episodes);
        self.episodes = sample;
    }

    /// Returns the episodes that the texts quote, whether or not the pattern cites them.
    pub fn quoted_episodes(&self) -> BTreeSet<EpisodeId> {
        let quotes = self.texts().filter_map(Quote::parse);
        quotes
            .flat_map(|quote| EpisodeId::new(&quote.episode))
            .collect()
    }

    /// Loads the listed episodes into the CPU cache, before they are cloned. These reads overlap,
    /// whereas each increment of a reference count would wait for its own cache miss.
    pub fn prefetch_episodes(&self) {
        let counts = self.episodes.iter().map(EpisodeId::reference_count);
        black_box(counts.sum::<usize>());
    }

    /// The number of all episodes, also of a sampled pattern.
    pub fn episode_count(&self) -> usize {
        debug_assert!(
            self.sources.form != EpisodeForm::Omitted,
            "the episodes were not read"
        );
        match self.sources.form {
            EpisodeForm::Sampled(count) => count,
            EpisodeForm::Listed | EpisodeForm::Omitted => self.episodes.len(),
        }
    }
}
