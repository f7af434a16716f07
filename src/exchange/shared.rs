//! The subdirectory that a shared store has in a shared folder.
//!
//! After a rotation, the files of members with another key are unreadable and look like leftovers.
//! So that a member who has missed a rotation notices, each key leaves an empty marker file named
//! `key-ROTATIONS-FINGERPRINT`. Markers are not authenticated, so at most they pause an exchange.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::process::SharedKey;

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

/// Leaves the marker of `key`, and returns a warning if there is one of a later or concurrent key.
pub fn compare_keys(directory: &Path, key: &SharedKey) -> Option<String> {
    let rotations = key.rotation_labels().count();
    let fingerprint = blake3::derive_key("consilience 2 exchange: marker", &key.cluster_key());
    let fingerprint = blake3::Hash::from(fingerprint).to_hex();
    let own = format!("key-{rotations}-{}", &fingerprint[..16]);
    if rotations > 0 {
        // The marker may exist, and the exchange reports a folder that cannot be written.
        let _ = File::create_new(directory.join(&own));
    }

    let is_newer = |name: &str| {
        let (count, rest) = name.strip_prefix("key-")?.split_once('-')?;
        // A sync tool's copy of this node's own marker has a longer name.
        Some(name != own && rest.len() == 16 && count.parse::<usize>().ok()? >= rotations)
    };
    let mut entries = fs::read_dir(directory).ok()?.flatten();
    entries
        .any(|entry| entry.file_name().to_str().and_then(is_newer) == Some(true))
        .then(|| {
            format!(
                "{}: another member has replaced the key, so nothing was sent or received: ask \
                 for a new ticket",
                directory.display()
            )
        })
}
