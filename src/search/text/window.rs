//! Reads posting lists one window at a time. A window is a range of document numbers that is small
//! enough for its scores to stay in the processor's cache.

use fixedbitset::FixedBitSet;

use crate::search::index::bitmap::{Bitmap, WORD_BITS, ones};
use crate::search::index::posting_list;

/// The words in a window: at most one for each bit of a word. Unit tests use few, so that small
/// indexes have many windows.
const WORDS: usize = if cfg!(test) { 2 } else { WORD_BITS };
/// The document numbers in a window.
pub const WINDOW: usize = WORDS * WORD_BITS;

/// A set of documents in one window.
pub struct Window {
    /// The first document number, a multiple of [`WINDOW`].
    pub start: usize,
    words: [usize; WORDS],
}

/// A posting list with random access.
pub struct Postings {
    dense: Option<Bitmap>,
    /// The documents that are not in `dense`, in ascending order, each with its occurrences.
    sparse: Vec<(u32, u32)>,
    /// Where each window starts in `sparse`, followed by the end of the last one.
    starts: Vec<usize>,
}

impl Window {
    /// Splits a set of documents into windows, and leaves out the empty ones.
    pub fn split(documents: &FixedBitSet) -> impl Iterator<Item = Self> {
        let chunks = documents.as_slice().chunks(WORDS).enumerate();
        let windows = chunks.map(|(index, chunk)| {
            let mut words = [0; WORDS];
            words[..chunk.len()].copy_from_slice(chunk);
            Self {
                start: index * WINDOW,
                words,
            }
        });
        windows.filter(|window| window.words != [0; WORDS])
    }

    /// Returns the documents as offsets from the start, in ascending order.
    pub fn offsets(&self) -> impl Iterator<Item = usize> {
        let words = self.words.iter().enumerate();
        words.flat_map(|(index, word)| ones(*word).map(move |bit| index * WORD_BITS + bit))
    }

    pub fn contains(&self, offset: usize) -> bool {
        self.words[offset / WORD_BITS] >> (offset % WORD_BITS) & 1 == 1
    }

    /// Keeps the documents whose offset passes `keep`.
    pub fn retain(&mut self, keep: impl Fn(usize) -> bool) {
        for (index, word) in self.words.iter_mut().enumerate() {
            for bit in ones(*word) {
                *word ^= usize::from(!keep(index * WORD_BITS + bit)) << bit;
            }
        }
    }

    /// Keeps the documents that are in any of `sets`.
    pub fn retain_any<'a>(&mut self, sets: impl Iterator<Item = &'a FixedBitSet>) {
        let mut union = [0; WORDS];
        for set in sets {
            for (word, other) in union.iter_mut().zip(self.words_of(set.as_slice())) {
                *word |= other;
            }
        }
        for (word, other) in self.words.iter_mut().zip(union) {
            *word &= other;
        }
    }

    pub fn intersects(&self, set: &FixedBitSet) -> bool {
        let pairs = self.words.iter().zip(self.words_of(set.as_slice()));
        pairs.fold(0, |common, (word, other)| common | word & other) != 0
    }

    /// Calls `visit` with the offset and the occurrences of each document that is also in `list`.
    #[inline]
    pub fn visit(&self, list: &Postings, mut visit: impl FnMut(usize, u32)) {
        if let Some(bitmap) = &list.dense {
            let first = self.start / WORD_BITS;
            for index in ones(self.common_words(&bitmap.words)) {
                for bit in ones(self.words[index] & bitmap.words[first + index]) {
                    visit(
                        index * WORD_BITS + bit,
                        bitmap.occurrences(first + index, bit),
                    );
                }
            }
        }
        if let Some(&[start, end, ..]) = list.starts.get(self.start / WINDOW..) {
            for &(number, occurrences) in &list.sparse[start..end] {
                if self.contains(number as usize % WINDOW) {
                    visit(number as usize % WINDOW, occurrences);
                }
            }
        }
    }

    /// Returns a bit for each word of this window that has a document in common with `bitmap`.
    fn common_words(&self, bitmap: &[usize]) -> usize {
        let pairs = self.words.iter().zip(self.words_of(bitmap)).rev();
        pairs.fold(0, |bits, (word, other)| {
            bits << 1 | usize::from(word & other != 0)
        })
    }

    /// Returns the words of `bitmap` that belong to this window.
    fn words_of<'a>(&self, bitmap: &'a [usize]) -> &'a [usize] {
        let rest = bitmap.get(self.start / WORD_BITS..).unwrap_or_default();
        &rest[..rest.len().min(WORDS)]
    }
}

impl Postings {
    /// Decodes a list, and adds its documents to `documents`.
    pub fn decode(list: &[u8], documents: &mut FixedBitSet) -> Self {
        let (dense, varints) = posting_list::split(list);
        let words = documents.as_mut_slice();
        if let Some(bitmap) = &dense {
            for (word, other) in words.iter_mut().zip(&bitmap.words) {
                *word |= other;
            }
        }

        let mut sparse = Vec::with_capacity(varints.len());
        let mut starts = Vec::with_capacity(words.len() / WORDS + 2);
        for (number, occurrences) in posting_list::decode_runs(varints) {
            let position = number as usize;
            let Some(word) = words.get_mut(position / WORD_BITS) else {
                break;
            };
            *word |= 1 << (position % WORD_BITS);
            if starts.len() <= position / WINDOW {
                starts.resize(position / WINDOW + 1, sparse.len());
            }
            sparse.push((number, occurrences));
        }
        starts.push(sparse.len());
        Self {
            dense,
            sparse,
            starts,
        }
    }
}
