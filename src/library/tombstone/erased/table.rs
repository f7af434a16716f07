//! [`HintTable`]: an index of the hints in the sentinels of one space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use consilience_crdt::model::PatternId;

use crate::tombstone::hints::hash;
use crate::tombstone::sentinel::Sentinel;

/// This many entries of a table fill one cache line.
const BUCKET_ENTRIES: usize = 8;

/// The hints of many sentinels. It never changes, so a sentinel that has changed since needs a test
/// of its own.
#[derive(Default)]
pub struct HintTable {
    salts: BTreeSet<u64>,
    /// In order of id, each in the state from which its hints were taken.
    sentinels: Vec<(PatternId, Weak<Sentinel>)>,
    /// Each hash with the index of its sentinel, in ascending order.
    entries: Vec<(u32, u32)>,
    /// The index of the first entry of each [bucket](Self::bucket). A binary search of all entries
    /// would miss the cache a dozen times.
    buckets: Vec<usize>,
}

impl HintTable {
    /// Takes the hints of the sentinels that have them. Takes time linear in their episodes.
    pub fn new(sentinels: &BTreeMap<PatternId, Arc<Sentinel>>) -> Self {
        let mut table = Self::default();
        let hinted = sentinels.iter().filter(|(_, each)| !each.hints.is_empty());
        for (index, (id, sentinel)) in (0..).zip(hinted) {
            table.salts.extend(sentinel.hints.keys());
            table.sentinels.push((id.clone(), Arc::downgrade(sentinel)));
            let hashes = sentinel.hints.values().flatten();
            table.entries.extend(hashes.map(|hash| (*hash, index)));
        }
        table.entries.sort_unstable();
        table.entries.shrink_to_fit();

        let mut buckets = Vec::new();
        for (index, (hash, _)) in table.entries.iter().enumerate() {
            buckets.resize(table.bucket(*hash) + 1, index);
        }
        Self { buckets, ..table }
    }

    /// Divides the hashes into ranges with about [`BUCKET_ENTRIES`] entries each.
    fn bucket(&self, hash: u32) -> usize {
        let count = self.entries.len().div_ceil(BUCKET_ENTRIES) as u64;
        ((u64::from(hash) * count) >> u32::BITS) as usize
    }

    /// Whether the table has the hints of this state of a sentinel.
    pub fn covers(&self, id: &PatternId, sentinel: &Arc<Sentinel>) -> bool {
        match self.sentinels.binary_search_by(|(other, _)| other.cmp(id)) {
            Ok(index) => self.sentinels[index].1.as_ptr() == Arc::as_ptr(sentinel),
            Err(_) => false,
        }
    }

    /// Returns the ids of the sentinels that may have `episode`.
    pub fn candidates(&self, episode: &str) -> impl Iterator<Item = &PatternId> {
        self.salts.iter().flat_map(move |salt| {
            let hash = hash(*salt, episode);
            let bucket = self.bucket(hash);
            let [first, end] = [bucket, bucket + 1].map(|index| {
                self.buckets
                    .get(index)
                    .copied()
                    .unwrap_or(self.entries.len())
            });
            let entries = &self.entries[first..end];
            let entries = entries[entries.partition_point(|(other, _)| *other < hash)..].iter();
            let matches = entries.take_while(move |(other, _)| *other == hash);
            matches.map(|(_, index)| &self.sentinels[*index as usize].0)
        })
    }
}
