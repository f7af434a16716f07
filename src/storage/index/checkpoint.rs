//! The index checkpoint: all index rows in one sorted file, for short-lived processes.
//!
//! Opening sled takes longer than most commands, and writes to disk. The checkpoint is read block
//! by block instead, and later log records are replayed into an in-memory overlay. Like the index,
//! it can be deleted at any time.

use std::io;
use std::path::Path;

use super::overlay::Overlay;
use super::rows::{Kind, LAST_FULL_POSITION, POSITION, damaged, position};
use super::sorted::{SortedFile, SortedWriter};
use super::{Batch, Index, Visit};
use crate::platform;
use crate::replica::Position;
use crate::storage::binding::Binding;
use crate::storage::log::files::Files;

/// File name of the checkpoint, in the index directory.
const NAME: &str = "table";

/// A checkpoint file, with an in-memory overlay of the changes since it was written.
pub struct Checkpoint {
    file: SortedFile,
    overlay: Overlay,
}

impl Checkpoint {
    /// Opens the checkpoint in an index directory.
    pub fn open(directory: &Path) -> io::Result<Self> {
        SortedFile::open(&directory.join(NAME)).map(Self::new)
    }

    pub fn new(file: SortedFile) -> Self {
        Self {
            file,
            overlay: Overlay::default(),
        }
    }

    /// Writes all rows of `index` to a new checkpoint. If the index has rows that only a
    /// long-running process can handle, deletes the checkpoint instead.
    pub fn write(directory: &Path, index: &dyn Index) -> io::Result<()> {
        for kind in [Kind::Lost, Kind::Merge, Kind::Fetched] {
            let mut has_rows = false;
            index.scan(&[kind as u8], &[], &mut |_, _| {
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

        blocks.finish(&directory.join(NAME))
    }

    pub fn delete(directory: &Path) -> io::Result<()> {
        match platform::remove_file(&directory.join(NAME)) {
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

    /// Applies the overlay to `index`, and returns whether both now have the same rows. Does
    /// nothing unless `index` was built from the same log, and is neither behind the checkpoint
    /// file nor ahead of the overlay.
    pub fn apply_overlay_to(&self, index: &dyn Index, files: &dyn Files) -> io::Result<bool> {
        let covered = position(self.file.get(POSITION)?)?..=position(self.get(POSITION)?)?;
        let can_apply = position(index.get(POSITION)?)?
            .is_some_and(|at| covered.contains(&Some(at)))
            && Binding::check(index, files)?.matches();
        if can_apply {
            index.apply(&self.overlay.changes())?;
        }

        Ok(can_apply)
    }
}

impl Index for Checkpoint {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.overlay.get(key, || self.file.get(key))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let scan_file = |visit: &mut Visit<'_>| {
            self.file.scan(from.max(prefix), &mut |key, value| {
                Ok(key.starts_with(prefix) && visit(key, value)?)
            })
        };
        self.overlay.scan(prefix, from, scan_file, visit)
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        self.overlay.apply(batch);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn clear(&self) -> io::Result<()> {
        Err(damaged("the checkpoint does not match the log"))
    }

    fn is_fast_path(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use std::sync::Arc;

    use super::*;
    use crate::storage::index::MemoryIndex;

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
    fn a_checkpoint_with_its_overlay_matches_the_index() {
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
                    let actual = scan_rows(&checkpoint, prefix, &from);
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
        let path = directory.path().join(NAME);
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
                    .and_then(|checkpoint| checkpoint.get(&[7; 9]))
                    .is_err(),
                "{at}"
            );
            fs::write(&path, &intact[..at]).unwrap();
            assert!(
                Checkpoint::open(directory.path())
                    .and_then(|checkpoint| checkpoint.get(&[7; 9]))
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
