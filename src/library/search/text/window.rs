//! Reads posting lists one window at a time. A window is a range of document numbers that is small
//! enough for its scores to stay in the processor's cache.

use std::ops::Range;

use fixedbitset::FixedBitSet;

use crate::search::index::bitmap::{Bitmap, WORD_BITS, ones};
use crate::search::index::posting_list;

/// The `usize` words of a window's bitmap. At most `usize::BITS`, so that one mask covers them.
/// Unit tests use few, so that small indexes have many windows.
const WORDS: usize = if cfg!(test) { 2 } else { WORD_BITS };
/// The document numbers in a window.
pub const WINDOW: usize = WORDS * WORD_BITS;

/// A set of documents in one window.
pub struct Window {
    /// The first document number, a multiple of [`WINDOW`].
    pub start: usize,
    words: [usize; WORDS],
}

/// The posting lists of all forms of a term, arranged by window. Time and memory are linear in
/// the postings, even if a term has a million forms.
pub struct Postings {
    /// The documents that have any form.
    pub documents: FixedBitSet,
    /// For each window, the forms that can occur in it, each with its match strength.
    by_window: Vec<Vec<(f32, Part)>>,
    bitmaps: Vec<Bitmap>,
    /// Lists of document numbers with their occurrences.
    sparse: Vec<Vec<(u32, u32)>>,
}

/// Where [`Postings`] has the postings of one form in one window.
enum Part {
    Bitmap(usize),
    Sparse(usize, Range<usize>),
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

    /// Calls `visit` with the offset, the strength and the occurrences of each form in each
    /// document, in the order in which the forms were added.
    #[inline]
    pub fn visit(&self, postings: &Postings, mut visit: impl FnMut(usize, f32, u32)) {
        let first = self.start / WORD_BITS;
        for (strength, part) in &postings.by_window[self.start / WINDOW] {
            match part {
                Part::Bitmap(position) => {
                    let bitmap = &postings.bitmaps[*position];
                    for index in ones(self.common_words(&bitmap.words)) {
                        for bit in ones(self.words[index] & bitmap.words[first + index]) {
                            let occurrences = bitmap.occurrences(first + index, bit);
                            visit(index * WORD_BITS + bit, *strength, occurrences);
                        }
                    }
                }
                Part::Sparse(position, range) => {
                    for &(number, occurrences) in &postings.sparse[*position][range.clone()] {
                        let offset = number as usize % WINDOW;
                        if self.contains(offset) {
                            visit(offset, *strength, occurrences);
                        }
                    }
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
    /// Creates empty postings for an index with this many document numbers.
    pub fn new(numbers: usize) -> Self {
        Self {
            documents: FixedBitSet::with_capacity(numbers),
            by_window: (0..numbers.div_ceil(WINDOW)).map(|_| Vec::new()).collect(),
            bitmaps: Vec::new(),
            sparse: Vec::new(),
        }
    }

    /// Adds the encoded posting list of one form.
    pub fn add(&mut self, strength: f32, list: &[u8]) {
        let (bitmap, varints) = posting_list::split(list);
        let words = self.documents.as_mut_slice();
        if let Some(bitmap) = bitmap {
            for (word, other) in words.iter_mut().zip(&bitmap.words) {
                *word |= other;
            }
            for parts in self
                .by_window
                .iter_mut()
                .take(bitmap.words.len().div_ceil(WORDS))
            {
                parts.push((strength, Part::Bitmap(self.bitmaps.len())));
            }
            self.bitmaps.push(bitmap);
        }

        let mut sparse = Vec::with_capacity(varints.len());
        let mut end_part = |window: usize, range: Range<usize>| {
            if !range.is_empty() {
                self.by_window[window].push((strength, Part::Sparse(self.sparse.len(), range)));
            }
        };
        let mut window = 0;
        let mut start = 0;
        for (number, occurrences) in posting_list::decode_runs(varints) {
            let position = number as usize;
            let Some(word) = words.get_mut(position / WORD_BITS) else {
                break;
            };
            *word |= 1 << (position % WORD_BITS);
            if position / WINDOW != window {
                end_part(window, start..sparse.len());
                window = position / WINDOW;
                start = sparse.len();
            }
            sparse.push((number, occurrences));
        }
        end_part(window, start..sparse.len());
        self.sparse.push(sparse);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rare_form_costs_nothing_in_other_windows() {
        let mut postings = Postings::new(10_000);
        for number in 0..10_000 {
            let mut list = posting_list::PostingList::default();
            list.push(number);
            postings.add(0.2, list.as_bytes());
        }
        assert!(postings.documents.is_full());
        assert_eq!(postings.by_window.iter().flatten().count(), 10_000);
    }
}
