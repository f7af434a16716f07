//! Files and locks on Windows.
//!
//! The standard library opens files so that they can be renamed and deleted while they are open,
//! as on Unix. Other programs may not: see [`is_in_use`].

use std::fs::{File, OpenOptions};
use std::os::windows::fs::FileExt;
use std::os::windows::io::AsRawHandle;
use std::path::Path;
use std::{io, ptr};

use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_CRC, ERROR_DELETE_PENDING, ERROR_DIR_NOT_EMPTY,
    ERROR_INVALID_FUNCTION, ERROR_IO_DEVICE, ERROR_LOCK_VIOLATION, ERROR_NOT_SUPPORTED,
    ERROR_READ_FAULT, ERROR_SECTOR_NOT_FOUND, GENERIC_READ, GENERIC_WRITE,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, CREATE_NEW, CreateDirectoryW, CreateFileW, FILE_ATTRIBUTE_NORMAL,
    FILE_BASIC_INFO, FILE_SHARE_DELETE, FILE_SHARE_READ, FILE_SHARE_WRITE, FileBasicInfo,
    GetDiskFreeSpaceExW, GetFileInformationByHandle, GetFileInformationByHandleEx,
    LOCKFILE_EXCLUSIVE_LOCK, LOCKFILE_FAIL_IMMEDIATELY, LockFileEx, SetFileInformationByHandle,
    UnlockFileEx,
};
use windows_sys::Win32::System::IO::OVERLAPPED;

use super::security::Descriptor;
use super::win32::{
    check, has_code, is_sharing_violation, open, open_any, own_handle, size_of_u32, wide,
};
use crate::platform::types::{FileInfo, Lock, Visibility};

/// Locks are mandatory on Windows, so they cover one byte at this multiple of 4 GiB, far beyond the
/// end of the file. That byte is also within the range that sled locks.
const LOCK_OFFSET_HIGH: u32 = 1 << 30;
/// File times count in units of 100 ns.
const TICKS_PER_SECOND: i64 = 10_000_000;

/// An open directory.
#[derive(Debug)]
pub struct Directory(File);

impl Directory {
    /// Opens an existing directory.
    pub fn open(path: &Path) -> io::Result<Self> {
        // Syncing needs write access, which a read-only store does not grant.
        open_any(path, GENERIC_WRITE)
            .or_else(|_| open_any(path, 0))
            .map(Self)
    }

    /// Makes the creation, renaming and deletion of its files durable, if the file system can.
    #[allow(clippy::unnecessary_wraps, reason = "this can fail on Unix")]
    pub fn sync(&self) -> io::Result<()> {
        // Windows does not document a directory sync, and only some file systems accept one.
        let _ = self.0.sync_all();
        Ok(())
    }

    /// Identifies the directory, wherever it is now.
    pub fn info(&self) -> io::Result<FileInfo> {
        file_info(&self.0)
    }

    /// Opens one of its files for reading. `path` is the path of the directory, which cannot be
    /// moved while a file in it is open.
    #[allow(clippy::unused_self, reason = "Unix needs the handle")]
    pub fn open_file(&self, path: &Path, name: &str) -> io::Result<File> {
        open(OpenOptions::new().read(true), &path.join(name))
    }
}

/// The number of files that this process may have open. Windows has no practical limit.
pub fn open_files_max() -> usize {
    usize::MAX
}

/// Creates a file for reading and writing. Fails if it exists.
pub fn create_file(path: &Path, visibility: Visibility) -> io::Result<File> {
    if visibility == Visibility::Default {
        return File::create_new(path);
    }

    let path = wide_path(path)?;
    let descriptor = Descriptor::private()?;
    let attributes = descriptor.attributes();
    // SAFETY: the path is NUL-terminated, and all pointers outlive the call.
    let handle = unsafe {
        CreateFileW(
            path.as_ptr(),
            GENERIC_READ | GENERIC_WRITE,
            FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE,
            &raw const attributes,
            CREATE_NEW,
            FILE_ATTRIBUTE_NORMAL,
            ptr::null_mut(),
        )
    };
    // SAFETY: the handle has just been created.
    unsafe { own_handle(handle) }.map(File::from)
}

/// Creates a directory that only the current user can access. Its files inherit that.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    let path = wide_path(path)?;
    let descriptor = Descriptor::private()?;
    let attributes = descriptor.attributes();
    // SAFETY: the path is NUL-terminated, and all pointers outlive the call.
    check(unsafe { CreateDirectoryW(path.as_ptr(), &raw const attributes) })
}

/// Creates one directory with [`Visibility::Store`].
pub fn create_store_directory(path: &Path) -> io::Result<()> {
    create_private_directory(path)
}

/// Opens a file, and creates it with [`Visibility::Store`] if it is missing.
pub fn open_store_file(options: &OpenOptions, path: &Path) -> io::Result<File> {
    match open(options, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        result => return result,
    }
    match create_file(path, Visibility::Store) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => open(options, path),
    }
}

/// Returns `false`, because an existing access control list is left to the user.
pub fn is_exposed(_path: &Path) -> bool {
    false
}

/// Fails: see [`is_exposed`].
pub fn restrict(_path: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Reads from a position of the file, and returns the number of bytes read.
pub fn read_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
    file.seek_read(buffer, position)
}

/// Writes at a position of the file, and returns the number of bytes written.
pub fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
    file.seek_write(bytes, position)
}

/// Syncs the data and metadata of a file that is open for writing.
pub fn sync_file(file: &File) -> io::Result<()> {
    crate::platform::environment::before_sync();
    file.sync_all()
}

/// Syncs the data of a file that is open for writing.
pub fn sync_data(file: &File) -> io::Result<()> {
    crate::platform::environment::before_sync();
    file.sync_data()
}

/// Whether a sync has failed because the file system does not support it.
pub fn is_unsupported(error: &io::Error) -> bool {
    has_code(error, &[ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED])
}

/// Syncs a file or directory that is not open.
pub fn sync_path(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        Directory::open(path)?.sync()
    } else {
        open_any(path, GENERIC_WRITE)?.sync_all()
    }
}

/// Takes a lock without waiting. Returns `false` if a conflicting lock is held.
pub fn try_lock(file: &File, lock: Lock) -> io::Result<bool> {
    let flags = match lock {
        Lock::Shared => LOCKFILE_FAIL_IMMEDIATELY,
        Lock::Exclusive => LOCKFILE_FAIL_IMMEDIATELY | LOCKFILE_EXCLUSIVE_LOCK,
    };
    let mut position = lock_position();
    // SAFETY: the file is synchronous, so the call does not use `position` after it returns.
    match check(unsafe { LockFileEx(file.as_raw_handle(), flags, 0, 1, 0, &raw mut position) }) {
        Ok(()) => Ok(true),
        Err(error) if has_code(&error, &[ERROR_LOCK_VIOLATION]) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Releases a lock at once. Closing the file may release it with a delay.
pub fn unlock(file: &File) {
    let mut position = lock_position();
    // SAFETY: as in `try_lock`. After an error, the lock ends when the file is closed.
    unsafe { UnlockFileEx(file.as_raw_handle(), 0, 1, 0, &raw mut position) };
}

fn lock_position() -> OVERLAPPED {
    let mut position = OVERLAPPED::default();
    position.Anonymous.Anonymous.OffsetHigh = LOCK_OFFSET_HIGH;
    position
}

/// Identifies an open file.
pub fn file_info(file: &File) -> io::Result<FileInfo> {
    let mut identity = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the pointer is valid for writes.
    check(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut identity) })?;

    let changed = times(file)?.ChangeTime;
    Ok(FileInfo {
        device: identity.dwVolumeSerialNumber.into(),
        inode: u64::from(identity.nFileIndexHigh) << 32 | u64::from(identity.nFileIndexLow),
        // A file that replaces another one can inherit its creation time.
        created: 0,
        changed: (changed / TICKS_PER_SECOND, changed % TICKS_PER_SECOND),
    })
}

/// Identifies the file or directory at a path.
pub fn path_info(path: &Path) -> io::Result<FileInfo> {
    file_info(&open_any(path, 0)?)
}

fn times(file: &File) -> io::Result<FILE_BASIC_INFO> {
    let mut times = FILE_BASIC_INFO::default();
    let buffer = (&raw mut times).cast();
    let size = size_of_u32::<FILE_BASIC_INFO>();
    // SAFETY: the buffer has the type and size that belong to `FileBasicInfo`.
    check(unsafe {
        GetFileInformationByHandleEx(file.as_raw_handle(), FileBasicInfo, buffer, size)
    })?;
    Ok(times)
}

/// Keeps [`FileInfo::changed`] from moving when the file is closed.
///
/// Windows may update the times of a written file only on close, unless they were set explicitly.
pub fn pin_change_time(file: &File) -> io::Result<()> {
    let current = times(file)?;
    // Fields that are zero stay unchanged.
    let pinned = FILE_BASIC_INFO {
        LastWriteTime: current.LastWriteTime,
        ChangeTime: current.ChangeTime,
        ..FILE_BASIC_INFO::default()
    };
    let buffer = (&raw const pinned).cast();
    let size = size_of_u32::<FILE_BASIC_INFO>();
    // SAFETY: the buffer has the type and size that belong to `FileBasicInfo`.
    check(unsafe { SetFileInformationByHandle(file.as_raw_handle(), FileBasicInfo, buffer, size) })
}

/// The number of bytes that the current user can still write to the volume of the directory `path`.
pub fn free_space(path: &Path) -> io::Result<u64> {
    // A network path needs a trailing separator.
    let path = wide(path.canonicalize()?.join("").as_os_str())?;
    let mut free = 0;
    let unused = ptr::null_mut();
    // SAFETY: the path is NUL-terminated, and the last two results are optional.
    check(unsafe { GetDiskFreeSpaceExW(path.as_ptr(), &raw mut free, unused, unused) })?;
    Ok(free)
}

/// Whether a read has failed because part of the disk is unreadable.
pub fn is_bad_sector(error: &io::Error) -> bool {
    has_code(
        error,
        &[
            ERROR_CRC,
            ERROR_SECTOR_NOT_FOUND,
            ERROR_READ_FAULT,
            ERROR_IO_DEVICE,
        ],
    )
}

/// An error for which [`is_bad_sector`] is true.
pub fn bad_sector_error() -> io::Error {
    io::Error::from_raw_os_error(ERROR_CRC.cast_signed())
}

/// Whether a rename or deletion may have failed because another program has a file open.
pub fn is_in_use(error: &io::Error) -> bool {
    is_sharing_violation(error)
        || has_code(
            error,
            &[
                ERROR_ACCESS_DENIED,
                ERROR_DELETE_PENDING,
                ERROR_DIR_NOT_EMPTY,
            ],
        )
}

/// Encodes the path of a new file in the extended form, which can exceed 260 characters.
fn wide_path(path: &Path) -> io::Result<Vec<u16>> {
    let path = std::path::absolute(path)?;
    match path.parent().zip(path.file_name()) {
        Some((directory, name)) => wide(directory.canonicalize()?.join(name).as_os_str()),
        None => wide(path.as_os_str()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::windows::fs::OpenOptionsExt;
    use std::time::Duration;
    use std::{fs, thread};

    use super::*;
    use crate::platform::{remove_file, rename};

    /// Runs `operation` while another handle holds the file for a moment, like a virus scanner.
    fn while_held(path: &Path, operation: impl FnOnce() -> io::Result<()>) {
        let held = OpenOptions::new()
            .read(true)
            .share_mode(0)
            .open(path)
            .unwrap();
        assert!(fs::remove_file(path).is_err_and(|error| is_in_use(&error)));
        let scanner = thread::spawn(move || {
            thread::sleep(Duration::from_millis(100));
            drop(held);
        });
        operation().unwrap();
        scanner.join().unwrap();
    }

    #[test]
    fn files_that_another_program_holds_are_waited_for() {
        let directory = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| directory.path().join(name));
        fs::write(&old, "old").unwrap();
        fs::write(&new, "new").unwrap();

        while_held(&old, || rename(&new, &old));
        while_held(&old, || sync_path(&old));
        assert_eq!(fs::read(&old).unwrap(), b"new");
        while_held(&old, || remove_file(&old));
        assert!(!old.exists());
    }
}
