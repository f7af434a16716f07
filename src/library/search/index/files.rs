//! Deletes the search index and the caches of a space.

use std::io;
use std::path::Path;

use consilience_crdt::model::SpaceName;

use crate::platform;
use crate::storage::{cache_directory, search_index_path};

/// Deletes the saved index of a space, if there is one.
pub fn delete_index(directory: Option<&Path>, space: &SpaceName) {
    if let Some(directory) = directory
        && let Err(error) = platform::remove_file(&search_index_path(directory, space))
            .and_then(|()| platform::sync_directory(directory))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::error!(
            %error,
            %space,
            "cannot delete a search index; terms of erased patterns may remain"
        );
    }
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
