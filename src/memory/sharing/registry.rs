//! Keeps the local copy of the list and the replicated one in step.
//!
//! The local copy, `shared/attached.json`, outlives a change of the personal cluster key, and
//! serves a store that has no cluster. Both copies only ever grow by merging. Changes are
//! serialized between processes by a lock on `shared/LOCK`.

use std::path::{Path, PathBuf};

use consilience::Store;

use super::attachment::{Attachment, Attachments};
use super::list::ReplicatedList;
use crate::error::{ErrorKind, Result, require};
use crate::support::state_files::{DirectoryLock, read_json, write_json};

pub const LOCAL_COPY: &str = "attached.json";
/// The name of [`Registry::directory`] in the personal store.
pub const DIRECTORY: &str = "shared";

/// The list of shared memories of one personal store.
pub struct Registry {
    personal: Store,
    personal_directory: PathBuf,
    /// Holds the list, the bindings and the stores of the shared memories.
    directory: PathBuf,
}

/// Both copies of the list, and their merge.
struct Copies {
    local: Attachments,
    replicated: Option<ReplicatedList<Attachment>>,
    merged: Attachments,
}

impl Registry {
    pub fn new(personal: Store, personal_directory: &Path) -> Self {
        // The working directory may change later.
        let absolute = std::path::absolute(personal_directory);
        let personal_directory = absolute.unwrap_or_else(|_| personal_directory.into());
        Self {
            personal,
            directory: personal_directory.join(DIRECTORY),
            personal_directory,
        }
    }

    pub fn personal(&self) -> &Store {
        &self.personal
    }

    pub fn personal_directory(&self) -> &Path {
        &self.personal_directory
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the current list, and updates a copy that is behind.
    pub fn read(&self) -> Result<Attachments> {
        // A dump has no directory.
        if !self.personal_directory.is_dir() {
            return Ok(Attachments::default());
        }

        let copies = self.read_copies()?;
        let is_published = |list: &ReplicatedList<_>| list.contains(copies.merged.entries());
        let is_current =
            copies.local == copies.merged && copies.replicated.as_ref().is_none_or(is_published);
        if !is_current && let Err(error) = self.update(|_| Ok(())) {
            // The store may be read-only, or its disk full. The next read tries again.
            tracing::debug!(%error, "cannot update the list of shared memories");
        }
        Ok(copies.merged)
    }

    /// Changes the list. Nothing is written if `change` fails.
    pub fn update(&self, change: impl FnOnce(&mut Attachments) -> Result<()>) -> Result<()> {
        self.with_lock(|directory| {
            let mut copies = self.read_copies()?;
            change(&mut copies.merged)?;

            if copies.local != copies.merged {
                write_json(&directory.join(LOCAL_COPY), &copies.merged)?;
            }
            match &copies.replicated {
                Some(list) => list.publish(copies.merged.entries()),
                None => Ok(()),
            }
        })
    }

    /// Calls `run` with the directory while holding its lock. Creates the directory if necessary.
    pub fn with_lock<T>(&self, run: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let is_personal = self.personal.cluster().shared_key()?.is_none();
        let message = "this store is itself a shared memory: use the personal store";
        require(is_personal, ErrorKind::Usage, message)?;

        let _lock = DirectoryLock::acquire(&self.directory)?;
        run(&self.directory)
    }

    fn read_copies(&self) -> Result<Copies> {
        let replicated =
            ReplicatedList::<Attachment>::read(&self.personal, &self.personal_directory)?;
        let local = match read_local_copy(&self.directory) {
            Ok(local) => local,
            // The next update rebuilds the file from the other copy.
            Err(_) if replicated.as_ref().is_some_and(|list| !list.is_empty()) => {
                Attachments::default()
            }
            Err(error) => return Err(error),
        };

        let mut merged = Attachments::default();
        for (id, entry) in local.iter() {
            merged.merge(id, entry.clone());
        }
        for (id, entry) in replicated.iter().flat_map(ReplicatedList::versions) {
            merged.merge(id, entry.clone());
        }
        Ok(Copies {
            local,
            replicated,
            merged,
        })
    }
}

/// Reads this machine's copy of the list from [`Registry::directory`].
pub fn read_local_copy(directory: &Path) -> Result<Attachments> {
    let hint = "delete the file and join each memory again, which keeps its data";
    read_json(&directory.join(LOCAL_COPY)).map_err(|error| format!("{error}: {hint}").into())
}

/// Returns the directory of the personal store that contains the shared memory in `directory`.
pub fn personal_directory_of<'a>(directory: &'a Path, id: &str) -> Option<&'a Path> {
    let is_inside = directory.ends_with(Path::new(DIRECTORY).join(id));
    directory.ancestors().nth(2).filter(|_| is_inside)
}
