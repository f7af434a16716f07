//! Records the remotes that each clone on this machine has had.
//!
//! A new remote can be a renamed repository or that of another client, so only the user can move
//! facts to it. The record tells a changed remote from another repository of the same name. It
//! consists of empty files `clones/CLONE/PROJECT` in the store, whose names are hashes. They are
//! never replicated, and losing them only loses a notice.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;

use super::git::Repository;
use super::remote::{Remote, normalize};
use crate::graph::record::hash;

const DIRECTORY: &str = "clones";

/// Records that `repository` is a clone of `remote`, and returns the ids of its remotes so far.
pub fn track(repository: &Repository, remote: &Remote, store_directory: &Path) -> BTreeSet<u64> {
    let clone = format!("{:012x}", hash(&repository.identity()));
    let directory = store_directory.join(DIRECTORY).join(clone);
    let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
    let mut ids: BTreeSet<u64> = entries
        .filter_map(|entry| u64::from_str_radix(entry.file_name().to_str()?, 16).ok())
        .collect();

    for &id in &remote.ids {
        if ids.insert(id) && store_directory.is_dir() {
            let file = directory.join(format!("{id:012x}"));
            let _ = consilience::platform::create_store_directories(&directory)
                .and_then(|()| File::create(file));
        }
    }
    // The remote may have changed before this version first ran.
    ids.extend(repository.cloned_from().map(|url| hash(&normalize(&url))));
    ids
}
