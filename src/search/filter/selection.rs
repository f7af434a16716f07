//! [`Selection`]: the restriction of a search by a filter or by cited episodes.
//!
//! The index narrows the candidates by episode and by field values. The rest of the filter
//! is evaluated on each candidate, in order of rank, until there are enough results.

use std::collections::BTreeSet;
use std::io;

use serde::{Deserialize, Serialize};

use super::Filter;
use crate::model::codec::digest;
use crate::model::{EpisodeId, Pattern};
use crate::search::index::SearchIndex;
use crate::search::index::postings::intersect;
use crate::writer::Result;

/// The factor by which [`over_fetch`] raises the number of candidates in each round.
const OVER_FETCH_FACTOR: usize = 4;

/// The patterns that a query may return. Part of a `Call`, so the encoding must not change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Selection {
    pub filter: Filter,
    /// A pattern must cite all of these episodes.
    pub episodes: BTreeSet<EpisodeId>,
}

impl Selection {
    pub fn includes(&self, pattern: &Pattern) -> bool {
        self.episodes.is_subset(&pattern.episodes) && self.filter.matches(pattern)
    }

    /// Returns a superset of the selected documents, or `None` if the index cannot rule out any.
    pub fn candidates(&self, index: &SearchIndex) -> io::Result<Option<Vec<u32>>> {
        let by_filter = self
            .filter
            .candidates(&|term| index.with_metadata_term(term))?;
        let by_episode = self
            .episodes
            .first()
            .map(|episode| index.with_episode(digest(episode.as_str().as_bytes())));
        let lists = by_filter.into_iter().chain(by_episode.transpose()?);
        Ok(intersect(lists.collect()))
    }
}

/// Post-filters a ranking: returns the first `count` candidates that `select` accepts.
///
/// `top(n)` returns the best `n` candidates. It is called with a growing `n` until there are enough
/// results or no more candidates.
pub fn over_fetch<C, T>(
    count: usize,
    top: impl Fn(usize) -> Result<Vec<C>>,
    select: impl Fn(C) -> Result<Option<T>>,
) -> Result<Vec<T>> {
    let mut limit = count;
    loop {
        limit = limit.saturating_mul(OVER_FETCH_FACTOR);
        let candidates = top(limit)?;
        let is_complete = candidates.len() < limit;
        let results = candidates
            .into_iter()
            .filter_map(|candidate| select(candidate).transpose())
            .take(count)
            .collect::<Result<Vec<T>>>()?;
        if is_complete || results.len() == count {
            return Ok(results);
        }
    }
}
