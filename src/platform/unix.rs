//! The implementation for Linux and macOS.

mod file;
mod process;
mod socket;

pub use self::file::*;
pub use self::process::{boot_id, host_name, is_suspended, locking_process};
pub use self::socket::{Listener, Stream};
