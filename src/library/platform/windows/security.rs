//! Security descriptors that admit only the current user.

use std::ffi::{OsStr, c_void};
use std::fs::File;
use std::os::windows::io::AsRawHandle;
use std::path::Path;
use std::{io, ptr, slice};

use windows_sys::Win32::Foundation::LocalFree;
use windows_sys::Win32::Security::Authorization::{
    ConvertSidToStringSidW, ConvertStringSecurityDescriptorToSecurityDescriptorW, GetSecurityInfo,
    SDDL_REVISION_1, SE_FILE_OBJECT,
};
use windows_sys::Win32::Security::{
    ACCESS_ALLOWED_ACE, ACL, DACL_SECURITY_INFORMATION, GetAce, GetTokenInformation,
    OWNER_SECURITY_INFORMATION, PSID, SECURITY_ATTRIBUTES, TOKEN_QUERY, TOKEN_USER, TokenUser,
};
use windows_sys::Win32::Storage::FileSystem::READ_CONTROL;
use windows_sys::Win32::System::Threading::{GetCurrentProcess, OpenProcessToken};

use super::win32::{check, open_any, own_handle, size_of_u32, wide};

/// The account of the operating system, which can access every file anyway.
const LOCAL_SYSTEM: &str = "S-1-5-18";

/// Memory that a Win32 function has allocated for its result.
struct LocalMemory(*mut c_void);

impl Drop for LocalMemory {
    fn drop(&mut self) {
        // SAFETY: the memory is freed only here.
        unsafe { LocalFree(self.0) };
    }
}

/// A security descriptor for a new file, directory or pipe.
pub struct Descriptor(LocalMemory);

impl Descriptor {
    /// Makes the current user the owner, and grants access only to that user and the system.
    pub fn private() -> io::Result<Self> {
        // `P` blocks inherited entries, `OICI` passes these on to children, and `FA` is full
        // access.
        let user = current_user()?;
        let text = format!("O:{user}D:P(A;OICI;FA;;;{user})(A;OICI;FA;;;{LOCAL_SYSTEM})");
        let text = wide(OsStr::new(&text))?;

        let mut descriptor = ptr::null_mut();
        // SAFETY: the text is NUL-terminated, and the last result is optional.
        check(unsafe {
            ConvertStringSecurityDescriptorToSecurityDescriptorW(
                text.as_ptr(),
                SDDL_REVISION_1,
                &raw mut descriptor,
                ptr::null_mut(),
            )
        })?;
        Ok(Self(LocalMemory(descriptor)))
    }

    /// The argument for functions that create an object. It is valid only as long as `self`.
    pub fn attributes(&self) -> SECURITY_ATTRIBUTES {
        SECURITY_ATTRIBUTES {
            nLength: size_of_u32::<SECURITY_ATTRIBUTES>(),
            lpSecurityDescriptor: self.0.0,
            bInheritHandle: 0,
        }
    }
}

/// Whether the current user owns an open file or pipe.
pub fn is_own(file: &File) -> io::Result<bool> {
    Ok(Permissions::of(file)?.owner == current_user()?)
}

/// Whether only the current user and the system can access a file or directory.
pub fn is_private(path: &Path) -> io::Result<bool> {
    let user = current_user()?;
    let trustees = Permissions::of(&open_any(path, READ_CONTROL)?)?.trustees;
    let is_trusted = |trustee: &String| *trustee == user || trustee == LOCAL_SYSTEM;
    Ok(trustees.is_some_and(|trustees| trustees.iter().all(is_trusted)))
}

/// The accounts in a security descriptor, as SID strings.
struct Permissions {
    owner: String,
    /// The accounts that are granted any access. `None` if access is unrestricted.
    trustees: Option<Vec<String>>,
}

impl Permissions {
    fn of(file: &File) -> io::Result<Self> {
        let mut owner = ptr::null_mut();
        let mut list = ptr::null_mut();
        let mut descriptor = ptr::null_mut();
        // SAFETY: the pointers are valid for writes, or null for results that are not requested.
        let code = unsafe {
            GetSecurityInfo(
                file.as_raw_handle(),
                SE_FILE_OBJECT,
                OWNER_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION,
                &raw mut owner,
                ptr::null_mut(),
                &raw mut list,
                ptr::null_mut(),
                &raw mut descriptor,
            )
        };
        if code != 0 {
            return Err(io::Error::from_raw_os_error(code.cast_signed()));
        }

        let _descriptor = LocalMemory(descriptor);
        // SAFETY: `owner` and `list` point into the descriptor, or are null.
        unsafe {
            Ok(Self {
                owner: sid_to_string(owner)?,
                trustees: (!list.is_null()).then(|| trustees(list)).transpose()?,
            })
        }
    }
}

/// Lists the accounts to which an access control list grants access.
///
/// # Safety
///
/// `list` must point to a valid access control list.
unsafe fn trustees(list: *const ACL) -> io::Result<Vec<String>> {
    const ACCESS_ALLOWED: u8 = 0;

    let mut trustees = Vec::new();
    // SAFETY: `GetAce` returns a pointer into the list. All entries start with the same header, and
    // in those of this type, the SID starts at `SidStart`.
    unsafe {
        for index in 0..(*list).AceCount {
            let mut entry = ptr::null_mut();
            check(GetAce(list, index.into(), &raw mut entry))?;
            let entry = entry.cast::<ACCESS_ALLOWED_ACE>();
            if (*entry).Header.AceType == ACCESS_ALLOWED {
                trustees.push(sid_to_string((&raw mut (*entry).SidStart).cast())?);
            }
        }
    }
    Ok(trustees)
}

/// The SID of the user who runs this process.
fn current_user() -> io::Result<String> {
    let mut token = ptr::null_mut();
    // SAFETY: the pointer is valid for writes, and receives a new handle.
    let token = unsafe {
        check(OpenProcessToken(
            GetCurrentProcess(),
            TOKEN_QUERY,
            &raw mut token,
        ))?;
        own_handle(token)?
    };

    // Aligned for a `TOKEN_USER`, with room for the SID after it, which has at most 68 bytes.
    let mut buffer = [0_u64; 16];
    let mut length = size_of_u32::<[u64; 16]>();
    let user = buffer.as_mut_ptr().cast::<TOKEN_USER>();
    // SAFETY: the buffer has `length` bytes. On success, it holds a `TOKEN_USER` and its SID.
    unsafe {
        check(GetTokenInformation(
            token.as_raw_handle(),
            TokenUser,
            user.cast(),
            length,
            &raw mut length,
        ))?;
        sid_to_string((*user).User.Sid)
    }
}

/// Formats a SID like `S-1-5-18`.
///
/// # Safety
///
/// `sid` must be null or point to a valid SID.
unsafe fn sid_to_string(sid: PSID) -> io::Result<String> {
    let mut text = ptr::null_mut();
    // SAFETY: on success, `text` is a NUL-terminated string that the caller must free.
    unsafe {
        check(ConvertSidToStringSidW(sid, &raw mut text))?;
        let _memory = LocalMemory(text.cast());
        let mut length = 0;
        while *text.add(length) != 0 {
            length += 1;
        }
        Ok(String::from_utf16_lossy(slice::from_raw_parts(
            text, length,
        )))
    }
}
