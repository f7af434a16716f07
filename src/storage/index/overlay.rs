//! Index changes in memory, on top of rows that do not receive them.

use std::io;
use std::ops::Bound;
use std::sync::Mutex;

use super::{Batch, Visit, scan_with_changes};
use crate::storage::sharing::lock;

/// The latest change of each row.
#[derive(Default)]
pub struct Overlay(Mutex<Batch>);

impl Overlay {
    /// Reads a row, with `below` if the row is unchanged.
    pub fn get(
        &self,
        key: &[u8],
        below: impl FnOnce() -> io::Result<Option<Vec<u8>>>,
    ) -> io::Result<Option<Vec<u8>>> {
        if let Some(change) = lock(&self.0).get(key) {
            return Ok(change.as_deref().map(<[u8]>::to_vec));
        }
        below()
    }

    /// Like [`Index::scan`](super::Index::scan). `below` scans the same range without the changes.
    pub fn scan(
        &self,
        prefix: &[u8],
        from: &[u8],
        below: impl FnOnce(&mut Visit<'_>) -> io::Result<()>,
        visit: &mut Visit<'_>,
    ) -> io::Result<()> {
        let bounds = (Bound::Included(from.max(prefix)), Bound::Unbounded);
        let changes: Vec<_> = lock(&self.0)
            .range::<[u8], _>(bounds)
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        scan_with_changes(below, changes, visit).map(drop)
    }

    pub fn apply(&self, batch: &Batch) {
        lock(&self.0).extend(batch.clone());
    }

    pub fn changes(&self) -> Batch {
        lock(&self.0).clone()
    }

    /// Removes changes that the rows below have received, unless a later change has replaced them.
    pub fn remove(&self, written: &Batch) {
        for (key, value) in written {
            let mut changes = lock(&self.0);
            if changes.get(key) == Some(value) {
                changes.remove(key);
            }
        }
    }
}
