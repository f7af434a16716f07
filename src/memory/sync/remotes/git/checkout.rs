//! The private directory in which the folder protocol sees the files of a commit.
//!
//! Git keeps no modification times. An unchanged file is never written again, so its time is when
//! this machine first saw it. Its age is therefore never too high, whatever other clocks say.
//!
//! An index next to the directory lists the blobs of each complete file.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use consilience::platform;

use super::repository::Repository;
use super::tree::{Files, Tree, is_exchange_file};
use crate::error::{Context, Result};
use crate::support::state_files::{StateFile, ensure_directory};

pub struct Checkout {
    directory: PathBuf,
    index: StateFile<Files>,
}

impl Checkout {
    pub fn new(directory: PathBuf) -> Self {
        Self {
            index: StateFile::new(directory.with_extension("json"), "sync again"),
            directory,
        }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn exists(&self) -> bool {
        self.directory.exists()
    }

    /// Makes the directory equal to `tree`, which discards the files that were never pushed.
    pub fn reset(&self, tree: &Tree, repository: &Repository) -> Result<()> {
        ensure_directory(&self.directory)?;
        // Without the index, all files are checked out again.
        let index = self.index.read().unwrap_or_default();

        let mut missing = tree.files.clone();
        for (name, size) in self.sizes()? {
            let parts = tree
                .files
                .get(&name)
                .filter(|parts| index.get(&name) == Some(parts));
            if parts.is_some_and(|parts| size == parts.iter().map(|part| part.size).sum::<u64>()) {
                missing.remove(&name);
            } else {
                platform::remove_file(&self.directory.join(name))?;
            }
        }
        if missing.is_empty() {
            return Ok(());
        }

        let files = missing
            .iter()
            .map(|(name, parts)| (self.directory.join(name), parts.as_slice()));
        repository.extract(&files.collect::<Vec<_>>())?;
        self.record(tree)
    }

    /// Removes the deleted files from `tree`, and returns the names and paths of the new ones.
    /// Returns `None` if nothing has changed.
    pub fn changes(&self, tree: &mut Tree) -> Result<Option<Vec<(String, PathBuf)>>> {
        let present = self.sizes()?;
        let count = tree.files.len();
        tree.files.retain(|name, _| present.contains_key(name));

        let names = present.into_keys();
        let new = names.filter(|name| is_exchange_file(name) && !tree.files.contains_key(name));
        let new: Vec<_> = new
            .map(|name| (name.clone(), self.directory.join(name)))
            .collect();
        Ok((tree.files.len() < count || !new.is_empty()).then_some(new))
    }

    /// Records that the directory is equal to `tree`.
    pub fn record(&self, tree: &Tree) -> Result<()> {
        self.index.write(&tree.files)
    }

    /// The bytes in all files.
    pub fn size(&self) -> Result<u64> {
        Ok(self.sizes()?.values().sum())
    }

    fn sizes(&self) -> Result<BTreeMap<String, u64>> {
        let mut sizes = BTreeMap::new();
        for entry in fs::read_dir(&self.directory).context(self.directory.display())? {
            let entry = entry?;
            sizes.insert(
                entry.file_name().to_string_lossy().into(),
                entry.metadata()?.len(),
            );
        }
        Ok(sizes)
    }
}
