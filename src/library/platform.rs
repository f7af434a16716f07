//! Everything that differs between operating systems. No other module of the library has a `cfg`
//! for one.
//!
//! `unix.rs` and `windows.rs` implement the same interface. This file adds the parts that are built
//! on top of it, such as atomic file replacement.
//!
//! The other packages of this workspace use this module too. It is not a stable API.

mod allocator;
pub mod environment;
mod interfaces;
mod retry;
#[cfg(test)]
mod tests;
pub mod threads;
mod types;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Deref;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

pub use self::allocator::release_free_memory;
pub use self::interfaces::interface_ips;
use self::retry::retry;
pub use self::types::{FileInfo, Lock, Visibility};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;
pub use system::{
    Directory, Listener, Stream, bad_sector_error, boot_id, create_file, create_private_directory,
    create_store_directory, explain_denial, file_info, free_space, host_name, is_bad_sector,
    is_exposed, is_private, is_suspended, locking_process, open, open_files_max, open_store_file,
    path_info, pin_change_time, read_at, restrict, sync_data, sync_file, sync_path, try_lock,
    unlock, write_at,
};

/// Whether an outbound connection can use the port on which the process listens, which helps peers
/// to learn the address of a node behind NAT. Wine refuses to bind such a socket.
pub const CAN_DIAL_FROM_LISTEN_PORT: bool = cfg!(unix);

/// Whether a file can be read while another handle has it locked, even in the same process.
pub const CAN_READ_LOCKED_FILES: bool = cfg!(unix);

/// The start of the name of a [`replacement_file`]. It is specific enough to look for among a
/// user's own files.
const REPLACEMENT_PREFIX: &str = ".tmp-consilience-unfinished-";
/// The number of random letters and digits that follow the prefix.
const RANDOM_CHARS: usize = 6;

/// An open file that is unlocked when it is dropped.
///
/// Closing a file does not always release its lock at once. On Unix, a child process that any
/// thread has started shares the lock until the child calls `exec`. Windows may release it late.
///
/// A drop also unlocks all clones of the file, so the child of a fork must not drop this guard.
#[derive(Debug)]
pub struct LockFile(File);

impl LockFile {
    /// Wraps an open file without locking it.
    pub fn new(file: File) -> Self {
        Self(file)
    }

    /// Takes a lock without waiting. Returns `false` if a conflicting lock is held.
    pub fn try_lock(&self, lock: Lock) -> io::Result<bool> {
        try_lock(&self.0, lock)
    }
}

impl Deref for LockFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        unlock(&self.0);
    }
}

/// Fills `buffer` from a position of the file.
pub fn read_exact_at(file: &File, mut buffer: &mut [u8], mut position: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        match read_at(file, buffer, position) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                buffer = &mut buffer[count..];
                position += count as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Writes all of `bytes` at a position of the file.
pub fn write_all_at(file: &File, mut bytes: &[u8], mut position: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        match write_at(file, bytes, position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => {
                bytes = &bytes[count..];
                position += count as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Like [`fs::create_dir_all`], but each new directory gets [`Visibility::Store`].
pub fn create_store_directories(path: &Path) -> io::Result<()> {
    if path.as_os_str().is_empty() || path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        create_store_directories(parent)?;
    }
    match create_store_directory(path) {
        // Another process was faster.
        Err(_) if path.is_dir() => Ok(()),
        result => result,
    }
}

/// Like [`fs::write`], but a new file gets [`Visibility::Store`].
pub fn write_store_file(path: &Path, content: &str) -> io::Result<()> {
    open_store_file(File::options().write(true).truncate(true), path)?.write_all(content.as_bytes())
}

/// Makes the creation, renaming and deletion of the files in a directory durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    Directory::open(path)?.sync()
}

/// Turns a sync that the file system does not support into a success. For files outside of the
/// store, which may be on any kind of drive.
pub fn if_supported(sync: io::Result<()>) -> io::Result<()> {
    match sync {
        Err(error) if system::is_unsupported(&error) => Ok(()),
        result => result,
    }
}

/// Syncs a file as far as its file system supports.
pub fn make_durable(file: &File) -> io::Result<()> {
    if_supported(sync_file(file))
}

/// Creates a file with a random name that is deleted on drop, unless it is passed to [`persist`].
pub fn temporary_file(
    builder: &tempfile::Builder<'_, '_>,
    directory: &Path,
    visibility: Visibility,
) -> io::Result<NamedTempFile> {
    builder.make_in(directory, |path| create_file(path, visibility))
}

/// Creates a [`temporary_file`] for content that may be secret. The file is locked while it is
/// open, which tells it apart from the leftovers of a crash.
pub fn replacement_file(directory: &Path, visibility: Visibility) -> io::Result<NamedTempFile> {
    let mut builder = tempfile::Builder::new();
    builder.prefix(REPLACEMENT_PREFIX).rand_bytes(RANDOM_CHARS);
    let file = temporary_file(&builder, directory, visibility)?;
    // On a file system without locks, no file counts as a leftover.
    let _ = try_lock(file.as_file(), Lock::Exclusive);
    Ok(file)
}

/// Lists each [`replacement_file`] whose writer has died.
fn leftovers(directory: &Path) -> Vec<PathBuf> {
    let is_random = |rest: &str| {
        rest.len() == RANDOM_CHARS && rest.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    let is_leftover = |entry: &fs::DirEntry| -> io::Result<bool> {
        let name = entry.file_name();
        let rest = name
            .to_str()
            .and_then(|name| name.strip_prefix(REPLACEMENT_PREFIX));
        if !rest.is_some_and(is_random) || !entry.file_type()?.is_file() {
            return Ok(false);
        }
        // The writer of an empty file may be about to lock it.
        let file = LockFile::new(File::open(entry.path())?);
        Ok(file.metadata()?.len() > 0 && file.try_lock(Lock::Shared)?)
    };

    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| is_leftover(entry).unwrap_or(false))
        .map(|entry| entry.path())
        .collect()
}

/// Deletes each [`replacement_file`] whose writer has died, and logs a warning if that fails.
pub fn remove_leftovers(directory: &Path) {
    for path in leftovers(directory) {
        if let Err(error) = remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot delete {}, which may hold a key", path.display());
        }
    }
}

/// Atomically renames a finished temporary file to `path`, replacing any existing file.
pub fn persist(mut file: NamedTempFile, path: &Path) -> io::Result<()> {
    // `NamedTempFile::persist` cannot replace an open file on Windows, and the tests that trace a
    // process's writes cannot intercept its system call.
    rename(file.path(), path)?;
    file.disable_cleanup(true);
    Ok(())
}

/// Like [`persist`], for a derived file that readers may have open. `path` can be missing for a
/// moment.
///
/// On Windows, replacing an open file needs POSIX rename semantics, which FAT, many network drives
/// and Wine do not have. They can still rename and delete it.
pub fn persist_derived(mut file: NamedTempFile, path: &Path) -> io::Result<()> {
    match fs::rename(file.path(), path) {
        Err(error) if system::is_in_use(&error) => {
            let old = file.path().with_extension("old");
            if fs::rename(path, &old).is_ok() {
                remove_file(&old)?;
            }
            persist(file, path)
        }
        result => result.map(|()| file.disable_cleanup(true)),
    }
}

/// Like [`persist`], but fails if `path` exists.
pub fn persist_new(file: NamedTempFile, path: &Path) -> io::Result<()> {
    let mut file = Some(file);
    retry(system::is_in_use, || {
        match file.take().map(|file| file.persist_noclobber(path)) {
            Some(Err(failure)) => {
                file = Some(failure.file);
                Err(failure.error)
            }
            _ => Ok(()),
        }
    })
}

/// Like [`fs::rename`], but retries while another program has one of the files open.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    retry(system::is_in_use, || fs::rename(from, to))
}

/// Like [`fs::remove_file`], but retries while another program has the file open.
pub fn remove_file(path: &Path) -> io::Result<()> {
    retry(system::is_in_use, || fs::remove_file(path))
}

/// Like [`fs::remove_dir_all`], but retries while another program has a file open, or creates one
/// concurrently.
pub fn remove_dir_all(path: &Path) -> io::Result<()> {
    let is_transient = |error: &io::Error| {
        system::is_in_use(error) || error.kind() == io::ErrorKind::DirectoryNotEmpty
    };
    retry(is_transient, || fs::remove_dir_all(path))
}

/// Adds the owner of `path` and the acting account to a permission error.
pub fn with_owner(error: io::Error, path: &Path) -> io::Error {
    if error.kind() == io::ErrorKind::PermissionDenied
        && let Some(why) = explain_denial(path, 0)
    {
        return io::Error::new(error.kind(), format!("{error}: {why}"));
    }
    error
}
