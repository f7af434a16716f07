//! Lists and copies the files of a store, and keeps those of its log small.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consilience::platform::environment::{self, Environment, Limit};

/// Makes the stores that this thread opens start a new log file after a few KB.
pub fn use_small_log_files() {
    lower(Limit::LogFile, 6_000);
}

/// Lowers one limit for this thread, and for the stores that it opens.
pub fn lower(limit: Limit, value: usize) {
    struct Lowered(Limit, usize);

    impl Environment for Lowered {
        fn limit(&self, limit: Limit) -> Option<usize> {
            (limit == self.0).then_some(self.1)
        }
    }
    environment::enter(Arc::new(Lowered(limit, value)));
}

/// Everything below `directory`, relative to it. Skips what is deleted meanwhile.
pub fn paths_in(directory: &Path) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = PathBuf::from(entry.file_name());
        paths.extend(paths_in(&entry.path()).iter().map(|path| name.join(path)));
        paths.insert(name);
    }
    paths
}

/// The log files of a store, oldest first.
pub fn log_files(store: &Path) -> Vec<PathBuf> {
    let log = store.join("log");
    let paths = paths_in(&log).into_iter().map(|name| log.join(name));
    paths
        .filter(|path| path.extension() == Some("log".as_ref()))
        .collect()
}

/// Copies a file or a directory, without sockets and what is deleted meanwhile.
pub fn copy_path(from: &Path, to: &Path) {
    if let Ok(entries) = fs::read_dir(from) {
        fs::create_dir_all(to).unwrap();
        for entry in entries.flatten() {
            copy_path(&entry.path(), &to.join(entry.file_name()));
        }
    } else if let Err(error) = fs::copy(from, to) {
        assert!(!from.is_file(), "{}: {error}", from.display());
    }
}

/// Deletes a file or a directory, if it exists.
pub fn delete_path(path: &Path) {
    // An open store can add files meanwhile.
    while path.is_dir() && fs::remove_dir_all(path).is_err() {}
    if path.is_symlink() || path.exists() && !path.is_dir() {
        fs::remove_file(path).unwrap();
    }
}
