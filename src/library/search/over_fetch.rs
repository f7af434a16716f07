//! Selects results from a ranking of which only the top can be requested.

use crate::error::Result;

/// The factor by which [`over_fetch`] raises the number of candidates in each round.
const OVER_FETCH_FACTOR: usize = 4;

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
        limit = limit.saturating_mul(OVER_FETCH_FACTOR);
    }
}
