//! A [`PatternSelection`] restricts a search by a filter or by cited episodes.
//!
//! The index narrows the candidates. Each is checked again when its pattern is read, in order of
//! rank, until there are enough results.

use std::collections::BTreeSet;

use consilience_crdt::model::{EpisodeId, Metadata, Pattern};
use fixedbitset::FixedBitSet;
use serde::{Deserialize, Serialize};

use super::Filter;
use super::candidates::positions;
use crate::error::Result;
use crate::search::index::SearchIndex;

/// The patterns that a query may return. Part of a `Call`, so the encoding must not change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PatternSelection {
    pub filter: Filter,
    /// A pattern must cite all of these episodes.
    pub episodes: BTreeSet<EpisodeId>,
}

impl PatternSelection {
    /// Selects the patterns that have `fields`, or else all patterns.
    pub fn of_fields(fields: Option<&Metadata>) -> Self {
        Self {
            filter: Filter::all(fields.map(Filter::fields)),
            episodes: BTreeSet::new(),
        }
    }

    pub fn includes(&self, pattern: &Pattern) -> bool {
        self.episodes.is_subset(&pattern.episodes) && self.filter.matches(pattern)
    }

    /// Returns a superset of the selected documents, or `None` if the index cannot rule out any.
    /// `citing` returns the documents that cite an episode.
    pub fn candidates(
        &self,
        index: &SearchIndex,
        citing: impl Fn(&EpisodeId) -> Result<Vec<u32>>,
    ) -> Result<Option<FixedBitSet>> {
        let mut set = self.filter.candidates(index)?;
        for episode in &self.episodes {
            set.intersect_with(&positions(citing(episode)?).collect());
        }
        Ok((set.count_ones(..) < index.lengths.len()).then_some(set))
    }
}
