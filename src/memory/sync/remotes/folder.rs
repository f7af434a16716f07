//! What is particular to folders: syncing without saving one, and drives that are not mounted.

use std::path::{Path, PathBuf};

use consilience::platform::{explain_denial, path_info};
use serde::{Deserialize, Serialize};

use super::location::{Location, Place};
use crate::error::{Context, Error, ErrorKind, Result, require};

/// A shared folder that is not in the list of remotes, as for `exchange` and `--exchange`: see
/// [`Remotes::through`](super::Remotes::through). It gets the same spaces as a remote.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct UnsavedFolder {
    /// The folder, which must exist.
    pub path: PathBuf,
    /// A key file to use instead of the store's own. Shared memories keep their keys.
    pub cluster_key: Option<PathBuf>,
    /// The only space to sync. A sync that the user requests sends it even if it is paused or
    /// excluded. The folder then gets no shared memories.
    pub space: Option<String>,
    /// Whether to sync nothing while another process has the store open. Its shared memories
    /// always wait for that in the background.
    pub needs_ownership: bool,
    pub(crate) is_only_for_shared: bool,
}

impl UnsavedFolder {
    /// Describes a folder that gets all memories.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            ..Self::default()
        }
    }

    pub(super) fn location(&self) -> Location {
        Location(Place::Folder(self.path.clone()))
    }
}

/// Fails, and says why, if a folder exists but this account may not write it.
pub fn check_permission(path: &Path) -> Result<()> {
    match explain_denial(path, 0) {
        Some(why) if !matches!(path.try_exists(), Ok(false)) => {
            let kind = ErrorKind::Store(consilience::ErrorKind::Storage);
            Err(Error::new(kind, format!("permission denied: {why}")))
        }
        _ => Ok(()),
    }
}

/// The device and inode of a folder. They tell a drive from its bare mount point, but can also
/// change with each mount.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct FolderId(u64, u64);

impl FolderId {
    /// Identifies a folder. Fails if it is not the `last` one, and holds no memory either. A folder
    /// that has merely lost its files passes, so that they are uploaded again.
    pub fn check(path: &Path, last: Option<Self>) -> Result<Self> {
        let info = path_info(path).context(path.display())?;
        let id = Self(info.device, info.inode);
        if last.is_none_or(|last| last == id) {
            return Ok(id);
        }

        let has_memory = path.read_dir()?.flatten().any(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            name.ends_with(".consilience") || name.starts_with("shared-")
        });
        let why = "the folder is not the one of the last sync, and has none of its files: mount \
                   the drive, or add the remote again to start over in this folder";
        require(has_memory, ErrorKind::Unreachable, why)?;
        Ok(id)
    }
}
