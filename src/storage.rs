//! On-disk storage: an append-only log that is the source of truth, and an index derived from it.
//!
//! All spaces of a store share one log and one index. A commit syncs the log before it updates the
//! index, so the index can be deleted and rebuilt by replaying the log. The index normally lives in
//! sled. Short-lived processes read a checkpoint of it instead.

mod binding;
mod disk;
mod drops;
mod format;
mod index;
mod log;
mod reader;
#[cfg(feature = "internals")]
mod sim;
mod space;

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

pub use disk::Disk;
pub use drops::{DROPS_FORMAT, DroppedSpace};
pub use format::{FormatScan, has_write_before_format};
pub use index::buffered::BufferedIndex;
pub use index::checkpoint::Checkpoint;
pub use index::sled::SledIndex;
pub use index::sorted::{SortedFile, SortedWriter};
#[cfg(feature = "internals")]
pub use index::{Batch, Visit};
pub use index::{Index, MemoryIndex, copy_rows};
pub use log::FILE_MAX;
#[cfg(feature = "internals")]
pub use log::Log;
pub use log::files::{Files, LogDirectory, TemporaryFiles};
pub use log::fingerprint::Fingerprint;
pub use log::read_only::ReadOnlyFiles;
pub use reader::Reader;
pub use space::SpaceStorage;

/// Locks `mutex`, ignoring poisoning.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Copies the kind and the message of an error that is reported more than once.
fn copy_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}
