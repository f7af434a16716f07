//! The locations of a space's search index and caches, and their deletion.

use std::io;
use std::path::{Path, PathBuf};

use crate::model::SpaceName;
use crate::model::codec::digest;
use crate::platform;

/// Returns the path of a space's search index, within the index directory.
pub fn index_path(directory: &Path, space: &SpaceName) -> PathBuf {
    directory.join(format!("search-{}", digest(space.as_str().as_bytes())))
}

/// Deletes the saved index of a space, if there is one.
pub fn delete_index(directory: Option<&Path>, space: &SpaceName) {
    if let Some(directory) = directory
        && let Err(error) = platform::remove_file(&index_path(directory, space))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::error!(
            %error,
            %space,
            "cannot delete a search index; terms of erased patterns may remain"
        );
    }
}

/// Returns the directory for an application's caches of a space, within the index directory.
pub fn cache_directory(directory: &Path, space: &SpaceName) -> PathBuf {
    directory.join(format!("cache-{}", digest(space.as_str().as_bytes())))
}

/// Deletes the [`cache_directory`] of a space, if there is one.
pub fn delete_cache(directory: Option<&Path>, space: &SpaceName) {
    if let Some(directory) = directory
        && let Err(error) = platform::remove_dir_all(&cache_directory(directory, space))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::error!(%error, %space, "cannot delete the cache of a dropped space");
    }
}
