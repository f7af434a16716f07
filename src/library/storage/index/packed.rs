//! A compact, sorted set of index updates, for the memtable.
//!
//! Short keys are stored inline and values share one allocation. With an allocation for each, a
//! buffer of this size would miss the CPU cache on every comparison, and fragment the heap.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;

use itertools::Itertools;

use super::Update;

/// The maximum length of an inline key in bytes. Only the keys of blocks can be longer.
const KEY_MAX: usize = 23;
/// Estimated bytes of memory per row in the B-tree, whose nodes are about two thirds full.
const ROW_OVERHEAD: usize = 78;

/// Index updates by key. A later update of a key replaces the earlier one.
#[derive(Default)]
pub struct PackedRows {
    /// The location of each value in `values`, or `None` for a deletion.
    rows: BTreeMap<PackedKey, Option<Range<usize>>>,
    /// Like `rows`, for the keys that exceed [`KEY_MAX`].
    long_rows: BTreeMap<Arc<[u8]>, Option<Range<usize>>>,
    long_key_bytes: usize,
    /// All values, including replaced ones.
    values: Vec<u8>,
}

/// A zero-padded key followed by its length, as big-endian words. Sorts like the key itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PackedKey([u32; 6]);

impl PackedRows {
    /// Sets a row, or deletes it if `value` is `None`.
    pub fn insert(&mut self, key: &[u8], value: Option<&[u8]>) {
        let range = value.map(|value| {
            let start = self.values.len();
            self.values.extend_from_slice(value);
            start..self.values.len()
        });
        if key.len() <= KEY_MAX {
            self.rows.insert(PackedKey::truncating(key), range);
        } else if self.long_rows.insert(key.into(), range).is_none() {
            self.long_key_bytes += key.len();
        }
    }

    /// Returns the update of a row, if there is one.
    pub fn get(&self, key: &[u8]) -> Option<Packed<'_>> {
        let range = if key.len() <= KEY_MAX {
            self.rows.get(&PackedKey::truncating(key))?
        } else {
            self.long_rows.get(key)?
        };
        Some(self.value(range.clone()))
    }

    /// Copies the updates whose key starts with `prefix`, in key order from `from`.
    pub fn updates(&self, prefix: &[u8], from: &[u8]) -> impl Iterator<Item = Update> {
        let short = self
            .rows
            .range(PackedKey::truncating(from)..)
            .map(|(key, range)| (key.unpack(), range))
            .skip_while(move |(key, _)| **key < *from);
        let long = self
            .long_rows
            .range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
            .map(|(key, range)| (key.clone(), range));

        short
            .merge_by(long, |(a, _), (b, _)| a < b)
            .take_while(move |(key, _)| key.starts_with(prefix))
            .map(|(key, range)| (key, self.value(range.clone()).value.map(Into::into)))
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.long_rows.is_empty()
    }

    /// The estimated memory use in bytes.
    pub fn size(&self) -> usize {
        let rows = self.rows.len() + self.long_rows.len();
        rows * ROW_OVERHEAD + self.long_key_bytes + self.values.len()
    }

    fn value(&self, range: Option<Range<usize>>) -> Packed<'_> {
        Packed {
            value: range.map(|range| &self.values[range]),
        }
    }
}

/// The update of one row.
pub struct Packed<'a> {
    /// `None` deletes the row.
    pub value: Option<&'a [u8]>,
}

impl PackedKey {
    /// Packs the first [`KEY_MAX`] bytes of `key`.
    fn truncating(key: &[u8]) -> Self {
        let length = key.len().min(KEY_MAX);
        let mut words = [[0; 4]; 6];
        let bytes = words.as_flattened_mut();
        bytes[..length].copy_from_slice(&key[..length]);
        bytes[KEY_MAX] = u8::try_from(length).unwrap_or(u8::MAX);
        Self(words.map(u32::from_be_bytes))
    }

    fn unpack(self) -> Arc<[u8]> {
        let words = self.0.map(u32::to_be_bytes);
        let bytes = words.as_flattened();
        bytes[..usize::from(bytes[KEY_MAX])].into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_differ_only_in_length_stay_distinct_and_sorted() {
        let keys: [&[u8]; 7] = [
            &[],
            &[0],
            &[0, 0],
            &[0; KEY_MAX],
            &[0; KEY_MAX + 2],
            &[0, 1],
            &[1],
        ];
        let mut rows = PackedRows::default();
        for key in keys.iter().rev() {
            rows.insert(key, Some(key));
        }

        let keys_from = |from: &[u8]| -> Vec<_> {
            rows.updates(&[], from)
                .map(|(key, _)| key.to_vec())
                .collect()
        };
        for (at, key) in keys.iter().enumerate() {
            assert_eq!(rows.get(key).unwrap().value, Some(*key));
            assert_eq!(keys_from(key), keys[at..]);
        }

        let missing = [0; KEY_MAX + 1];
        assert!(rows.get(&missing).is_none());
        assert_eq!(keys_from(&missing), keys[4..]);
    }
}
