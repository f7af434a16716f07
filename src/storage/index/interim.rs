//! Serves reads and writes while the files of the index are replaced: see
//! `writer/compaction/renewal.rs`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::checkpoint::Checkpoint;
use super::overlay::Overlay;
use super::rows::{POSITION, SLED_SNAPSHOT};
use super::sorted::SortedFile;
use super::{Batch, Index, Visit, copy_rows};

/// An index that keeps its changes in memory, so that another thread can copy the rows below.
///
/// Only the overlay has the position. A new index therefore gets it last, and a crash before that
/// leaves an index that is rebuilt from the log.
pub struct InterimIndex {
    below: Arc<dyn Index>,
    overlay: Arc<Overlay>,
}

impl InterimIndex {
    /// Takes over from `index`, which must receive no further changes.
    pub fn over(index: Arc<dyn Index>) -> io::Result<Self> {
        let overlay = Overlay::default();
        let position = index.get(POSITION)?.map(Into::into);
        overlay.apply(&Batch::from([(POSITION.into(), position)]));
        Ok(Self {
            below: index,
            overlay: Arc::new(overlay),
        })
    }

    /// Copies the rows below to a temporary file in `directory`. The result shares the overlay.
    pub fn copy_to_file(&self, directory: &Path) -> io::Result<Self> {
        let file = SortedFile::temporary(directory, |add| {
            self.below.scan(&[], &[], &mut |key, value| {
                // Each sled database records its own snapshot.
                Ok([POSITION, SLED_SNAPSHOT].contains(&key) || add(key, value)?)
            })
        })?;
        Ok(Self {
            below: Arc::new(Checkpoint::new(file)),
            overlay: self.overlay.clone(),
        })
    }

    /// Copies the rows below to an empty index. The result shares the overlay.
    pub fn copy_to(&self, index: Arc<dyn Index>) -> io::Result<Self> {
        copy_rows(&*self.below, &*index)?;
        Ok(Self {
            below: index,
            overlay: self.overlay.clone(),
        })
    }

    /// Moves the changes so far to the index below, except for the position, and returns their
    /// number. No other index that shares the overlay may be in use.
    pub fn write_changes(&self) -> io::Result<usize> {
        let mut changes = self.overlay.changes();
        changes.remove(POSITION);
        self.below.apply(&changes)?;
        self.below.drain()?;
        self.overlay.remove(&changes);
        Ok(changes.len())
    }

    /// Writes the remaining changes and the position, after which the index below can take over.
    pub fn finish(&self) -> io::Result<()> {
        self.below.apply(&self.overlay.changes())
    }
}

impl Index for InterimIndex {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.overlay.get(key, || self.below.get(key))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let below = |visit: &mut Visit<'_>| self.below.scan(prefix, from, visit);
        self.overlay.scan(prefix, from, below, visit)
    }

    fn apply(&self, batch: &Batch) -> io::Result<()> {
        self.overlay.apply(batch);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn check(&self) -> io::Result<()> {
        self.below.check()
    }

    fn clear(&self) -> io::Result<()> {
        Err(io::Error::other("index: its files are being replaced"))
    }
}
