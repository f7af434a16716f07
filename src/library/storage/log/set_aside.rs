//! Keeps the files that were found in the directory of a log, but do not belong to that log.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::concurrency::lock;
use crate::platform;

/// The stray files of one log: see `storage/strays.rs`.
pub struct StrayFiles {
    /// Next to the directory of the log. Created for the first file.
    directory: PathBuf,
    /// The files that are still in the directory of the log.
    unmoved: Mutex<Vec<PathBuf>>,
}

impl StrayFiles {
    pub fn new(log: &Path) -> Self {
        Self {
            directory: log.with_extension("stray"),
            unmoved: Mutex::default(),
        }
    }

    /// Moves a file out of the log, or only remembers it if that is impossible.
    pub fn add(&self, path: PathBuf, must_stay: bool) {
        let old = path.display();
        if !must_stay {
            match self.move_here(&path) {
                Ok(new) => {
                    let new = new.display();
                    return tracing::warn!("{old} is not part of this log, and was moved to {new}");
                }
                Err(error) => tracing::warn!(%error, "cannot move {old} out of the log"),
            }
        }
        lock(&self.unmoved).push(path);
    }

    fn move_here(&self, path: &Path) -> io::Result<PathBuf> {
        if !self.directory.try_exists()? {
            platform::create_private_directory(&self.directory)?;
        }
        platform::sync_directory(self.directory.parent().unwrap_or(&self.directory))?;

        // An earlier restore may have left another file with this name.
        let first_choice = self.directory.join(path.file_name().unwrap_or_default());
        let mut target = first_choice.clone();
        let mut number = 1;
        while target.try_exists()? {
            number += 1;
            target = first_choice.with_extension(format!("{number}.log"));
        }

        platform::rename(path, &target)?;
        platform::sync_directory(&self.directory)?;
        Ok(target)
    }

    /// The files that the operator has not deleted yet. A directory that cannot be read is listed
    /// in place of its files.
    pub fn list(&self) -> Vec<PathBuf> {
        let mut paths = lock(&self.unmoved).clone();
        paths.retain(|path| path.exists());
        match fs::read_dir(&self.directory) {
            Ok(entries) => paths.extend(entries.flatten().map(|entry| entry.path())),
            Err(_) if self.directory.exists() => paths.push(self.directory.clone()),
            Err(_) => {}
        }
        paths.sort();
        paths
    }
}
