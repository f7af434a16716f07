//! The encoding of dense posting lists, such as those of stop words. A search can combine and
//! count such lists, and look up a document, without decoding their postings.
//!
//! ```text
//! width    1 byte: the bits for each number of repeats
//! length   4 bytes: the size of the bitmap in bytes, a multiple of 8
//! bitmap   one bit for each document number
//! repeats  for each set bit, the number of occurrences minus 1, bit-packed
//! ```
//!
//! Numbers are little-endian, and the lowest bit of a byte comes first.

use std::iter;

/// The documents in one word of a bitmap.
pub const WORD_BITS: usize = usize::BITS as usize;

/// A dense posting list.
pub struct Bitmap {
    pub words: Vec<usize>,
    /// For each word, the number of set bits in all earlier words.
    ranks: Vec<u32>,
    /// Padded, so that each number can be read as part of a `u64`.
    repeats: Vec<u8>,
    width: usize,
}

impl Bitmap {
    /// Appends the encoding of `postings`: ascending document numbers with their occurrences.
    pub fn encode(postings: &[(u32, u32)], bytes: &mut Vec<u8>) {
        let most_repeats = postings.iter().map(|(_, count)| count - 1).max();
        let width = most_repeats.unwrap_or(0).bit_width();
        let length = postings.last().map_or(0, |(last, _)| (last / 64 + 1) * 8);
        bytes.push(width.to_le_bytes()[0]);
        bytes.extend(length.to_le_bytes());

        let start = bytes.len();
        let length = length as usize;
        let width = width as usize;
        bytes.resize(start + length + (postings.len() * width).div_ceil(8), 0);
        let (bitmap, repeats) = bytes[start..].split_at_mut(length);
        let set = |bytes: &mut [u8], bit: usize| bytes[bit / 8] |= 1 << (bit % 8);
        for (rank, &(number, count)) in postings.iter().enumerate() {
            set(bitmap, number as usize);
            for bit in ones(count as usize - 1) {
                set(repeats, rank * width + bit);
            }
        }
    }

    /// Decodes the start of `bytes`, and returns the rest. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (&[width @ 0..=32, length @ ..], rest) = bytes.split_first_chunk::<5>()? else {
            return None;
        };
        let (bitmap, rest) = rest.split_at_checked(u32::from_le_bytes(length) as usize)?;
        let words = bitmap.as_chunks().0.iter().copied();
        let words: Vec<usize> = words.map(usize::from_le_bytes).collect();

        let mut ranks: Vec<u32> = words.iter().map(|word| word.count_ones()).collect();
        let mut total = 0;
        for rank in &mut ranks {
            total += std::mem::replace(rank, total);
        }

        let width = usize::from(width);
        let (repeats, rest) = rest.split_at_checked((total as usize * width).div_ceil(8))?;
        let bitmap = Self {
            words,
            ranks,
            repeats: [repeats, &[0; size_of::<u64>()]].concat(),
            width,
        };
        Some((bitmap, rest))
    }

    /// Returns the occurrences in the document at a set `bit` of the word at `index`.
    #[inline]
    #[allow(clippy::cast_possible_truncation)] // the width is at most 32
    pub fn occurrences(&self, index: usize, bit: usize) -> u32 {
        let earlier = self.words[index] & ((1 << bit) - 1);
        let start = (self.ranks[index] + earlier.count_ones()) as usize * self.width;
        let bytes = self.repeats[start / 8..].first_chunk().expect("padded");
        let repeats = u64::from_le_bytes(*bytes) >> (start % 8) & ((1 << self.width) - 1);
        (repeats + 1) as u32
    }

    /// Returns each document number with its occurrences.
    pub fn into_postings(self) -> impl Iterator<Item = (u32, u32)> {
        let words = self.words.clone().into_iter().enumerate();
        let bits = words.flat_map(|(index, word)| ones(word).map(move |bit| (index, bit)));
        bits.map_while(move |(index, bit)| {
            let number = u32::try_from(index * WORD_BITS + bit).ok()?;
            Some((number, self.occurrences(index, bit)))
        })
    }
}

/// Returns the positions of the set bits of `word`, in ascending order.
#[inline]
pub fn ones(mut word: usize) -> impl Iterator<Item = usize> {
    iter::from_fn(move || {
        let bit = word.trailing_zeros() as usize;
        word &= word.checked_sub(1)?;
        Some(bit)
    })
}
