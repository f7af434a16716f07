//! The list of a user's shared memories, which is saved in `shared/attached.json`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use consilience::Store;

use super::attachment::{Attachment, Attachments};
use super::mirrored::Mirrored;
use crate::error::{ErrorKind, Result, require};
use crate::support::state_files::StateFile;

/// The name of [`Registry::directory`] in the personal store.
pub const DIRECTORY: &str = "shared";

/// The list of shared memories of one personal store.
pub struct Registry {
    personal: Store,
    personal_directory: PathBuf,
    /// Holds the list, the bindings and the stores of the shared memories.
    directory: PathBuf,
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
        Attachments::read(&self.personal, &self.personal_directory)
    }

    /// Changes the list. Nothing is written if `change` fails.
    pub fn update(&self, change: impl FnOnce(&mut Attachments) -> Result<()>) -> Result<()> {
        self.check_personal()?;
        Attachments::update(&self.personal, &self.personal_directory, change)
    }

    /// Fails if the store cannot have shared memories.
    pub fn check_personal(&self) -> Result<()> {
        let is_personal = self.personal.cluster().shared_key()?.is_none();
        let message = "this store is itself a shared memory: use the personal store";
        require(is_personal, ErrorKind::Usage, message)
    }
}

impl Mirrored for Attachments {
    type Entry = Attachment;
    const IS_FULLY_REPLICATED: bool = true;

    fn file(directory: &Path) -> StateFile<Self> {
        let remedy = "delete the file and join each memory again, which keeps its data";
        StateFile::with_checksum(directory, DIRECTORY, "attached.json", remedy)
    }

    fn read_local(directory: &Path) -> Result<Self> {
        // The kind `Rejected` determines the exit code.
        Ok(Self::file(directory)
            .read()
            .map_err(|error| error.to_string())?)
    }

    fn for_others(&self) -> BTreeMap<String, Attachment> {
        self.entries().clone()
    }

    fn merged(&self, versions: Vec<(&str, &Attachment)>) -> Self {
        // Merging also validates the local entries.
        let mut merged = Self::default();
        for (id, entry) in self.iter().chain(versions) {
            merged.merge(id, entry.clone());
        }
        merged
    }
}

/// Returns the directory of the personal store that contains the shared memory in `directory`.
pub fn personal_directory_of<'a>(directory: &'a Path, id: &str) -> Option<&'a Path> {
    let is_inside = directory.ends_with(Path::new(DIRECTORY).join(id));
    directory.ancestors().nth(2).filter(|_| is_inside)
}
