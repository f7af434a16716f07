//! The implementation for Windows. It calls the Win32 API where the standard library has no
//! equivalent.
#![allow(unsafe_code)]

mod file;
mod pipe;
mod process;
mod security;
mod win32;

pub use self::file::*;
pub use self::pipe::{Listener, Stream};
pub use self::process::{boot_id, host_name, is_suspended, locking_process};
pub use self::security::is_private;
pub use self::win32::open;

/// Returns `None`, because the owner of a file does not explain its access control list.
pub fn explain_denial(_path: &std::path::Path, _depth: u32) -> Option<String> {
    None
}
