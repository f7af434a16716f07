//! A read-only view of a log, for replaying it while its writer has it open.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use consilience_crdt::replica::Position;

use super::files::Files;

/// Forwards reads to the wrapped files, and never changes them.
pub struct ReadOnlyFiles {
    pub files: Arc<dyn Files>,
    /// A committed position, at which the log appears to end.
    pub end: Position,
}

impl Files for ReadOnlyFiles {
    fn list(&self) -> io::Result<BTreeMap<Position, u64>> {
        let mut files = self.files.list()?;
        files.retain(|start, _| *start <= self.end);
        for (start, length) in &mut files {
            *length = (self.end - start).min(*length);
        }
        Ok(files)
    }

    fn read(&self, at: Position, buffer: &mut [u8]) -> io::Result<usize> {
        self.files.read(at, buffer)
    }

    fn free(&self) -> io::Result<u64> {
        Ok(0)
    }

    // Opening a log may start a file or truncate a torn write. Reading works without either.
    fn create(&self, _: Position) -> io::Result<()> {
        Ok(())
    }

    fn cut(&self, _: Position) -> io::Result<()> {
        Ok(())
    }

    fn delete(&self, _: Position) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn write(&self, _: Position, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}
