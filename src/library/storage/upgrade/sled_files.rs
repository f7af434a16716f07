//! Moves an index whose sled files are in the index directory itself into the first generation.
//!
//! Such a database can have large values in one piece, which copying the rows divides into parts.
//! The old files are deleted only once the generation is complete, or if they are damaged.

use std::io;
use std::path::Path;

use crate::storage::index::directory::{self, generation_of};
use crate::storage::index::sled::generation::Generation;
use crate::storage::index::sled::successor::Successor;
use crate::storage::index::{Batch, Index, MemoryIndex};
use crate::storage::panics::PanicGuard;

/// Upgrades the index in `directory`, if necessary. If the disk cannot hold a copy, leaves the
/// files as they are and returns their rows.
pub fn run(directory: &Path) -> io::Result<Option<MemoryIndex>> {
    let entries = directory::entries(directory)?;
    if !entries.iter().any(|entry| is_sled_file(entry)) {
        return Ok(None);
    }

    // A complete generation is the copy, or is newer than the files that a backup has brought back.
    if Generation::newest(directory)?.is_none()
        && let Some(old) = open(directory)?
    {
        delete_generations(directory)?;
        if let Err(error) = copy_to_disk(&old, directory) {
            delete_generations(directory)?;
            match copy_to_memory(&old) {
                Ok(rows) => {
                    tracing::warn!(%error, "cannot upgrade the index; keeping it in memory");
                    return Ok(Some(rows));
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                Err(error) => return Err(error),
            }
        }
    }

    directory::delete(directory, is_sled_file)?;
    Ok(None)
}

fn is_sled_file(entry: &Path) -> bool {
    let name = entry.file_name().unwrap_or_default().as_encoded_bytes();
    matches!(name, b"db" | b"conf" | b"blobs") || name.starts_with(b"snap.")
}

/// Returns `None` if the database is damaged.
fn open(directory: &Path) -> io::Result<Option<Generation>> {
    let guard = || {
        let directory = directory.to_owned();
        PanicGuard::new(move || drop(directory::delete(&directory, is_sled_file)))
    };
    match Generation::open_in(directory.into(), 0, guard) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        result => result.map(Some),
    }
}

fn delete_generations(directory: &Path) -> io::Result<()> {
    directory::delete(directory, |entry| generation_of(entry).is_some())
}

fn copy_to_disk(old: &Generation, directory: &Path) -> io::Result<()> {
    let mut successor = Successor::new(Generation::open(directory, 1)?);
    while successor.copy_next(old)? {}
    successor.finish().map(drop)
}

fn copy_to_memory(old: &Generation) -> io::Result<MemoryIndex> {
    let rows = MemoryIndex::default();
    old.scan(&[], &[], &mut |key, value| {
        rows.apply(&Batch::from([(key.into(), Some(value.into()))]))?;
        Ok(true)
    })?;
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::SledIndex;
    use crate::storage::index::rows::ACTIVE_CHECKSUM;
    use crate::storage::index::sled::generation::wait_until_unlocked;

    /// Too large for a page of sled, which puts it into a blob.
    static LARGE: [u8; 200_000] = [7; 200_000];

    /// Writes an index with the fingerprint of a log, and with a large value in one piece.
    fn write_old_index(directory: &Path) {
        let old = open(directory).unwrap().unwrap();
        let fingerprint = (ACTIVE_CHECKSUM.into(), Some([1].into()));
        old.apply(&Batch::from([fingerprint])).unwrap();
        let checksum = crc32fast::hash(&[&[2], LARGE.as_slice()].concat());
        old.insert_raw(&[2], [LARGE.as_slice(), &checksum.to_le_bytes()].concat());
        drop(old);
        wait_until_unlocked(directory);
    }

    fn assert_is_whole(index: &dyn Index) {
        assert!(index.get(ACTIVE_CHECKSUM).unwrap().is_some());
        assert!(index.get(&[2]).unwrap().unwrap() == LARGE);
    }

    #[test]
    fn an_upgraded_index_keeps_its_rows_and_has_no_blobs() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        write_old_index(path);
        // An interrupted copy, whose rows may be outdated.
        let stale = Batch::from([([3].into(), Some([3].into()))]);
        Generation::open(path, 1).unwrap().apply(&stale).unwrap();

        let index = SledIndex::open(path).unwrap();
        assert_is_whole(&index);
        assert_eq!(index.get(&[3]).unwrap(), None);
        assert_eq!(directory::entries(path).unwrap(), [path.join("sled-1")]);
        assert_eq!(fs::read_dir(path.join("sled-1/blobs")).unwrap().count(), 0);
    }

    #[test]
    fn files_that_a_backup_has_put_beside_a_generation_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        drop(SledIndex::open(path).unwrap());
        write_old_index(path);

        assert_eq!(SledIndex::open(path).unwrap().get(&[2]).unwrap(), None);
        assert_eq!(directory::entries(path).unwrap(), [path.join("sled-1")]);
    }
}
