//! The encoding of posting lists.
//!
//! A list has a document number once for each occurrence of its key in that document. It consists
//! of LEB128 varints, each the distance from the previous number (or from 0) plus 1. A 0 instead
//! starts over, which lets [`append`] join two lists without decoding either.

use std::iter;

/// Separates two lists that were encoded independently.
const RESTART: u8 = 0;
/// The encoding of a number that equals the previous one.
const REPEAT: u8 = 1;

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
}

/// Appends an encoded list with higher numbers. Appending to an empty list copies `later` as it is.
pub fn append(list: &mut Vec<u8>, later: &[u8]) {
    if !list.is_empty() {
        list.push(RESTART);
    }
    list.extend_from_slice(later);
}

/// Returns the document numbers of an encoded list.
pub fn decode(list: &[u8]) -> impl Iterator<Item = u32> {
    decode_runs(list).flat_map(|(number, count)| iter::repeat_n(number, count))
}

/// Returns each document number of an encoded list once, with the number of its occurrences.
pub fn decode_runs(mut list: &[u8]) -> impl Iterator<Item = (u32, usize)> {
    let mut number = 0_u32;
    iter::from_fn(move || {
        let mut distance = take_varint(&mut list)?;
        while distance == u32::from(RESTART) {
            number = 0;
            distance = take_varint(&mut list)?;
        }
        number = number.wrapping_add(distance - 1);

        let repeats = count_repeats(list);
        list = &list[repeats..];
        Some((number, 1 + repeats))
    })
}

/// Counts the [`REPEAT`] bytes at the start of `list`. Compares 16 at a time, because a branch for
/// each would be mispredicted in most documents that have a frequent word.
fn count_repeats(list: &[u8]) -> usize {
    let mut count = 0;
    while let Some(chunk) = list[count..].first_chunk() {
        let difference = u128::from_le_bytes(*chunk) ^ u128::from_le_bytes([REPEAT; 16]);
        count += difference.trailing_zeros() as usize / 8;
        if difference != 0 {
            return count;
        }
    }
    count
        + list[count..]
            .iter()
            .take_while(|byte| **byte == REPEAT)
            .count()
}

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
        assert!(decode(&joined).eq([0, 0, 1, 129, 16_383, 1 << 28, u32::MAX - 1]));
    }

    #[test]
    fn runs_of_any_length_are_counted() {
        let runs: Vec<(u32, usize)> = (0..).step_by(127).zip(1..40).collect();
        let mut list = PostingList::default();
        for (number, count) in &runs {
            (0..*count).for_each(|_| list.push(*number));
        }
        assert!(decode_runs(list.as_bytes()).eq(runs));
    }
}
