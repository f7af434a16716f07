//! Closes a store to other users, if its files have the permissions of the umask.
//!
//! That matters only in a directory that the user has created, or that a copy has opened up. The
//! directory itself is left as it is. Restricting its entries also hides everything below them.

use std::fs;
use std::path::Path;

use crate::platform;

/// Restricts the entries of the store's `directory`, if other users can read its log. Skips
/// symbolic links, and whatever this process may not change.
pub fn restrict_permissions(directory: &Path) {
    let log = directory.join("log");
    if !platform::is_exposed(&log) || platform::is_private(directory).unwrap_or(false) {
        return;
    }

    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let others = entries
        .map(|entry| entry.path())
        .filter(|path| *path != log);
    // The log comes last, so that an interrupted upgrade stays due.
    for path in others.chain([log.clone()]) {
        if platform::is_exposed(&path)
            && let Err(error) = platform::restrict(&path)
        {
            tracing::debug!(%error, "cannot make {} private", path.display());
        }
    }
}
