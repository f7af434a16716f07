//! The encoding of posting lists.
//!
//! A list has a document number once for each occurrence of its key in that document. It consists
//! of LEB128 varints, each the distance from the previous number (or from 0) plus 1. A 0 instead
//! starts over, which lets [`append`] join two lists without decoding either.

/// Separates two lists that were encoded independently.
const RESTART: u8 = 0;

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
    let mut previous = 0_u32;
    let mut varint = 0_u32;
    let mut shift = 0_u32;
    list.iter().filter_map(move |byte| {
        varint |= u32::from(byte & 0x7f).wrapping_shl(shift);
        shift = shift.wrapping_add(7);
        if byte & 0x80 > 0 {
            return None;
        }

        shift = 0;
        let distance = std::mem::take(&mut varint);
        if distance == u32::from(RESTART) {
            previous = 0;
            return None;
        }
        previous = previous.wrapping_add(distance - 1);
        Some(previous)
    })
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
}
