//! Reads the rows of one block of a sorted file.

use std::iter;

/// The bytes of the two lengths before a row.
const ROW_HEADER: usize = 5;
/// An unused slot of a hash index. A block is flushed before a row could start here.
const EMPTY: u16 = u16::MAX;

/// A block with a hash index. A binary search would miss the processor's cache at every step.
pub struct HashedBlock {
    bytes: Vec<u8>,
    /// The offsets of the rows, placed by linear probing. At most half of the slots are used.
    slots: Vec<u16>,
}

impl HashedBlock {
    /// Returns `None` if a row starts beyond 64 KiB, which never happens in a valid block.
    pub fn new(bytes: Vec<u8>) -> Option<Self> {
        let mut slots = vec![EMPTY; (2 * rows_of(&bytes).count()).next_power_of_two()];
        let mut start = 0;
        for (key, value) in rows_of(&bytes) {
            let slot = probe(key, slots.len()).find(|slot| slots[*slot] == EMPTY)?;
            slots[slot] = u16::try_from(start).ok()?;
            start += ROW_HEADER + key.len() + value.len();
        }
        Some(Self { bytes, slots })
    }

    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        probe(key, self.slots.len())
            .map(|slot| self.slots[slot])
            .take_while(|start| *start != EMPTY)
            .filter_map(|start| rows_of(&self.bytes[usize::from(start)..]).next())
            .find_map(|(row_key, value)| (row_key == key).then_some(value))
    }

    /// The memory use in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len() + size_of_val(self.slots.as_slice())
    }
}

/// Returns the slots in which to look for `key`. The number of slots is a power of two.
fn probe(key: &[u8], slots: usize) -> impl Iterator<Item = usize> + use<> {
    // Fibonacci hashing.
    let mix = |hash: u64, chunk| {
        (hash.rotate_left(32) ^ key_prefix(chunk)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    };
    let hash = (key.chunks(8).fold(0, mix) >> 48) as usize;
    let first = (hash * slots) >> 16;
    (first..).map(move |slot| slot & (slots - 1))
}

/// The first 8 bytes of a key, padded with zeros, as a number that sorts like them.
#[inline]
pub fn key_prefix(key: &[u8]) -> u64 {
    match key.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => key
            .iter()
            .rfold(0, |rest, byte| u64::from(*byte) << 56 | rest >> 8),
    }
}

/// Returns the key and the value of each row.
pub fn rows_of(mut block: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    iter::from_fn(move || {
        let (key_length, rest) = block.split_first()?;
        let (value_length, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(usize::from(*key_length))?;
        let length = usize::try_from(u32::from_le_bytes(*value_length)).ok()?;
        let (value, rest) = rest.split_at_checked(length)?;
        block = rest;
        Some((key, value))
    })
}
