//! The index checkpoint: all index rows in one sorted file, for short-lived processes.
//!
//! Opening sled takes longer than most commands, and writes to disk. The checkpoint is read block
//! by block instead, and later log records are replayed into a memtable. Like the index, it can
//! be deleted at any time.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use consilience_crdt::replica::Position;

use super::directory::CHECKPOINT;
use super::memtable::Memtable;
use super::rows::{self, Kind, LAST_FULL_POSITION, POSITION, has_current_layout, position};
use super::sorted::{SortedFile, SortedWriter};
use super::{Index, scan_kind};
use crate::platform;
use crate::storage::binding::Binding;
use crate::storage::blocks::{Rows, has_table};
use crate::storage::log::files::Files;

/// A checkpoint file, and the changes since it was written.
pub struct Checkpoint {
    file: Arc<SortedFile>,
    memtable: Arc<Memtable>,
}

impl Checkpoint {
    /// Opens the checkpoint in an index directory.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let file = Arc::new(SortedFile::open(&directory.join(CHECKPOINT))?);
        let memtable = Arc::new(Memtable::new(file.clone()));
        Ok(Self { file, memtable })
    }

    /// The rows of the file, as an index that keeps its changes in memory.
    pub fn index(&self) -> Arc<dyn Index> {
        self.memtable.clone()
    }

    /// Writes all rows of `index` to a new checkpoint. If the index has rows that only a
    /// long-running process can handle, deletes the checkpoint instead.
    pub fn write(directory: &Path, index: &dyn Index) -> io::Result<()> {
        for kind in [Kind::Lost, Kind::Merge, Kind::Fetched] {
            let mut has_rows = false;
            scan_kind(index, kind, &mut |_, _| {
                has_rows = true;
                Ok(false)
            })?;

            if has_rows {
                return Self::delete(directory);
            }
        }

        let mut blocks = SortedWriter::new(directory)?;
        index.scan(&[], &[], &mut |key, value| {
            blocks.add(key, value).map(|()| true)
        })?;

        if !index.is_fast_path()
            && let Some(position) = index.get(POSITION)?
        {
            blocks.add(LAST_FULL_POSITION, &position)?;
        }

        blocks.finish(&directory.join(CHECKPOINT))
    }

    pub fn delete(directory: &Path) -> io::Result<()> {
        match platform::remove_file(&directory.join(CHECKPOINT)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The end of the log when a process with the full index last wrote the checkpoint. Only
    /// short-lived processes have rewritten it since.
    pub fn last_full_position(&self) -> io::Result<Position> {
        Ok(position(self.file.get(LAST_FULL_POSITION)?)?.unwrap_or(0))
    }

    pub fn blocks(&self) -> usize {
        self.file.blocks()
    }

    /// Writes the changes to `index`, and returns whether both now have the same patterns. Does
    /// nothing unless `index` was built from the same log, and is neither behind the checkpoint
    /// file nor ahead of the changes.
    ///
    /// The two may divide the episodes of a space into different rows, so changes to a space that
    /// has a table are left to a replay of the log.
    pub fn flush_to(&self, index: &dyn Index, files: &dyn Files) -> io::Result<bool> {
        let covered = position(self.file.get(POSITION)?)?..=position(self.memtable.get(POSITION)?)?;
        let can_apply = position(index.get(POSITION)?)?
            .is_some_and(|at| covered.contains(&Some(at)))
            && Binding::check(index, files)?.matches()
            && has_current_layout(index.get(POSITION)?);
        if !can_apply || self.changes_space_with_table(index)? {
            return Ok(false);
        }

        self.memtable.flush_to(index)?;
        Ok(true)
    }

    /// Whether the space of a changed pattern has a table here or in `other`.
    fn changes_space_with_table(&self, other: &dyn Index) -> io::Result<bool> {
        let changed = self.memtable.changed_keys(&[Kind::Pattern as u8]);
        let spaces = changed.iter().map(|key| rows::space_of(key));
        for space in spaces.collect::<io::Result<BTreeSet<_>>>()? {
            for index in [other, &*self.memtable] {
                if has_table(Rows::new(index, space))? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::index::{Batch, MemoryIndex};

    fn scan_rows(index: &dyn Index, prefix: &[u8], from: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.push((key.to_vec(), value.to_vec()));
            Ok(rows.len() < 1000)
        };

        index.scan(prefix, from, &mut visit).unwrap();
        rows
    }

    #[test]
    fn a_checkpoint_with_its_changes_matches_the_index() {
        let directory = tempfile::tempdir().unwrap();
        let index = MemoryIndex::default();
        let row = |number: u32, value: Option<usize>| {
            let number = (number * 7919 % 5000).to_be_bytes();
            let value = value.map(|length| vec![number[3]; length].into());
            (
                Arc::from([[Kind::Pattern as u8].as_slice(), &number].concat()),
                value,
            )
        };

        index
            .apply(&(0..5000).map(|n| row(n, Some(n as usize % 400))).collect())
            .unwrap();
        Checkpoint::write(directory.path(), &index).unwrap();
        let checkpoint = Checkpoint::open(directory.path()).unwrap();
        assert!(checkpoint.blocks() > 50);
        let checkpoint = checkpoint.index();

        // Changed, removed and new rows.
        let changes = (0..6000)
            .step_by(7)
            .map(|n| row(n, (n % 2 == 0).then_some(9)))
            .collect();
        for changes in [Batch::new(), changes] {
            index.apply(&changes).unwrap();
            checkpoint.apply(&changes).unwrap();
            for number in 0..6000 {
                let key = row(number, None).0;
                assert_eq!(checkpoint.get(&key).unwrap(), index.get(&key).unwrap());
            }

            for from in (0..6000).step_by(500) {
                let from = row(from, None).0;
                for prefix in [&[][..], &from[..4], &from] {
                    let actual = scan_rows(&*checkpoint, prefix, &from);
                    let expected = scan_rows(&index, prefix, &from);
                    assert!(actual == expected && !(prefix.is_empty() && expected.is_empty()));
                }
            }
        }
    }

    #[test]
    fn a_damaged_checkpoint_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let index = MemoryIndex::default();
        let path = directory.path().join(CHECKPOINT);
        assert!(Checkpoint::open(directory.path()).is_err());
        index
            .apply(&Batch::from([([7; 9].into(), Some([1; 99].into()))]))
            .unwrap();
        Checkpoint::write(directory.path(), &index).unwrap();
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 1;
            fs::write(&path, &damaged).unwrap();
            assert!(
                Checkpoint::open(directory.path())
                    .and_then(|checkpoint| checkpoint.index().get(&[7; 9]))
                    .is_err(),
                "{at}"
            );
            fs::write(&path, &intact[..at]).unwrap();
            assert!(
                Checkpoint::open(directory.path())
                    .and_then(|checkpoint| checkpoint.index().get(&[7; 9]))
                    .is_err(),
                "{at}"
            );
        }

        // A pending merge needs a long-running process, so there must be no checkpoint.
        index
            .apply(&Batch::from([(
                [Kind::Merge as u8; 3].into(),
                Some([1; 9].into()),
            )]))
            .unwrap();
        Checkpoint::write(directory.path(), &index).unwrap();
        assert!(!path.exists());
    }
}
