//! Keeps a store that was copied or restored from syncing, until the user releases it.
//!
//! A copy has the key and the peers of its original. It may be a test copy, whose writes must not
//! reach the cluster, or a backup with a key that has since been replaced to lock a machine out.
//!
//! The first process that opens a copy creates the file [`HELD`], before it rewrites `FORMAT` and
//! so destroys the evidence. Only [`release`] deletes the file. Two places enforce the hold: the
//! network's transport neither listens nor dials, and an exchanger does not touch its folder.

use std::path::Path;
use std::{fs, io};

use super::files::{CLUSTER_KEY, has_peers_or_remotes, is_shared_key};
use crate::directory::{PrivateFile, is_copy};
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::platform::sync_directory;

/// An empty file in the directory of a store that is held.
const HELD: &str = "held";

/// Fails if the store in `directory` is held, with an error that says how to release it. The store
/// need not be open.
pub fn check_released(directory: &Path) -> Result<()> {
    // A copy that is read-only, or has never been opened, has no marker. The marker is looked for
    // last, because another process may be opening the copy.
    let is_held = is_copy(directory) && may_sync(directory) || directory.join(HELD).exists();
    if !is_held {
        return Ok(());
    }

    let path = directory.display().to_string();
    let message = format!(
        "the store in {path} was copied or restored, and syncs with nothing until it is released: \
         join with a new ticket, which brings the current key, or run `consilience --store '{}' \
         join --accept-key`",
        path.replace('\'', r"'\''")
    );
    Err(Error::new(ErrorKind::Invalid, message).with_reason(ErrorReason::StoreCopied))
}

/// Durably holds the store in `directory`, unless it has nobody to sync with.
pub fn hold(directory: &Path) -> io::Result<()> {
    if !may_sync(directory) {
        return Ok(());
    }
    PrivateFile::new(Some(directory.join(HELD))).write(&[])
}

/// Lets the store in `directory` sync. The caller must have the store open.
pub fn release(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(HELD)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.and_then(|()| sync_directory(directory)),
    }
}

/// The contacts and remotes of a shared store are listed elsewhere, in the personal one.
fn may_sync(directory: &Path) -> bool {
    let may_be_shared = match fs::read(directory.join(CLUSTER_KEY)) {
        Ok(key) => is_shared_key(&key),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    };
    may_be_shared || has_peers_or_remotes(directory)
}
