//! Small files that only their owner can read, and that are replaced atomically.

use std::fmt::Display;
use std::fs::File;
use std::io::ErrorKind::{AlreadyExists, NotFound, PermissionDenied, QuotaExceeded, StorageFull};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::store_dir::replace_file;
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result};
use crate::platform::{Visibility, with_owner};

#[derive(Clone)]
pub struct PrivateFile {
    /// `None` for an in-memory store.
    path: Option<PathBuf>,
    /// The content, if the store is in memory or the disk was too full to create the file.
    unsaved: Arc<Mutex<Option<Vec<u8>>>>,
}

impl PrivateFile {
    pub fn new(path: Option<PathBuf>) -> Self {
        let unsaved = Arc::default();
        Self { path, unsaved }
    }

    pub fn path(&self) -> &Path {
        self.path.as_deref().unwrap_or(Path::new(""))
    }

    /// Returns `None` if the file is missing.
    pub fn read(&self) -> io::Result<Option<Vec<u8>>> {
        self.read_at_most(u64::MAX)
    }

    pub fn read_at_most(&self, limit: u64) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        let read = |path| File::open(path)?.take(limit).read_to_end(&mut bytes);
        match self.path.as_ref().map(read) {
            Some(Ok(_)) => Ok(Some(bytes)),
            Some(Err(error)) if error.kind() != NotFound => Err(self.with_path(&error)),
            _ => Ok(lock(&self.unsaved).clone()),
        }
    }

    /// Parses the file, or returns the default value if it is missing.
    pub fn read_json<T: DeserializeOwned + Default>(&self, remedy: &str) -> Result<T> {
        let Some(bytes) = self.read()? else {
            return Ok(T::default());
        };
        serde_json::from_slice(&bytes).map_err(|error| self.damaged(error, remedy))
    }

    /// Returns the existing key, or stores and returns `new`. If the disk is full, the key stays in
    /// memory until [`PrivateFile::flush`] succeeds, so that a node can still serve its data.
    pub fn read_or_create(&self, new: Vec<u8>) -> io::Result<Vec<u8>> {
        if let Some(existing) = self.read()? {
            return Ok(existing);
        }

        match self.replace(&new, true) {
            // Another process has created the file concurrently.
            Err(error) if error.kind() == AlreadyExists => return self.read()?.ok_or(error),
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                tracing::warn!(
                    "{error}; the key is only in memory until there is disk space, and peers will \
                     need a new ticket if the process exits before then"
                );
                *lock(&self.unsaved) = Some(new.clone());
            }
            result => result?,
        }
        Ok(new)
    }

    /// Creates the file if a full disk has prevented that.
    pub fn flush(&self) -> io::Result<()> {
        let mut unsaved = lock(&self.unsaved);
        if let (Some(_), Some(bytes)) = (&self.path, &*unsaved) {
            match self.replace(bytes, true) {
                Err(error) if error.kind() != AlreadyExists => return Err(error),
                _ => *unsaved = None,
            }
        }
        Ok(())
    }

    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        self.replace(bytes, false)
    }

    pub fn write_json(&self, value: &impl Serialize) -> io::Result<()> {
        self.write(&serde_json::to_vec_pretty(value)?)
    }

    fn replace(&self, bytes: &[u8], is_new: bool) -> io::Result<()> {
        let Some(path) = &self.path else {
            *lock(&self.unsaved) = Some(bytes.to_vec());
            return Ok(());
        };
        let write = || replace_file(path, is_new, Visibility::Private, |_| bytes.to_vec());
        #[cfg(test)]
        let write = || faults::inject(write);
        write().map_err(|error| self.with_path(&error))
    }

    /// Returns the path and the problem if the file cannot be read, or `parse` rejects its content.
    pub fn check(&self, parse: impl FnOnce(&[u8]) -> Result<()>) -> Option<(PathBuf, Error)> {
        let error = match self.read() {
            Ok(bytes) => parse(&bytes?).err()?,
            // Only the owner of the store needs the file.
            Err(error) if error.kind() == PermissionDenied => return None,
            Err(error) => error.into(),
        };
        Some((self.path().into(), error))
    }

    pub fn damaged(&self, reason: impl Display, remedy: &str) -> Error {
        let message = format!("{} is damaged: {reason}: {remedy}", self.path().display());
        Error::new(ErrorKind::Damaged, message)
    }

    fn with_path(&self, error: &io::Error) -> io::Error {
        let message = format!("{}: {error}", self.path().display());
        with_owner(io::Error::new(error.kind(), message), self.path())
    }
}

#[cfg(test)]
pub mod faults {
    use std::cell::Cell;
    use std::io;

    #[derive(Clone, Copy, PartialEq, Debug)]
    pub enum Fault {
        /// Neither this write nor any later one happens.
        Kill,
        FailedWrite,
        /// The file is replaced, but syncing its directory fails.
        FailedSync,
    }

    thread_local! {
        /// A fault, and the number of writes of this thread before it.
        static NEXT: Cell<Option<(Fault, i32)>> = const { Cell::new(None) };
    }

    /// Runs `action` with a fault at the write number `step`. Also returns whether it got that far.
    pub fn with<T>(fault: Fault, step: i32, action: impl FnOnce() -> T) -> (T, bool) {
        NEXT.set(Some((fault, step)));
        (action(), NEXT.take().unwrap().1 < 0)
    }

    pub fn inject(write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        match NEXT.replace(NEXT.get().map(|(fault, step)| (fault, step - 1))) {
            Some((Fault::Kill, ..=0) | (Fault::FailedWrite, 0)) => {}
            Some((Fault::FailedSync, 0)) => write()?,
            _ => return write(),
        }
        Err(io::Error::other("injected fault"))
    }
}
