//! Carries cached embeddings across an erasure or a compaction, which deletes their files.

use std::cmp::Reverse;

use consilience::Space;

use super::cache::Cache;
use super::embeddings::{cache_path, save_live};
use super::model::ModelDirectory;
use crate::search::catalog::Catalog;

/// The largest files stay open, and any further ones are read into memory. This is a quarter of the
/// lowest common limit on open files.
const OPEN_FILES_MAX: usize = 64;

/// Runs `maintenance`, and then restores the cached embeddings of the facts that still exist in
/// `spaces`. Use it around [`consilience::Maintenance::compact`], so that the next search need not
/// embed them again. The erasures of a [`Memory`](crate::Memory) already do so.
///
/// Only the embeddings of the user's current model are restored.
pub fn preserving_embeddings<T>(spaces: &[Space], maintenance: impl FnOnce() -> T) -> T {
    let Some(Ok(Some(model))) = ModelDirectory::for_user().map(|models| models.installed()) else {
        return maintenance();
    };

    let mut files = Vec::new();
    for space in spaces {
        if let Some(path) = cache_path(space, &model)
            && let Ok(file) = path.metadata()
        {
            files.push((space, path, file.len()));
        }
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
