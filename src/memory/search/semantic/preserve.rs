//! Carries cached embeddings across an erasure or a compaction, which deletes their files.

use std::cmp::Reverse;
use std::fs;
use std::path::PathBuf;

use consilience::Space;

use super::cache::Cache;
use super::embeddings::{CACHE_NAME, save_live};
use crate::search::catalog::Catalog;

/// The largest files stay open, and any further ones are read into memory. This is a quarter of the
/// lowest common limit on open files.
const OPEN_FILES_MAX: usize = 64;

/// Runs `maintenance`, and then restores the cached embeddings of the facts that still exist in
/// `spaces`. Use it around [`consilience::Maintenance::compact`], so that the next search need not
/// embed them again. The erasures of a [`Memory`](crate::Memory) already do so.
pub fn preserving_embeddings<T>(spaces: &[Space], maintenance: impl FnOnce() -> T) -> T {
    let mut files = Vec::new();
    for space in spaces {
        files.extend(cache_files(space).map(|(path, length)| (space, path, length)));
    }
    files.sort_by_key(|(_, _, length)| Reverse(*length));

    let mut caches = Vec::new();
    for (space, path, _) in files {
        let mut cache = Cache::new(Some(path));
        cache.refresh();
        if caches.len() >= OPEN_FILES_MAX {
            cache.detach();
        }
        caches.push((space, cache));
    }

    let result = maintenance();
    for (space, mut cache) in caches {
        cache.refresh();
        save_live(&mut cache, &Catalog::new(space.clone()));
    }
    result
}

/// The path and the length of each file with embeddings of a space, under any model.
fn cache_files(space: &Space) -> impl Iterator<Item = (PathBuf, u64)> {
    let directory = space.inspect().cache_directory();
    let entries = directory.into_iter().flat_map(fs::read_dir).flatten();
    entries.filter_map(|entry| {
        let entry = entry.ok()?;
        let is_cache = entry.file_name().to_str()?.starts_with(CACHE_NAME);
        is_cache.then_some((entry.path(), entry.metadata().ok()?.len()))
    })
}
