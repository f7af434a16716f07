//! Small JSON files that several processes share, and the locks that serialize their changes.

mod checksum;
mod plain;

use std::fs::{File, TryLockError};
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::{RwLock, RwLockReadGuard};
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience::platform;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::checksum::Checksum;
pub use self::plain::{ensure_directory, write_json};
use self::plain::{read_if_present, to_json};
use crate::error::{Context, Error, Result};

/// A JSON file that only its owner can read. It is replaced atomically, so readers need no lock.
pub struct StateFile<T> {
    path: PathBuf,
    /// What the user can do if the file is damaged.
    remedy: &'static str,
    checksum: Option<Checksum>,
    content: PhantomData<T>,
}

/// The value of a [`StateFile`], and the bytes that it was parsed from.
#[derive(Default)]
pub struct Parsed<T> {
    pub value: T,
    content: Option<Vec<u8>>,
}

impl<T> From<T> for Parsed<T> {
    fn from(value: T) -> Self {
        let content = None;
        Self { value, content }
    }
}

impl<T: Serialize + DeserializeOwned + Default> StateFile<T> {
    pub fn new(path: PathBuf, remedy: &'static str) -> Self {
        Self {
            path,
            remedy,
            checksum: None,
            content: PhantomData,
        }
    }

    /// Refers to the file `directory/name` of a store, for settings that decide where facts go.
    /// Reading it fails if it was deleted, or replaced with an older copy.
    pub fn with_checksum(
        store_directory: &Path,
        directory: &str,
        name: &str,
        remedy: &'static str,
    ) -> Self {
        Self {
            checksum: Some(Checksum::new(store_directory, directory, name)),
            ..Self::new(store_directory.join(directory).join(name), remedy)
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Parses the file, or returns the default value if it is missing. Fails if that contradicts
    /// its checksum.
    ///
    /// The first read after a crash, or of a file that was written without a checksum, records the
    /// checksum. It does not wait for the lock.
    pub fn read(&self) -> Result<T> {
        let Some(checksum) = &self.checksum else {
            return self.read_unchecked();
        };
        let snapshot = checksum.read(&self.path)?;
        let value = self.parse(snapshot.content.as_deref())?;

        if let Some(content) = snapshot.unrecorded()
            && let Err(error) = self.record(checksum, content)
        {
            // The store may be read-only, or its disk full. The next read tries again.
            tracing::debug!(%error, "cannot update {}", checksum.path().display());
        }
        Ok(value)
    }

    /// Like [`StateFile::read`], but ignores the checksum, so the value may be outdated.
    pub fn read_unchecked(&self) -> Result<T> {
        self.parse(read_if_present(&self.path)?.as_deref())
    }

    /// Like [`StateFile::read_unchecked`], but returns `previous` if the file has not changed.
    pub fn read_again(&self, previous: Option<Parsed<T>>) -> Result<Parsed<T>> {
        let content = read_if_present(&self.path)?;
        match previous {
            Some(previous) if previous.content == content => Ok(previous),
            _ => Ok(Parsed {
                value: self.parse(content.as_deref())?,
                content,
            }),
        }
    }

    fn parse(&self, content: Option<&[u8]>) -> Result<T> {
        let Some(content) = content else {
            return Ok(T::default());
        };
        let parsed = serde_json::from_slice(content).map_err(io::Error::from);
        let parsed = parsed.context(format_args!("{} is damaged", self.path.display()));
        parsed.map_err(|error| match self.checksum.as_ref().map(Checksum::path) {
            Some(path) if path.exists() => {
                error.with_hint(&format!("delete {}, then {}", path.display(), self.remedy))
            }
            _ => error.with_hint(self.remedy),
        })
    }

    /// Records the checksum of `content`, unless the file is locked or has changed.
    fn record(&self, checksum: &Checksum, content: &[u8]) -> Result<()> {
        let _held = HELD.read();
        if let Some(_lock) = DirectoryLock::try_acquire(self.directory())?
            && read_if_present(&self.path)?.as_deref() == Some(content)
        {
            checksum.write(&self.path, &String::from_utf8_lossy(content))?;
        }
        Ok(())
    }

    /// Replaces the file. The caller must hold the lock of its directory.
    pub fn write(&self, value: &T) -> Result<()> {
        match &self.checksum {
            Some(checksum) => checksum.write(&self.path, &to_json(value)?),
            None => write_json(&self.path, value),
        }
    }

    /// Waits for the lock of the file's directory, which is created if necessary.
    pub fn lock(&self) -> Result<DirectoryLock> {
        DirectoryLock::acquire(self.directory())
    }

    /// Deletes the copies that interrupted writes have left. Does not wait for the lock.
    pub fn remove_leftovers(&self) {
        platform::remove_leftovers(self.directory());
    }

    fn directory(&self) -> &Path {
        self.path.parent().expect("a file is in a directory")
    }

    /// Changes the file under the lock. Writes nothing if the value stays the same.
    pub fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> Result<R>
    where
        T: Clone + PartialEq,
    {
        let _lock = self.lock()?;
        let before = self.read()?;
        let mut after = before.clone();
        let result = change(&mut after);
        if after != before {
            self.write(&after)?;
        }
        Ok(result)
    }

    /// Returns the path and the error if the file is damaged. Skips the file of another user.
    pub fn damage(self) -> Option<(PathBuf, Error)> {
        let error = self.read().err()?;
        match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            _ => Some((self.path, error)),
        }
    }
}

/// Each lock that other processes may wait for holds this for reading.
static HELD: RwLock<()> = RwLock::new(());

/// Runs `suspend` while this process holds no lock that others would wait for, because they would
/// hang until it continues. After 2 seconds without such a moment, runs it anyway.
pub fn without_locks(suspend: impl FnOnce()) {
    // A waiting writer would block a thread that needs a second lock to release its first.
    let deadline = Instant::now() + Duration::from_secs(2);
    let mut exclusive = HELD.try_write();
    while exclusive.is_err() && Instant::now() < deadline {
        sleep(Duration::from_millis(5));
        exclusive = HELD.try_write();
    }
    suspend();
}

/// An exclusive lock on the file `LOCK` in a directory. Both are created if necessary.
///
/// Taking the lock deletes the temporary files of earlier holders, which can contain keys.
pub struct DirectoryLock {
    file: File,
    _held: Option<RwLockReadGuard<'static, ()>>,
}

impl DirectoryLock {
    /// Waits for the lock.
    pub fn acquire(directory: &Path) -> Result<Self> {
        let file = Self::open(directory)?;
        let held = HELD.read().ok();
        file.lock().context(directory.display())?;
        Ok(Self::locked(file, directory, held))
    }

    /// Returns `None` if the lock is taken.
    pub fn try_acquire(directory: &Path) -> Result<Option<Self>> {
        let file = Self::open(directory)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self::locked(file, directory, None))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error).context(directory.display()),
        }
    }

    fn locked(file: File, directory: &Path, held: Option<RwLockReadGuard<'static, ()>>) -> Self {
        platform::remove_leftovers(directory);
        Self { file, _held: held }
    }

    fn open(directory: &Path) -> Result<File> {
        ensure_directory(directory)?;
        let path = directory.join("LOCK");
        platform::open_store_file(File::options().write(true), &path).context(path.display())
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing is not enough if a child process has inherited the file.
        let _ = self.file.unlock();
    }
}
