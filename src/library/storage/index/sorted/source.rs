//! The file behind a [`SortedFile`](super::SortedFile), which need not stay open.
//!
//! A store can have thousands of search indexes. Only the first few keep their files open, and the
//! others open theirs for each read, which the cache of blocks makes rare.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use crate::platform;
use crate::storage::index::rows::damaged;

/// The files that could be closed take at most this fraction of the process's limit on open files.
const LIMIT_DIVISOR: usize = 8;

/// The number of [`Permit`]s, which all stores of the process share like that limit.
static PERMITS: AtomicUsize = AtomicUsize::new(0);

pub enum Source {
    Open { file: File, _permit: Option<Permit> },
    Closed { path: PathBuf, version: Version },
}

/// Tells a file from another one that has taken its path.
type Version = (u64, Option<SystemTime>);

/// The right to keep one file open.
pub struct Permit(());

impl Permit {
    fn take() -> Option<Self> {
        let limit = platform::open_files_max() / LIMIT_DIVISOR;
        let permit = Self(());
        (PERMITS.fetch_add(1, Ordering::Relaxed) < limit).then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        PERMITS.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Source {
    pub fn new(file: File) -> Self {
        Self::Open {
            file,
            _permit: None,
        }
    }

    /// Closes the file, which is at `path`, if too many are open.
    pub fn bounded(self, path: &Path) -> io::Result<Self> {
        let Self::Open { file, .. } = self else {
            return Ok(self);
        };
        Ok(match Permit::take() {
            Some(permit) => Self::Open {
                file,
                _permit: Some(permit),
            },
            None => Self::Closed {
                path: path.into(),
                version: version_of(&file)?,
            },
        })
    }

    /// Calls `read` with the open file. A closed file that was deleted or replaced counts as
    /// damaged.
    pub fn read<T>(&self, read: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        match self {
            Self::Open { file, .. } => read(file),
            Self::Closed { path, version } => match File::open(path) {
                Ok(file) if version_of(&file)? == *version => read(&file),
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Err(damaged("the file was deleted or replaced")),
            },
        }
    }
}

fn version_of(file: &File) -> io::Result<Version> {
    let metadata = file.metadata()?;
    Ok((metadata.len(), metadata.modified().ok()))
}
