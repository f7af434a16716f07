//! The directory of a store: its lock, its identity, and the small files beside the log.

mod conflicted;
mod heard;
mod private_file;
mod store_dir;

pub use self::conflicted::warn_about_conflicted_copies;
pub use self::heard::{Heard, Source};
pub use self::private_file::PrivateFile;
#[cfg(test)]
pub use self::private_file::faults;
pub use self::store_dir::{
    Incarnation, StoreDir, is_copy, lock, no_store, read_only, repair, replace_file, with_denial,
};
