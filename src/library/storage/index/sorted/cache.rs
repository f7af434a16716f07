//! Caches the blocks of immutable files.
//!
//! All files of a process share one memory limit, above which the oldest blocks are evicted. Each
//! file owns its blocks, so erased data does not stay in the cache after its file is closed.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, Weak};

use super::block::HashedBlock;
use crate::concurrency::lock;

/// Enough for the stored fields of a search index with most of a million texts.
const BYTES_MAX: usize = 32 << 20;

static QUEUE: Mutex<Queue> = Mutex::new(Queue::new());

/// The cached blocks of one file.
#[derive(Default)]
pub struct BlockCache(Arc<Blocks>);

/// Indexed by block number.
type Blocks = Mutex<Vec<Option<Arc<HashedBlock>>>>;

/// The order of eviction.
struct Queue {
    /// The file, number and size of each block, oldest first.
    entries: VecDeque<(Weak<Blocks>, usize, usize)>,
    bytes: usize,
}

impl BlockCache {
    /// Returns a block. On a miss, `read` is called without holding a lock.
    pub fn get_or_read(
        &self,
        number: usize,
        read: impl FnOnce() -> io::Result<HashedBlock>,
    ) -> io::Result<Arc<HashedBlock>> {
        if let Some(Some(block)) = lock(&self.0).get(number) {
            return Ok(block.clone());
        }

        let block = Arc::new(read()?);
        lock(&QUEUE).insert(self, number, block.clone());
        Ok(block)
    }
}

impl Queue {
    const fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
        }
    }

    fn insert(&mut self, file: &BlockCache, number: usize, block: Arc<HashedBlock>) {
        self.entries
            .push_back((Arc::downgrade(&file.0), number, block.size()));
        self.bytes += block.size();
        {
            let mut blocks = lock(&file.0);
            if blocks.len() <= number {
                blocks.resize(number + 1, None);
            }
            blocks[number] = Some(block);
        }

        while self.bytes > BYTES_MAX
            && let Some((file, oldest, size)) = self.entries.pop_front()
        {
            self.bytes -= size;
            if let Some(blocks) = file.upgrade() {
                lock(&blocks)[oldest] = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_share_the_limit_and_free_their_blocks() {
        let block = Arc::new(HashedBlock::new(vec![u8::MAX; BYTES_MAX / 3]).unwrap());
        let files: [BlockCache; 3] = Default::default();
        let mut queue = Queue::new();
        for file in &files {
            queue.insert(file, 7, block.clone());
        }

        let miss = || Err(io::ErrorKind::NotFound.into());
        let hits = files.map(|file| file.get_or_read(7, miss).is_ok());
        assert_eq!(hits, [false, true, true]);
        assert_eq!(Arc::strong_count(&block), 1);
    }
}
