//! The index interface, an ordered key-value store of small rows, and its in-memory implementation.
//! The index can always be rebuilt from the log.

pub(super) mod checkpoint;
pub(super) mod directory;
pub(super) mod memtable;
mod packed;
pub(super) mod rows;
pub(super) mod sled;
pub(super) mod sorted;

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::{Arc, Mutex};

use consilience_crdt::model::sample_size;

use self::rows::{
    ACTIVE_CHECKSUM, EPISODES, Kind, POSITION, REWRITE, SEALED_CHECKSUMS, is_of_pattern,
};
use crate::concurrency::lock;
use crate::platform::environment::{Limit, lowered};

/// Index updates by key. A `None` value deletes the row.
pub type Batch = BTreeMap<Arc<[u8]>, Option<Arc<[u8]>>>;
/// One element of a [`Batch`].
pub type Update = (Arc<[u8]>, Option<Arc<[u8]>>);

/// The key-value store behind the index. Readers on other threads do not block on batches.
pub trait Index: Send + Sync {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;
    /// Visits the rows whose key starts with `prefix`, in key order from `from`, until `visit`
    /// returns `false`.
    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()>;
    /// Applies `batch` in key order. A crash preserves a prefix of the updates.
    fn apply(&self, batch: &Batch) -> io::Result<()>;
    /// Starts to write back buffered batches, without waiting for them.
    fn start_drain(&self) {}

    /// Waits until buffered batches have been written back, without making them durable.
    fn drain(&self) -> io::Result<()> {
        Ok(())
    }

    /// The number of completed write-backs since the index was opened or cleared.
    #[cfg(feature = "internals")]
    fn write_backs(&self) -> u64 {
        0
    }

    /// Makes all earlier batches durable.
    fn sync(&self) -> io::Result<()>;
    /// Fails if a write has failed, possibly in the background. The index must then be cleared.
    fn check(&self) -> io::Result<()> {
        Ok(())
    }

    /// Removes all rows, including damaged ones.
    fn clear(&self) -> io::Result<()>;
    /// Whether this index serves the fast open path, on which replicas skip expensive loading: see
    /// `checkpoint.rs`.
    fn is_fast_path(&self) -> bool {
        false
    }

    /// Whether the index has no files, so that [`Index::clear`] deletes none.
    fn is_in_memory(&self) -> bool {
        false
    }

    /// The sizes at which patterns are divided. Any limits can read what others have written.
    fn block_limits(&self) -> BlockLimits {
        BlockLimits::current()
    }
}

/// The sizes at which patterns are divided into blocks: see `blocks.rs`.
#[derive(Clone, Copy, Debug)]
pub struct BlockLimits {
    /// A pattern whose entries take fewer bytes of memory is stored in one row.
    pub pattern_min: usize,
    /// The most pairs in a block, and the most records in a row of the table.
    pub block_max: usize,
    /// The fewest episodes in a sample that does not have all.
    pub sample: usize,
}

impl BlockLimits {
    /// About 20 entries or 100 episodes, which take microseconds to rewrite.
    const PATTERN_MIN: usize = 8 * 1024;
    /// sled reads and rewrites up to 16 rows at a time, so larger rows add I/O to an update.
    /// Smaller ones save no CPU time, and take more disk space.
    const BLOCK_MAX: usize = 32;

    fn current() -> Self {
        Self {
            pattern_min: lowered(Limit::SmallPattern).unwrap_or(Self::PATTERN_MIN),
            block_max: lowered(Limit::Block).unwrap_or(Self::BLOCK_MAX),
            sample: sample_size(),
        }
    }
}

/// The number of rows that a scan copies after a page of `rows`. Pages start with one row, because
/// the lookup of a block needs no more.
fn next_page_rows(rows: usize) -> usize {
    (4 * rows).min(256)
}

/// A scan callback. Takes the key and value of a row, and returns whether to continue.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<bool> + 'a;

/// Visits the rows of `kind` in all spaces, without the rows of episodes.
pub(super) fn scan_kind(index: &dyn Index, kind: Kind, visit: &mut Visit<'_>) -> io::Result<()> {
    let end = rows::key(kind, u16::MAX, &[]);
    index.scan(&[kind as u8], &rows::key(kind, 0, &[]), &mut |key, row| {
        Ok(*key < *end && visit(key, row)?)
    })
}

/// Visits the rows of `scan` as if `changes` had been applied to them. Both must be in key order.
/// Returns `false` if `visit` has ended the scan.
pub(super) fn scan_with_changes(
    scan: impl FnOnce(&mut Visit<'_>) -> io::Result<()>,
    changes: impl IntoIterator<Item = Update>,
    visit: &mut Visit<'_>,
) -> io::Result<bool> {
    let mut changes = changes.into_iter().peekable();
    let mut has_more = true;

    // A row without a value has been removed.
    let mut visit = |key: &[u8], value: Option<&[u8]>| {
        if has_more && let Some(value) = value {
            has_more = visit(key, value)?;
        }

        Ok(has_more)
    };

    scan(&mut |key, value| {
        while let Some((new, value)) = changes.next_if(|(new, _)| **new < *key) {
            if !visit(&new, value.as_deref())? {
                return Ok(false);
            }
        }

        match changes.next_if(|(changed, _)| **changed == *key) {
            Some((_, update)) => visit(key, update.as_deref()),
            None => visit(key, Some(value)),
        }
    })?;

    for (key, value) in changes {
        if !visit(&key, value.as_deref())? {
            break;
        }
    }
    Ok(has_more)
}

/// Whether a batch has only the rows that events and new spaces produce. Such batches can be
/// combined into one, whereas any other may depend on the order of commits.
fn can_coalesce(batch: &Batch) -> bool {
    batch.iter().all(|(key, value)| {
        let is_kind = |kind: Kind| key.first() == Some(&(kind as u8));
        // Removing the position invalidates the index, so that has to precede later rows.
        let is_progress = || {
            value.is_some()
                && [POSITION, REWRITE, ACTIVE_CHECKSUM, SEALED_CHECKSUMS].contains(&&**key)
        };
        // If a crash loses the row of a new space, the replay finds its start record.
        let is_space = is_kind(Kind::Space) && value.is_some();
        is_of_pattern(key) || is_kind(Kind::Events) || is_space || is_progress()
    })
}

/// If a commit restores lost patterns, takes the deletions of their loss records out of its batch,
/// along with all rows after the patterns. The caller must apply them afterwards.
///
/// In key order, a crash could delete a loss record before the pattern is back. The repeated merge
/// would then take the missing entries for removed.
pub(super) fn split_off_restorations(batch: &mut Batch) -> Option<Batch> {
    let loss_records = (
        Bound::Excluded([Kind::Lost as u8].as_slice()),
        Bound::Excluded(EPISODES),
    );
    let deletions = batch
        .range::<[u8], _>(loss_records)
        .filter(|(_, row)| row.is_none());
    let mut rest: Batch = deletions.map(|(key, _)| (key.clone(), None)).collect();
    if rest.is_empty() {
        return None;
    }

    batch.retain(|key, _| !rest.contains_key(key));
    rest.append(&mut batch.split_off([Kind::Events as u8].as_slice()));
    Some(rest)
}

/// The total length of the keys and values in a batch.
fn batch_bytes(batch: &Batch) -> usize {
    let values = batch.values().flatten();
    batch.keys().chain(values).map(|bytes| bytes.len()).sum()
}

/// An in-memory index. Clones share the same rows.
#[derive(Clone, Debug, Default)]
pub struct MemoryIndex(Arc<Mutex<Rows>>);

type Rows = BTreeMap<Arc<[u8]>, Arc<[u8]>>;

impl Index for MemoryIndex {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(lock(&self.0).get(key).map(|value| value.to_vec()))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let mut page_rows = 1;
        let mut from = Arc::<[u8]>::from(from.max(prefix));
        loop {
            // Copy one page at a time, so that the lock is not held while `visit` runs.
            let copy = |(key, value)| (Arc::clone(key), Arc::clone(value));
            let page: Vec<_> = lock(&self.0)
                .range(from..)
                .take_while(|(key, _)| key.starts_with(prefix))
                .take(page_rows)
                .map(copy)
                .collect();
            for (key, value) in &page {
                if !visit(key, value)? {
                    return Ok(());
                }
            }

            let Some((last, _)) = page.get(page_rows - 1) else {
                return Ok(());
            };

            from = [&**last, &[0]].concat().into();
            page_rows = next_page_rows(page_rows);
        }
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        let mut rows = lock(&self.0);
        for (key, value) in batch {
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn clear(&self) -> io::Result<()> {
        lock(&self.0).clear();
        Ok(())
    }

    fn is_in_memory(&self) -> bool {
        true
    }
}
