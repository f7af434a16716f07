//! [`Claim`]: a lock file with which a server asks other processes to leave a store to it.
//!
//! The lock of the store alone decides who has it open. A claim only keeps the processes that
//! respect it from competing. It ends with its process, and does not count while that is suspended.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};

use super::lock_holder;
use crate::platform::{self, Lock, LockFile};

/// One claim, which this value may hold until it is dropped.
pub struct Claim {
    path: PathBuf,
    held: OnceLock<LockFile>,
    warning: Once,
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claim")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl Claim {
    /// Refers to the claim in the file at `path`, without taking it.
    pub fn new(path: PathBuf) -> Self {
        // The working directory may change later.
        let path = std::path::absolute(&path).unwrap_or(path);
        Self {
            path,
            held: OnceLock::new(),
            warning: Once::new(),
        }
    }

    /// Refers to the claim on the store in `directory`, without taking it.
    pub fn of_store(directory: &Path) -> Self {
        Self::new(directory.join("CLAIM"))
    }

    /// Takes the claim if that is possible now. Call this repeatedly, because even a look at the
    /// claim by another process makes it fail.
    pub fn try_take(&self) {
        if self.held.get().is_none()
            && let Err(error) = self.lock()
        {
            self.warning.call_once(|| {
                let path = self.path.display();
                let why = platform::with_owner(error, &self.path);
                tracing::warn!("cannot lock {path}, so other processes will not step aside: {why}");
            });
        }
    }

    fn lock(&self) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        let file = LockFile::new(platform::open_store_file(&options, &self.path)?);
        if !file.try_lock(Lock::Exclusive)? {
            return Ok(());
        }

        let mut file: &File = self.held.get_or_init(|| file);
        file.set_len(0)?;
        write!(file, "{}", std::process::id())
    }

    /// Whether a running process holds the claim, other than through this value.
    pub fn is_held_by_other(&self) -> bool {
        let is_free = || LockFile::new(File::open(&self.path)?).try_lock(Lock::Shared);
        self.held.get().is_none()
            && matches!(is_free(), Ok(false))
            && lock_holder::check_file(&self.path).is_ok()
    }
}
