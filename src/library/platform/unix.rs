//! The implementation for Linux and macOS.

mod file;
mod permissions;
mod process;
mod socket;

pub use self::file::*;
pub use self::permissions::explain_denial;
pub use self::process::{boot_id, host_name, is_suspended, locking_process};
pub use self::socket::{Listener, Stream};
