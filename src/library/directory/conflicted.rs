//! Reports the "conflicted copies" that file sync tools leave inside a store.
//!
//! When two machines change the same file, tools such as Dropbox and Syncthing keep one version
//! under the original name and the other beside it. The store only reads the original name, so the
//! writes in a conflicted copy of a log file are missing until the user recovers them.

use std::fs;
use std::path::{Path, PathBuf};

/// A log file is named by its start position, in this many decimal digits.
const LOG_NAME_DIGITS: usize = 20;

/// Logs a warning for each conflicted copy in the store at `directory`.
pub fn warn_about_conflicted_copies(directory: &Path) {
    let mut has_copies = false;

    for path in sorted_entries(&directory.join("log")) {
        let Some(original) = original_log_name(&file_name(&path)) else {
            continue;
        };
        has_copies = true;
        tracing::warn!(
            "{} is ignored: it is a conflicted copy, and its writes are not in the store. To \
             recover them, copy the store. In the copy, delete log/next, log/{original} and all \
             later log files, and give the conflicted copies their original names. Run \
             `consilience dump --all` there and `consilience load` here. Delete this file once the \
             writes are recovered",
            path.display()
        );
    }

    for path in sorted_entries(directory) {
        if file_name(&path).to_lowercase().contains("conflict") {
            has_copies = true;
            tracing::warn!("{} is a conflicted copy, and is ignored", path.display());
        }
    }

    if has_copies {
        tracing::warn!(
            "a file sync tool cannot merge stores: keep the store outside the synced directory, \
             and sync through that directory with `consilience exchange`"
        );
    }
}

/// The name of the log file that `name` is a renamed copy of, if it is one.
fn original_log_name(name: &str) -> Option<String> {
    let (position, suffix) = name.split_at_checked(LOG_NAME_DIGITS)?;
    let is_copy = position.bytes().all(|byte| byte.is_ascii_digit()) && suffix != ".log";
    is_copy.then(|| format!("{position}.log"))
}

fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renamed_log_files_are_traced_to_their_original() {
        let position = "00000000000008388700";
        for suffix in [
            " (laptop's conflicted copy 2026-03-01).log",
            ".sync-conflict-20260301-101500-ABCDEFG.log",
            " 2.log",
            "-LAPTOP.log",
            ".log.conflict1",
        ] {
            let original = original_log_name(&format!("{position}{suffix}"));
            assert_eq!(original, Some(format!("{position}.log")), "{suffix}");
        }
        for name in [
            "00000000000008388700.log",
            "next",
            ".DS_Store",
            "äääääääääää.log",
        ] {
            assert_eq!(original_log_name(name), None, "{name}");
        }
    }
}
