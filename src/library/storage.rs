//! On-disk storage: an append-only log that is the source of truth, and an index derived from it.
//!
//! All spaces of a store share one log and one index. A commit syncs the log before it updates the
//! index, so the index can be deleted and rebuilt by replaying the log. The index normally lives in
//! sled. Short-lived processes read a checkpoint of it instead.

mod binding;
mod blocks;
mod contents;
mod continuity;
mod disk;
mod drops;
mod index;
mod log;
mod lost;
mod newest;
mod panics;
mod reader;
mod rebuild;
mod sharing;
#[cfg(feature = "internals")]
mod sim;
mod space;
mod starts;
mod strays;
mod unknown_records;
mod upgrade;

pub use blocks::Detail;
pub use continuity::check_log_directory;
pub use disk::Disk;
pub use disk::unchecked::{Added, ChangedPattern};
pub use drops::DroppedSpace;
pub use index::checkpoint::Checkpoint;
pub use index::directory::{
    SEARCH_FINGERPRINT, cache_directory, delete_outdated_search_indexes, search_index_path,
};
pub use index::memtable::Memtable;
pub use index::rows::RewriteCursor;
pub use index::sled::SledIndex;
pub use index::sorted::{SortedFile, SortedWriter, key_prefix};
#[cfg(feature = "internals")]
pub use index::{Batch, BlockLimits, Update, rows::is_of_episodes};
pub use index::{Index, MemoryIndex, Visit};
#[cfg(feature = "internals")]
pub use log::Log;
pub use log::files::{FILE_MAX, Files, LogDirectory, TemporaryFiles};
pub use log::fingerprint::Fingerprint;
pub use log::read_only::ReadOnlyFiles;
pub use panics::PanicGuard;
pub use reader::Reader;
pub use space::{SpaceReplica, SpaceStorage};
pub use unknown_records::has_unknown_records;
pub use upgrade::permissions::restrict_permissions;
