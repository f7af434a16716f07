//! Small JSON files that several processes share, and the locks that serialize their changes.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::files::{ensure_private_directory, replace};
use crate::error::{Context, Result};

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

/// Creates a directory that only its owner can access, unless it exists. Its parent must exist.
pub fn ensure_directory(path: &Path) -> Result<()> {
    ensure_private_directory(path).context(path.display())
}

/// An exclusive lock on the file `LOCK` in a directory. Both are created if necessary.
pub struct DirectoryLock(File);

impl DirectoryLock {
    /// Waits for the lock.
    pub fn acquire(directory: &Path) -> Result<Self> {
        let file = Self::open(directory)?;
        file.lock().context(directory.display())?;
        Ok(Self(file))
    }

    /// Returns `None` if the lock is taken.
    pub fn try_acquire(directory: &Path) -> Result<Option<Self>> {
        let file = Self::open(directory)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error).context(directory.display()),
        }
    }

    fn open(directory: &Path) -> Result<File> {
        ensure_directory(directory)?;
        let path = directory.join("LOCK");
        let mut options = File::options();
        options.write(true).create(true).truncate(false);
        options.open(&path).context(path.display())
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing is not enough if a child process has inherited the file.
        let _ = self.0.unlock();
    }
}
