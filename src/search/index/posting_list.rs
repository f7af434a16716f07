//! The encoding of posting lists.
//!
//! A list consists of LEB128 varints, each the distance from the previous document number. The
//! number before the first is -1, so no distance is 0. A 0 instead starts over at -1, which lets
//! [`append`] join two lists without decoding either.

/// Separates two lists that were encoded independently.
const RESTART: u8 = 0;

/// An encoded list of document numbers that can be extended.
#[derive(Default)]
pub struct PostingList {
    bytes: Vec<u8>,
    /// The last number plus 1.
    end: u32,
}

impl PostingList {
    /// Appends a number below `u32::MAX`, unless the list already reaches it.
    pub fn push(&mut self, number: u32) {
        if number < self.end {
            return;
        }

        let mut distance = number + 1 - self.end;
        while distance >= 0x80 {
            self.bytes.push(distance.to_le_bytes()[0] | 0x80);
            distance >>= 7;
        }
        self.bytes.push(distance.to_le_bytes()[0]);
        self.end = number + 1;
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        self.end = 0;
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
    let mut end = 0_u32;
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
            end = 0;
            return None;
        }
        end = end.wrapping_add(distance);
        Some(end.wrapping_sub(1))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_lists_decode_to_their_distinct_numbers() {
        let mut joined = Vec::new();
        for numbers in [&[0, 0, 1, 129][..], &[], &[16_383, 1 << 28, u32::MAX - 1]] {
            let mut list = PostingList::default();
            for number in numbers {
                list.push(*number);
            }
            append(&mut joined, list.as_bytes());
        }
        assert!(decode(&joined).eq([0, 1, 129, 16_383, 1 << 28, u32::MAX - 1]));
    }
}
