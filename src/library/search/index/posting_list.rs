//! The encoding of posting lists.
//!
//! A list has a document number once for each occurrence of its key in that document. It consists
//! of LEB128 varints, each the distance from the previous number (or from 0) plus 1. A 0 instead
//! starts over, which lets [`append`] join two lists without decoding either.
//!
//! In the index file, a dense list is a 0 followed by a [`Bitmap`]. Varints can be appended to it.

use std::borrow::Cow;
use std::iter;

use itertools::Either;

use super::bitmap::Bitmap;

/// Separates two lists that were encoded independently.
const RESTART: u8 = 0;
/// The encoding of a number that equals the previous one.
const REPEAT: u8 = 1;
/// The first byte of a dense list. No other list starts with it.
const DENSE: u8 = RESTART;
/// A list is dense if it has at least 1 in this many of the numbers up to its last. The bitmap then
/// takes about 4 bytes per posting at most.
const DENSE_GAP_MAX: usize = 32;
/// A shorter list is decoded too quickly to need a bitmap.
const DENSE_BYTES_MIN: usize = 64;

/// An encoded list of document numbers that can be extended.
#[derive(Default)]
pub struct PostingList {
    bytes: Vec<u8>,
    last: u32,
}

impl PostingList {
    /// Appends a number that is below `u32::MAX`, and not below the last one.
    pub fn push(&mut self, number: u32) {
        let mut distance = number + 1 - self.last;
        while distance >= 0x80 {
            self.bytes.push(distance.to_le_bytes()[0] | 0x80);
            distance >>= 7;
        }
        self.bytes.push(distance.to_le_bytes()[0]);
        self.last = number;
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        self.last = 0;
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the encoding for the index file. The result cannot be appended to another list.
    pub fn to_saved(&self) -> Cow<'_, [u8]> {
        let dense_min = self.last as usize / DENSE_GAP_MAX;
        if self.bytes.len() >= dense_min.max(DENSE_BYTES_MIN) {
            let postings: Vec<_> = decode_runs(&self.bytes).collect();
            if postings.len() >= dense_min {
                let mut bytes = vec![DENSE];
                Bitmap::encode(&postings, &mut bytes);
                return bytes.into();
            }
        }
        self.as_bytes().into()
    }
}

/// Appends an encoded list with higher numbers. Appending to an empty list copies `later` as it is.
pub fn append(list: &mut Vec<u8>, later: &[u8]) {
    if !list.is_empty() {
        debug_assert_ne!(later.first(), Some(&DENSE));
        list.push(RESTART);
    }
    list.extend_from_slice(later);
}

/// Returns each document number of an encoded list once, with the number of its occurrences.
pub fn decode(list: &[u8]) -> impl Iterator<Item = (u32, u32)> {
    match split(list) {
        (Some(bitmap), varints) => Either::Left(bitmap.into_postings().chain(decode_runs(varints))),
        (None, varints) => Either::Right(decode_runs(varints)),
    }
}

/// Returns the bitmap of an encoded list, if it has one, and its varints.
pub fn split(list: &[u8]) -> (Option<Bitmap>, &[u8]) {
    match list.strip_prefix(&[DENSE]).and_then(Bitmap::decode) {
        Some((bitmap, varints)) => (Some(bitmap), varints),
        None => (None, list),
    }
}

/// Like [`decode`], for a list without a bitmap.
pub fn decode_runs(mut list: &[u8]) -> impl Iterator<Item = (u32, u32)> {
    let mut number = 0_u32;
    iter::from_fn(move || {
        let mut distance = take_varint(&mut list)?;
        while distance == u32::from(RESTART) {
            number = 0;
            distance = take_varint(&mut list)?;
        }
        number = number.wrapping_add(distance - 1);

        let mut occurrences = 1;
        while let [REPEAT, rest @ ..] = list {
            occurrences += 1;
            list = rest;
        }
        Some((number, occurrences))
    })
}

#[inline]
fn take_varint(list: &mut &[u8]) -> Option<u32> {
    let mut varint = 0_u32;
    let mut shift = 0_u32;
    loop {
        let byte = list.split_off_first()?;
        varint |= u32::from(byte & 0x7f).wrapping_shl(shift);
        if byte & 0x80 == 0 {
            return Some(varint);
        }
        shift = shift.wrapping_add(7);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers_of(list: &[u8]) -> impl Iterator<Item = u32> {
        decode(list).flat_map(|(number, count)| iter::repeat_n(number, count as usize))
    }

    #[test]
    fn joined_lists_decode_to_their_numbers() {
        let mut joined = Vec::new();
        for numbers in [&[0, 0, 1, 129][..], &[], &[16_383, 1 << 28, u32::MAX - 1]] {
            let mut list = PostingList::default();
            for number in numbers {
                list.push(*number);
            }
            append(&mut joined, list.as_bytes());
        }
        assert!(numbers_of(&joined).eq([0, 0, 1, 129, 16_383, 1 << 28, u32::MAX - 1]));
    }

    #[test]
    fn runs_of_any_length_are_counted() {
        let runs: Vec<(u32, u32)> = (0..).step_by(127).zip(1..40).collect();
        let mut list = PostingList::default();
        for (number, count) in &runs {
            (0..*count).for_each(|_| list.push(*number));
        }
        assert!(decode_runs(list.as_bytes()).eq(runs));
    }

    #[test]
    fn a_dense_list_keeps_its_occurrences_and_can_be_extended() {
        for most in [1, 2, 3, 256, 257, 70_000] {
            let count = |number| {
                if number == 63 {
                    most
                } else {
                    1 + number % 5 % most
                }
            };
            let runs = (0..400)
                .step_by(3)
                .map(|number| vec![number; count(number) as usize]);
            let mut numbers: Vec<u32> = runs.flatten().collect();
            let mut list = PostingList::default();
            numbers.iter().for_each(|number| list.push(*number));
            let mut saved = list.to_saved().into_owned();
            assert!(matches!(split(&saved), (Some(_), [])));

            list.clear();
            list.push(9000);
            numbers.push(9000);
            append(&mut saved, list.as_bytes());
            assert!(numbers_of(&saved).eq(numbers));
        }
    }
}
