//! What all calls of the Win32 API need: opening handles, and converting text and errors.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::os::windows::ffi::OsStrExt;
use std::os::windows::fs::OpenOptionsExt;
use std::os::windows::io::{FromRawHandle, OwnedHandle};
use std::path::Path;
use std::{io, mem};

use windows_sys::Win32::Foundation::{ERROR_SHARING_VIOLATION, HANDLE, INVALID_HANDLE_VALUE};
use windows_sys::Win32::Storage::FileSystem::FILE_FLAG_BACKUP_SEMANTICS;

use crate::platform::retry::retry;

/// Opens a file, and retries while another program has it open without sharing it.
pub fn open(options: &OpenOptions, path: &Path) -> io::Result<File> {
    retry(is_sharing_violation, || options.open(path))
}

/// Opens a file or a directory with these access rights.
pub fn open_any(path: &Path, access: u32) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .access_mode(access)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    open(&options, path)
}

/// Whether a file could not be opened because another program has it open without sharing it.
pub fn is_sharing_violation(error: &io::Error) -> bool {
    has_code(error, &[ERROR_SHARING_VIOLATION])
}

/// Converts the `BOOL` result of a Win32 function.
pub fn check(result: i32) -> io::Result<()> {
    if result == 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

pub fn has_code(error: &io::Error, codes: &[u32]) -> bool {
    let code = error.raw_os_error();
    code.is_some_and(|code| codes.contains(&code.cast_unsigned()))
}

/// Takes ownership of the result of a Win32 function that creates a handle.
///
/// # Safety
///
/// Nothing else may own the handle.
pub unsafe fn own_handle(handle: HANDLE) -> io::Result<OwnedHandle> {
    if handle.is_null() || handle == INVALID_HANDLE_VALUE {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the handle is valid, and the caller gives it up.
    Ok(unsafe { OwnedHandle::from_raw_handle(handle) })
}

pub fn size_of_u32<T>() -> u32 {
    u32::try_from(mem::size_of::<T>()).unwrap_or(u32::MAX)
}

/// Encodes text as NUL-terminated UTF-16.
pub fn wide(text: &OsStr) -> io::Result<Vec<u16>> {
    let mut units: Vec<u16> = text.encode_wide().collect();
    if units.contains(&0) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    units.push(0);
    Ok(units)
}
