//! The subdirectory that a shared store has in a shared folder.

use std::path::{Path, PathBuf};

use crate::keys::SharedKey;

/// Returns the directory for the files of the store with this key.
pub fn subdirectory(folder: &Path, key: &SharedKey) -> PathBuf {
    let name = format!("shared-{}", key.id());
    // Colleagues may have been given only the subdirectory.
    if folder.ends_with(&name) {
        folder.into()
    } else {
        folder.join(name)
    }
}
