//! The files in the index directory of a store, all of which are derived from the log.
//!
//! ```text
//! sled-N/        generation N of the index: see `sled.rs`
//! table          the checkpoint
//! search-HASH    the search index of a space
//! cache-HASH/    an application's caches of a space
//! ```

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::{fs, io};

use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::{digest, read};
use consilience_crdt::replica::Position;

use super::sorted::SortedFile;
use crate::platform;
use crate::storage::log::fingerprint::Fingerprint;

pub(super) const CHECKPOINT: &str = "table";
const CACHE: &str = "cache-";
const GENERATION: &str = "sled-";
const SEARCH_INDEX: &str = "search-";
/// The key of the row in a search index with the [`Fingerprint`] of the log that it was built from.
pub const SEARCH_FINGERPRINT: &[u8] = &[0, 0];

/// Returns the path of a space's search index.
pub fn search_index_path(directory: &Path, space: &SpaceName) -> PathBuf {
    let hash = digest(space.as_str().as_bytes());
    directory.join(format!("{SEARCH_INDEX}{hash}"))
}

/// Returns the directory for an application's caches of a space.
pub fn cache_directory(directory: &Path, space: &SpaceName) -> PathBuf {
    directory.join(format!("{CACHE}{}", digest(space.as_str().as_bytes())))
}

/// Returns the directory with sled's files for a generation.
pub(super) fn generation_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{GENERATION}{number}"))
}

/// Returns the generation that an entry of the index directory belongs to, if any.
pub(in crate::storage) fn generation_of(entry: &Path) -> Option<u64> {
    let digits = name(entry).strip_prefix(GENERATION)?;
    let number: NonZeroU32 = digits.parse().ok()?;
    (number.to_string() == digits).then_some(number.get().into())
}

/// Whether an entry is still being written, or was left unfinished by a crash.
pub(super) fn is_temporary(entry: &Path) -> bool {
    name(entry).starts_with(".tmp")
}

pub(super) fn is_cache(entry: &Path) -> bool {
    name(entry).starts_with(CACHE)
}

fn name(entry: &Path) -> &str {
    let name = entry.file_name().unwrap_or_default();
    name.to_str().unwrap_or_default()
}

/// Lists a directory, which may be missing.
pub(in crate::storage) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Deletes the selected files and subdirectories.
pub(in crate::storage) fn delete(
    directory: &Path,
    is_selected: impl Fn(&Path) -> bool,
) -> io::Result<()> {
    // Another thread can rename a temporary file after it was listed. The second round finds it.
    for _ in 0..2 {
        for entry in entries(directory)?
            .iter()
            .filter(|entry| is_selected(entry))
        {
            let deleted = if entry.is_dir() {
                platform::remove_dir_all(entry)
            } else {
                platform::remove_file(entry)
            };
            match deleted {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result?,
            }
        }
    }
    Ok(())
}

/// Deletes the search indexes that no process can open any more, because the log now starts after
/// their fingerprints.
pub fn delete_outdated_search_indexes(directory: &Path, log_start: Position) -> io::Result<()> {
    let fingerprint = |entry: &Path| -> Option<Fingerprint> {
        let file = SortedFile::open(entry).ok()?;
        read(&file.get(SEARCH_FINGERPRINT).ok()??).ok()
    };
    delete(directory, |entry| {
        name(entry).starts_with(SEARCH_INDEX)
            && fingerprint(entry).is_some_and(|fingerprint| fingerprint.active.start < log_start)
    })
}
