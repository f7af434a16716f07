//! Keeps the local copy of the list and the replicated one in step.
//!
//! The local copy, `shared/attached.json`, outlives a change of the personal cluster key, and
//! serves a store that has no cluster. Both copies only ever grow by merging. Changes are
//! serialized between processes by a lock on `shared/LOCK`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use consilience::{Store, platform};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::attachment::Attachments;
use super::list::ReplicatedList;
use crate::error::{Context, ErrorKind, Result, require};
use crate::support::files::replace;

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
    replicated: Option<ReplicatedList>,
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
        let is_published = |list: &ReplicatedList| list.contains(&copies.merged);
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
                Some(list) => list.publish(&copies.merged),
                None => Ok(()),
            }
        })
    }

    /// Calls `run` with the directory while holding its lock. Creates the directory if necessary.
    pub fn with_lock<T>(&self, run: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let is_personal = self.personal.cluster().shared_key()?.is_none();
        let message = "this store is itself a shared memory: use the personal store";
        require(is_personal, ErrorKind::Usage, message)?;

        match platform::create_private_directory(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            result => result.context(self.directory.display())?,
        }
        let path = self.directory.join("LOCK");
        let mut options = File::options();
        options.write(true).create(true).truncate(false);
        let file = options.open(&path).context(path.display())?;
        file.lock().context(path.display())?;

        let result = run(&self.directory);
        // Closing is not enough if a child process has inherited the file.
        let _ = file.unlock();
        result
    }

    fn read_copies(&self) -> Result<Copies> {
        let replicated = ReplicatedList::read(&self.personal, &self.personal_directory)?;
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
        if let Some(list) = &replicated {
            list.merge_into(&mut merged);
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

/// Parses a file, or returns the default value if it is missing.
pub fn read_json<T: DeserializeOwned + Default>(path: &Path) -> Result<T> {
    use io::ErrorKind::{NotADirectory, NotFound};
    let bytes = match fs::read(path) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(T::default()),
        bytes => bytes.context(path.display())?,
    };
    let parsed = serde_json::from_slice(&bytes).map_err(io::Error::from);
    parsed.context(format!("{} is damaged", path.display()))
}

/// Atomically replaces a file, which only its owner can read.
pub fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(value).map_err(io::Error::from)?;
    replace(path, &text).context(path.display())
}
