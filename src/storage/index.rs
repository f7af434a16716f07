//! The index interface, an ordered key-value store of small rows, and its in-memory implementation.
//! The index can always be rebuilt from the log.

pub(super) mod checkpoint;
pub(super) mod deltas;
pub(super) mod directory;
pub(super) mod memtable;
mod packed;
pub(super) mod rows;
pub(super) mod sled;
pub(super) mod sorted;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use self::rows::{ACTIVE_CHECKSUM, Kind, POSITION, REWRITE, SEALED_CHECKSUMS};
use super::sharing::lock;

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
}

/// A scan callback. Takes the key and value of a row, and returns whether to continue.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<bool> + 'a;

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
            visit(&new, value.as_deref())?;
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
        is_kind(Kind::Pattern) || is_kind(Kind::Events) || is_space || is_progress()
    })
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
        const PAGE: usize = 256;
        let mut from = Arc::<[u8]>::from(from.max(prefix));
        loop {
            // Copy one page at a time, so that the lock is not held while `visit` runs.
            let copy = |(key, value)| (Arc::clone(key), Arc::clone(value));
            let page: Vec<_> = lock(&self.0)
                .range(from..)
                .take_while(|(key, _)| key.starts_with(prefix))
                .take(PAGE)
                .map(copy)
                .collect();
            for (key, value) in &page {
                if !visit(key, value)? {
                    return Ok(());
                }
            }

            let Some((last, _)) = page.get(PAGE - 1) else {
                return Ok(());
            };

            from = [&**last, &[0]].concat().into();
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
