//! The ids of continuations: patterns that take the further episodes of a large one.
//!
//! A pattern and its continuations form a **series**. The id of a continuation is
//! `continued-DIGEST-NUMBER`, with the digest of the first pattern's id. Nodes that continue a
//! pattern concurrently therefore write to the same continuation.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use super::codec::digest;
use super::ids::{Digest, PatternId};

const PREFIX: &str = "continued-";

/// The place of a pattern in its series. The parts of one series sort next to each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Part {
    /// The digest of the id of the first pattern.
    pub series: Digest,
    /// 0 for the first pattern.
    pub number: u16,
}

impl Part {
    /// Any pattern that is not a continuation is the first of a series.
    pub fn of(id: &PatternId) -> Self {
        Self::of_continuation(id).unwrap_or_else(|| Self {
            series: digest(id.as_str().as_bytes()),
            number: 0,
        })
    }

    /// Returns `None` unless `id` is that of a continuation.
    pub fn of_continuation(id: &PatternId) -> Option<Self> {
        let (series, number) = id.as_str().strip_prefix(PREFIX)?.split_once('-')?;
        let part = Self {
            series: series.parse().ok()?,
            number: number.parse().ok()?,
        };
        (part.number > 0 && part.continuation_id() == *id).then_some(part)
    }

    /// Returns the ids that the continuations after this part can have, in ascending order.
    pub fn later_ids(self) -> impl DoubleEndedIterator<Item = PatternId> {
        let numbers = (self.number..u16::MAX).map(|previous| previous + 1);
        numbers.map(move |number| Self { number, ..self }.continuation_id())
    }

    /// Iterates over the values of `patterns` that belong to continuations after this part.
    pub fn later_in<T>(self, patterns: &BTreeMap<PatternId, T>) -> impl Iterator<Item = &T> {
        // Formatting the bounds takes longer than finding that no pattern is continued.
        let first = patterns
            .range::<str, _>((Included(PREFIX), Unbounded))
            .next();
        let mut bounds = None;
        if matches!(first, Some((id, _)) if id.as_str().starts_with(PREFIX)) {
            let mut later = self.later_ids();
            bounds = later.next().zip(later.next_back());
        }
        bounds
            .into_iter()
            .flat_map(|(from, to)| patterns.range(from..=to).map(|(_, pattern)| pattern))
    }

    fn continuation_id(self) -> PatternId {
        let Self { series, number } = self;
        PatternId::new(&format!("{PREFIX}{series}-{number:05}")).expect("the id is short")
    }
}
