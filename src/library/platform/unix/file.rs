//! Files and locks on Linux and macOS.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::fs::{CWD, Mode, OFlags, fsync, openat, statvfs};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Resource, getrlimit};

use crate::platform::types::{FileInfo, Lock, Visibility};

const OTHERS: u32 = 0o007;
const GROUP_AND_OTHERS: u32 = 0o077;
const GROUP_WRITES: u32 = 0o020;

/// An open directory.
#[derive(Debug)]
pub struct Directory(File);

impl Directory {
    /// Opens an existing directory.
    pub fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self)
    }

    /// Makes the creation, renaming and deletion of its files durable.
    pub fn sync(&self) -> io::Result<()> {
        sync_file(&self.0)
    }

    /// Identifies the directory, wherever it is now.
    pub fn info(&self) -> io::Result<FileInfo> {
        file_info(&self.0)
    }

    /// Opens one of its files for reading, even if the directory is no longer at `_path`.
    pub fn open_file(&self, _path: &Path, name: &str) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        Ok(retry_on_intr(|| openat(&self.0, name, flags, Mode::empty()))?.into())
    }
}

/// The number of files that this process may have open.
pub fn open_files_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| {
        usize::try_from(limit).unwrap_or(usize::MAX)
    })
}

/// Returns the permissions that `path` must not have. The umask can take away more.
fn denied_bits(path: &Path, visibility: Visibility) -> u32 {
    let can_group_write = || {
        // The parent of a bare name is empty.
        let directory = path.parent().unwrap_or(path).join(".");
        fs::metadata(directory).is_ok_and(|directory| directory.mode() & GROUP_WRITES != 0)
    };
    match visibility {
        Visibility::Default => 0,
        Visibility::Store if can_group_write() => OTHERS,
        Visibility::Store | Visibility::Private => GROUP_AND_OTHERS,
    }
}

/// Creates a file for reading and writing. Fails if it exists.
pub fn create_file(path: &Path, visibility: Visibility) -> io::Result<File> {
    let mode = 0o666 & !denied_bits(path, visibility);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true).mode(mode);
    options.open(path)
}

/// Creates a directory that only the current user can access.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// Creates one directory with [`Visibility::Store`].
pub fn create_store_directory(path: &Path) -> io::Result<()> {
    let mode = 0o777 & !denied_bits(path, Visibility::Store);
    DirBuilder::new().mode(mode).create(path)
}

/// Opens a file, and creates it with [`Visibility::Store`] if it is missing.
pub fn open_store_file(options: &OpenOptions, path: &Path) -> io::Result<File> {
    let mode = 0o666 & !denied_bits(path, Visibility::Store);
    options.clone().create(true).mode(mode).open(path)
}

/// Whether a file or directory allows more than [`Visibility::Store`]. A symbolic link does.
pub fn is_exposed(path: &Path) -> bool {
    let denied = denied_bits(path, Visibility::Store);
    fs::symlink_metadata(path).is_ok_and(|found| found.mode() & denied != 0)
}

/// Takes away the permissions that exceed [`Visibility::Store`]. Fails for a symbolic link, which
/// could lead anywhere.
pub fn restrict(path: &Path) -> io::Result<()> {
    // Opening a named pipe would block.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = File::from(retry_on_intr(|| openat(CWD, path, flags, Mode::empty()))?);
    let mode = file.metadata()?.mode() & 0o7777 & !denied_bits(path, Visibility::Store);
    file.set_permissions(Permissions::from_mode(mode))
}

/// Whether only its owner can access a file or directory.
pub fn is_private(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.mode() & GROUP_AND_OTHERS == 0)
}

/// Reads from a position of the file, and returns the number of bytes read.
pub fn read_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
    file.read_at(buffer, position)
}

/// Writes at a position of the file, and returns the number of bytes written.
pub fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
    file.write_at(bytes, position)
}

/// Syncs the data and metadata of a file.
pub fn sync_file(file: &File) -> io::Result<()> {
    crate::platform::environment::before_sync();
    or_fallback(file.sync_all(), || Ok(fsync(file)?))
}

/// Syncs the data of a file.
pub fn sync_data(file: &File) -> io::Result<()> {
    crate::platform::environment::before_sync();
    or_fallback(file.sync_data(), || Ok(fsync(file)?))
}

/// Syncs a file or directory that is not open.
pub fn sync_path(path: &Path) -> io::Result<()> {
    sync_file(&File::open(path)?)
}

/// On macOS, the standard library syncs with `F_FULLFSYNC`, which network drives reject.
fn or_fallback(
    result: io::Result<()>,
    fallback: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    match result {
        Err(error) if is_unsupported(&error) => fallback(),
        result => result,
    }
}

/// Whether a sync has failed because the file system does not support it.
pub fn is_unsupported(error: &io::Error) -> bool {
    // SMB returns NOTSUP, older systems NOTTY, and FUSE file systems INVAL or NOSYS.
    let unsupported = [
        Errno::NOTSUP,
        Errno::OPNOTSUPP,
        Errno::NOTTY,
        Errno::INVAL,
        Errno::NOSYS,
    ];
    Errno::from_io_error(error).is_some_and(|error| unsupported.contains(&error))
}

/// Takes a lock without waiting. Returns `false` if a conflicting lock is held.
pub fn try_lock(file: &File, lock: Lock) -> io::Result<bool> {
    let result = match lock {
        Lock::Shared => file.try_lock_shared(),
        Lock::Exclusive => file.try_lock(),
    };
    match result {
        Err(TryLockError::WouldBlock) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// Releases a lock at once, even if a child process has inherited the file.
pub fn unlock(file: &File) {
    // After an error, the lock ends when the file is closed.
    let _ = file.unlock();
}

/// Identifies an open file.
pub fn file_info(file: &File) -> io::Result<FileInfo> {
    Ok(info(&file.metadata()?))
}

/// Identifies the file or directory at a path.
pub fn path_info(path: &Path) -> io::Result<FileInfo> {
    Ok(info(&fs::metadata(path)?))
}

fn info(metadata: &Metadata) -> FileInfo {
    let created = metadata.created().ok();
    let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    FileInfo {
        device: metadata.dev(),
        inode: metadata.ino(),
        created: created.unwrap_or_default().as_nanos(),
        changed: (metadata.ctime(), metadata.ctime_nsec()),
    }
}

/// Keeps [`FileInfo::changed`] from moving when the file is closed. It never does on Unix.
#[allow(clippy::unnecessary_wraps, reason = "this can fail on Windows")]
pub fn pin_change_time(_file: &File) -> io::Result<()> {
    Ok(())
}

/// The number of bytes that the current user can still write to the volume of `path`.
pub fn free_space(path: &Path) -> io::Result<u64> {
    let volume = statvfs(path)?;
    Ok(volume.f_bavail.saturating_mul(volume.f_frsize))
}

/// Whether a read has failed because part of the disk is unreadable.
pub fn is_bad_sector(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// An error for which [`is_bad_sector`] is true.
pub fn bad_sector_error() -> io::Error {
    Errno::IO.into()
}

/// Open files can always be renamed and deleted.
pub fn is_in_use(_error: &io::Error) -> bool {
    false
}

/// Opens a file. Other programs that have it open never prevent that.
pub fn open(options: &OpenOptions, path: &Path) -> io::Result<File> {
    options.open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_falls_back_only_if_it_is_unsupported() {
        let result = |full: Result<(), Errno>, plain: Result<(), Errno>| {
            let result = or_fallback(full.map_err(Into::into), || Ok(plain?));
            result.map_err(|error| Errno::from_io_error(&error).unwrap())
        };

        assert_eq!(result(Ok(()), Err(Errno::IO)), Ok(()), "one sync is enough");
        assert_eq!(result(Err(Errno::NOTSUP), Ok(())), Ok(()));
        assert_eq!(
            result(Err(Errno::NOTSUP), Err(Errno::INVAL)),
            Err(Errno::INVAL)
        );
        assert_eq!(result(Err(Errno::IO), Ok(())), Err(Errno::IO));
    }
}
