//! A cache for the blocks of one immutable file. When it is full, the oldest blocks are evicted.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

pub struct BlockCache<B> {
    bytes_max: usize,
    contents: Mutex<Contents<B>>,
}

struct Contents<B> {
    by_number: Vec<Option<Arc<B>>>,
    /// The number and size of each cached block, oldest first.
    queue: VecDeque<(usize, usize)>,
    bytes: usize,
}

impl<B> BlockCache<B> {
    pub fn new(bytes_max: usize) -> Self {
        let contents = Contents {
            by_number: Vec::new(),
            queue: VecDeque::new(),
            bytes: 0,
        };
        Self {
            bytes_max,
            contents: Mutex::new(contents),
        }
    }

    /// Returns a block. On a miss, `read` provides the block and its size, without holding a lock.
    pub fn get_or_read(
        &self,
        number: usize,
        read: impl FnOnce() -> io::Result<(B, usize)>,
    ) -> io::Result<Arc<B>> {
        let lock = || self.contents.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(Some(block)) = lock().by_number.get(number) {
            return Ok(block.clone());
        }

        let (block, size) = read()?;
        let block = Arc::new(block);
        let mut contents = lock();
        if contents.by_number.len() <= number {
            contents.by_number.resize(number + 1, None);
        }
        if contents.by_number[number].replace(block.clone()).is_none() {
            contents.queue.push_back((number, size));
            contents.bytes += size;
        }
        while contents.bytes > self.bytes_max
            && let Some((oldest, size)) = contents.queue.pop_front()
        {
            contents.by_number[oldest] = None;
            contents.bytes -= size;
        }
        Ok(block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_blocks_that_fit_are_kept() {
        let cache = BlockCache::new(25);
        let mut reads = Vec::new();
        for number in [7, 0, 7, 3, 0, 7, 3] {
            let block = cache.get_or_read(number, || {
                reads.push(number);
                Ok((number, 10))
            });
            assert_eq!(*block.unwrap(), number);
        }
        assert_eq!(reads, [7, 0, 3, 7]);
    }
}
