//! Evaluates a filter on the search index, without reading patterns.
//!
//! The result is exact, except for values that share their ordered key with the limit of a range,
//! and for the times and confidences of large patterns. Those documents stay candidates, and the
//! caller checks the patterns that it returns.

use std::cmp::Ordering;
use std::io;
use std::ops::Bound;

use fixedbitset::FixedBitSet;
use jiff::Timestamp;

use super::{Bounds, Condition, Filter, Operator};
use crate::search::index::SearchIndex;
use crate::search::index::fields::OrderedKey;

impl Filter {
    /// Returns a superset of the matching documents. It can include stale numbers.
    pub(in crate::search) fn candidates(&self, index: &SearchIndex) -> io::Result<FixedBitSet> {
        match &self.0 {
            Ok(tree) => tree.root.documents(index, true),
            Err(_) => Ok(FixedBitSet::new()),
        }
    }
}

impl Condition {
    /// Returns the matching documents, with or without those that the index cannot decide.
    fn documents(&self, index: &SearchIndex, with_undecided: bool) -> io::Result<FixedBitSet> {
        let mut set = FixedBitSet::with_capacity(index.lengths.len());
        let with_term = |term| index.with_metadata_term(term).map(positions);
        let mut add_range = |prefix: &[u8], (start, end): Bounds<OrderedKey>| {
            let from = limit(&start).map_or_else(|| prefix.to_vec(), OrderedKey::to_bytes);
            index.scan(prefix, &from, &mut |key, list| {
                let value = &key[prefix.len()..];
                let is_before_end = satisfies(value, &end, Ordering::Less, with_undecided);
                if is_before_end && satisfies(value, &start, Ordering::Greater, with_undecided) {
                    set.extend(positions(index.live_postings(list)));
                }
                Ok(is_before_end)
            })
        };

        match self {
            Self::Fields { terms, .. } => {
                set.insert_range(..);
                for term in terms {
                    set.intersect_with(&with_term(term)?.collect());
                }
            }
            Self::OneOf { terms, .. } => {
                for term in terms {
                    set.extend(with_term(term)?);
                }
            }
            Self::Exists(field) => {
                add_range(&field.prefix(), (Bound::Unbounded, Bound::Unbounded))?;
            }
            Self::Range(field, (start, end)) => {
                let [start, end] =
                    [start, end].map(|bound| bound.as_ref().map(|limit| field.ordered_key(limit)));
                if let Some(key) = limit(&start).or(limit(&end)) {
                    add_range(&key.prefix.clone(), (start, end))?;
                }
            }
            Self::Observed((start, end)) => {
                add_range(
                    &OrderedKey::observed(0).prefix,
                    (start.map(time_key), end.map(time_key)),
                )?;
                if with_undecided {
                    set.extend(positions(index.large()?));
                }
            }
            Self::Confidence((start, end)) => {
                let key = OrderedKey::confidence;
                add_range(&key(0.0).prefix, (start.map(key), end.map(key)))?;
                if with_undecided {
                    set.extend(positions(index.large()?));
                }
            }
            Self::Not(inner) => {
                set = inner.documents(index, !with_undecided)?;
                set.toggle_range(..);
            }
            Self::Group(operator, conditions) => {
                set.set_range(.., *operator == Operator::And);
                for condition in conditions {
                    let other = condition.documents(index, with_undecided)?;
                    match operator {
                        Operator::And => set.intersect_with(&other),
                        Operator::Or => set.union_with(&other),
                    }
                }
            }
        }
        Ok(set)
    }
}

/// Converts document numbers to positions in a bit set.
pub fn positions(numbers: impl IntoIterator<Item = u32>) -> impl Iterator<Item = usize> {
    numbers.into_iter().map(|number| number as usize)
}

fn limit(bound: &Bound<OrderedKey>) -> Option<&OrderedKey> {
    match bound {
        Bound::Included(limit) | Bound::Excluded(limit) => Some(limit),
        Bound::Unbounded => None,
    }
}

/// Whether an encoded value is on the `inside` of a bound.
fn satisfies(
    value: &[u8],
    bound: &Bound<OrderedKey>,
    inside: Ordering,
    if_undecided: bool,
) -> bool {
    limit(bound).is_none_or(|limit| match value.cmp(&limit.value) {
        Ordering::Equal if limit.is_exact => matches!(bound, Bound::Included(_)),
        Ordering::Equal => if_undecided,
        order => order == inside,
    })
}

/// Returns the key of a limit, which is finer than the milliseconds of an observation time.
fn time_key(time: Timestamp) -> OrderedKey {
    let mut key = OrderedKey::observed(time.as_millisecond().unsigned_abs());
    if time < Timestamp::UNIX_EPOCH {
        key.value.clear();
    } else if time.subsec_nanosecond() % 1_000_000 > 0 {
        // This sorts between two milliseconds.
        key.value.push(0);
    }
    key
}
