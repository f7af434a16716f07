//! An immutable sorted set of byte strings of equal width.
//!
//! The records are concatenated in **chunks**. An insertion or a removal copies one chunk, and
//! shares the others with the earlier set. No chunk is empty.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::model::pattern::limits::PackingLimits;

pub struct Records {
    /// The bytes of one record, at least 1.
    width: usize,
    chunks: Vec<Arc<[u8]>>,
}

impl Records {
    pub fn new(width: usize) -> Self {
        debug_assert!(width > 0);
        Self {
            width,
            chunks: Vec::new(),
        }
    }

    pub fn width(&self) -> usize {
        self.width
    }

    pub fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum::<usize>() / self.width
    }

    /// Iterates in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.chunks
            .iter()
            .flat_map(|chunk| chunk.chunks_exact(self.width))
    }

    pub fn contains(&self, record: &[u8]) -> bool {
        let count = self
            .chunks
            .partition_point(|chunk| chunk[..self.width] <= *record);
        matches!(self.chunks[..count].last(), Some(chunk) if search(chunk, record).is_ok())
    }

    /// Returns the union with `new`, whose records are sorted, distinct and concatenated.
    pub fn with(&self, new: &[u8]) -> Self {
        if self.chunks.is_empty() {
            let mut all = Self::new(self.width);
            all.append(new);
            return all;
        }
        self.edited(new, |chunk, new| self.merge(chunk, new))
    }

    /// Returns a copy without `removed`, whose records are sorted, distinct and concatenated.
    pub fn without(&self, removed: &[u8]) -> Self {
        self.edited(removed, |chunk, removed| self.subtract(chunk, removed))
    }

    /// Returns a copy in which `edit` has replaced each chunk whose range has some of `records`.
    fn edited(&self, mut records: &[u8], edit: impl Fn(&[u8], &[u8]) -> Vec<u8>) -> Self {
        debug_assert!(records.chunks(self.width).is_sorted_by(|a, b| a < b));
        let mut edited = Self::new(self.width);
        edited.chunks.reserve_exact(self.chunks.len());
        for (index, chunk) in self.chunks.iter().enumerate() {
            let (Ok(end) | Err(end)) = match self.chunks.get(index + 1) {
                Some(next) => search(records, &next[..self.width]),
                None => Ok(records.len()),
            };
            if end == 0 {
                edited.chunks.push(chunk.clone());
            } else {
                edited.append(&edit(chunk, &records[..end]));
            }
            records = &records[end..];
        }
        edited
    }

    fn subtract(&self, mut old: &[u8], removed: &[u8]) -> Vec<u8> {
        let mut rest = Vec::with_capacity(old.len());
        for record in removed.chunks_exact(self.width) {
            if let Ok(offset) = search(old, record) {
                rest.extend_from_slice(&old[..offset]);
                old = &old[offset + self.width..];
            }
        }
        rest.extend_from_slice(old);
        rest
    }

    fn merge(&self, mut old: &[u8], new: &[u8]) -> Vec<u8> {
        let mut merged = Vec::with_capacity(old.len() + new.len());
        for record in new.chunks_exact(self.width) {
            if let Err(offset) = search(old, record) {
                merged.extend_from_slice(&old[..offset]);
                merged.extend_from_slice(record);
                old = &old[offset..];
            }
        }
        merged.extend_from_slice(old);
        merged
    }

    /// Appends records, in chunks of about equal size.
    fn append(&mut self, records: &[u8]) {
        if records.is_empty() {
            return;
        }
        let count = records.len() / self.width;
        let chunk_count = count.div_ceil(PackingLimits::current().chunk);
        let chunks = records.chunks(count.div_ceil(chunk_count) * self.width);
        self.chunks.extend(chunks.map(Arc::from));
    }
}

/// Ignores where the chunks end, which depends on the order of insertions.
impl PartialEq for Records {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

/// Like [`slice::binary_search`] for concatenated records, but returns an offset in bytes.
fn search(records: &[u8], record: &[u8]) -> Result<usize, usize> {
    let width = record.len();
    let mut range = 0..records.len() / width;
    while !range.is_empty() {
        let middle = usize::midpoint(range.start, range.end);
        match records[middle * width..][..width].cmp(record) {
            Ordering::Less => range.start = middle + 1,
            Ordering::Equal => return Ok(middle * width),
            Ordering::Greater => range.end = middle,
        }
    }
    Err(range.start * width)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_insertion_shares_all_chunks_but_one() {
        let even: Vec<u8> = (0..100).step_by(2).collect();
        let old = Records::new(1).with(&even);
        let new = old.with(&[51]);

        let copied = old
            .chunks
            .iter()
            .filter(|chunk| Arc::strong_count(chunk) == 1);
        assert_eq!(
            copied.map(|chunk| chunk.len()).sum::<usize>(),
            PackingLimits::DEFAULT.chunk
        );
        assert!(new.contains(&[51]) && !old.contains(&[51]));
    }
}
