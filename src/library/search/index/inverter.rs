//! Inverts documents in memory: turns the keys of each document into the documents of each key.
//!
//! Keys are interned, and postings are appended to one flat array that is grouped by a counting
//! sort at the end. A list per key would need two allocations for each of millions of rare keys.

use std::collections::HashMap;

use super::posting_list::PostingList;
use crate::storage::key_prefix;

/// The size of a [`ShortKey`], which fits digests and nearly all words.
const SHORT_KEY_BYTES: usize = 24;
/// The peak memory for one key, in bytes: its slot and unused slots in the map, and its entry in
/// the sorted array.
const BYTES_PER_KEY: usize = 96;
/// The peak memory for one posting, in bytes: before and after the counting sort.
const BYTES_PER_POSTING: usize = 8;

/// The postings of consecutive documents.
#[derive(Default)]
pub struct Inverter {
    /// The id of each key. Ids count up from 0 across both maps.
    short_keys: HashMap<ShortKey, u32>,
    long_keys: HashMap<Box<[u8]>, u32>,
    /// The key ids of all documents, in order.
    postings: Vec<u32>,
    /// The number of each document, and how many postings it has.
    documents: Vec<(u32, usize)>,
    /// The estimated peak memory use, in bytes.
    bytes: usize,
}

/// A key that is padded with zeros, and has its length in the last byte.
#[derive(PartialEq, Eq, Hash)]
struct ShortKey([u8; SHORT_KEY_BYTES]);

impl Inverter {
    /// Adds a document whose number is greater than all others. Keys may repeat.
    pub fn add<'a>(&mut self, number: u32, keys: impl Iterator<Item = &'a [u8]>) {
        let start = self.postings.len();
        for key in keys {
            let id = self.intern(key);
            self.postings.push(id);
        }

        let count = self.postings.len() - start;
        self.documents.push((number, count));
        self.bytes += count * BYTES_PER_POSTING + size_of::<(u32, usize)>();
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Passes each key and its encoded posting list to `visit`, in key order. Leaves the inverter
    /// empty.
    pub fn drain(&mut self, mut visit: impl FnMut(&[u8], &[u8])) {
        let short_keys = self.short_keys.iter().map(|(key, id)| (key.as_bytes(), id));
        let long_keys = self.long_keys.iter().map(|(key, id)| (&**key, id));
        let keys = short_keys.chain(long_keys);
        // Most comparisons are decided by the prefix, without following a pointer.
        let mut keys: Vec<_> = keys.map(|(key, id)| (key_prefix(key), key, *id)).collect();
        keys.sort_unstable();

        // For each key id: first its number of postings, then where the next one belongs.
        let mut offsets = vec![0_u32; keys.len()];
        for id in &self.postings {
            offsets[*id as usize] += 1;
        }
        let mut total = 0;
        for (_, _, id) in &keys {
            total += std::mem::replace(&mut offsets[*id as usize], total);
        }

        let mut numbers = vec![0; self.postings.len()];
        let mut ids = self.postings.iter();
        for (number, count) in &self.documents {
            for id in ids.by_ref().take(*count) {
                let offset = &mut offsets[*id as usize];
                numbers[*offset as usize] = *number;
                *offset += 1;
            }
        }

        let mut list = PostingList::default();
        let mut start = 0;
        for (_, key, id) in keys {
            let end = offsets[id as usize] as usize;
            list.clear();
            for number in &numbers[start..end] {
                list.push(*number);
            }
            visit(key, list.as_bytes());
            start = end;
        }

        self.short_keys.clear();
        self.long_keys.clear();
        self.postings.clear();
        self.documents.clear();
        self.bytes = 0;
    }

    fn intern(&mut self, key: &[u8]) -> u32 {
        let count = self.short_keys.len() + self.long_keys.len();
        let next_id = u32::try_from(count).expect("the caller limits the memory use");
        let id = *match ShortKey::new(key) {
            Some(key) => self.short_keys.entry(key).or_insert(next_id),
            None => self.long_keys.entry(key.into()).or_insert(next_id),
        };
        if id == next_id {
            self.bytes += BYTES_PER_KEY + key.len();
        }
        id
    }
}

impl ShortKey {
    /// Returns `None` if `key` is too long.
    fn new(key: &[u8]) -> Option<Self> {
        let mut bytes = [0; SHORT_KEY_BYTES];
        let [content @ .., length] = &mut bytes;
        content.get_mut(..key.len())?.copy_from_slice(key);
        *length = u8::try_from(key.len()).ok()?;
        Some(Self(bytes))
    }

    fn as_bytes(&self) -> &[u8] {
        let [content @ .., length] = &self.0;
        &content[..usize::from(*length)]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::search::index::posting_list::decode;

    #[test]
    fn keys_of_any_length_get_their_documents_in_key_order() {
        let mut inverter = Inverter::default();
        for numbers in [0..300_u16, 300..301] {
            let mut expected = BTreeMap::<Vec<u8>, BTreeSet<u32>>::new();
            for number in numbers {
                // Keys that are prefixes of each other, and that end in the padding byte.
                let key = |(byte, modulus)| vec![byte; usize::from(number % modulus) + 1];
                let keys = [(0, 40), (0, 30), (1, 40), (255, 7)].map(key);
                inverter.add(number.into(), keys.iter().map(Vec::as_slice));
                for key in keys {
                    expected.entry(key).or_default().insert(number.into());
                }
            }

            let mut lists = Vec::new();
            inverter.drain(|key, list| {
                lists.push((
                    key.to_vec(),
                    decode(list).map(|(number, _)| number).collect(),
                ));
            });
            assert!(expected.into_iter().eq(lists));
        }
    }
}
