//! Searches that are restricted by a filter or by cited episodes.
//!
//! The index narrows the candidates by episode and by field values. The rest of the filter
//! is evaluated on each candidate, in order of rank, until there are enough results.

use std::collections::BTreeSet;
use std::io;

use serde::{Deserialize, Serialize};

use super::filter::Filter;
use super::index::SearchIndex;
use super::postings::intersect;
use super::{Search, SearchHit};
use crate::model::codec::digest;
use crate::model::{EpisodeId, Pattern, PatternId, SpaceName};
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
    fn candidates(&self, index: &SearchIndex) -> io::Result<Option<Vec<u32>>> {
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

impl Search {
    /// Like [`Search::similar`], restricted to `selection`.
    pub fn similar_where(
        &self,
        space: &SpaceName,
        query: &[f32],
        count: usize,
        selection: &Selection,
    ) -> Result<Vec<SearchHit>> {
        let among = |index: &SearchIndex| selection.candidates(index);
        self.similar_by(space, query, count, among, |id| {
            self.read_selected(space, id, selection)
        })
    }

    /// Like [`Search::full_text`], restricted to `selection`.
    pub fn full_text_where(
        &self,
        space: &SpaceName,
        words: &str,
        count: usize,
        selection: &Selection,
    ) -> Result<Vec<SearchHit>> {
        let fields = selection.filter.indexed_part().fields;
        self.search(space, false, |index| {
            // Only the required fields restrict the ranking itself. A pattern that the rest of the
            // selection rules out can still boost another one.
            let ranked = fields.as_ref().map(|fields| index.matching(fields));
            let ranked = ranked.transpose()?;
            let citing = selection.episodes.first().map(|episode| {
                index.sorted_ids(index.with_episode(digest(episode.as_str().as_bytes()))?)
            });
            let citing = citing.transpose()?;

            over_fetch(
                count,
                |limit| Ok(index.top_matches(words, limit, ranked.as_deref())?),
                |(id, score)| {
                    if citing
                        .as_ref()
                        .is_some_and(|ids| ids.binary_search(&id).is_err())
                    {
                        return Ok(None);
                    }
                    let pattern = self.read_selected(space, &id, selection)?;
                    Ok(pattern.map(|pattern| (pattern, score)))
                },
            )
        })
    }

    fn read_selected(
        &self,
        space: &SpaceName,
        id: &PatternId,
        selection: &Selection,
    ) -> Result<Option<Pattern>> {
        let pattern = self.writer.get_readable(space, id)?;
        Ok(pattern.filter(|pattern| selection.includes(pattern)))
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
