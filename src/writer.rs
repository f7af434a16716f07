//! The single writer thread that owns the replicas of all spaces, and the reads that bypass it.
//!
//! Other threads submit jobs through a [`Writer`] handle. The thread runs queued jobs in order and
//! makes them durable with a group commit. Reads use the index and the log directly, on the
//! caller's thread.
//!
//! Callers, listeners and readers only see a change once it is durable. After a failed commit, the
//! thread discards the uncommitted changes and reopens the replicas from disk.

mod changes;
mod compaction;
mod drops;
mod erasures;
mod error;
mod expiry;
mod handle;
mod history;
mod index_check;
mod reads;
pub mod removed;
mod replica_check;
mod thread;
pub mod threshold;
mod writes;

use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::model::TIME_MAX;

pub use self::changes::{Changes, Cursor};
#[cfg(feature = "internals")]
pub use self::drops::changed_during_drop;
pub use self::drops::{SpaceVersions, unless_dropped};
pub use self::error::{Error, ErrorKind, ErrorReason, Result};
pub use self::handle::{Commit, Identity, SpaceReplica, Writer};
pub use self::history::PastChange;
pub use self::reads::{Damage, DumpEnd, Page};
pub use self::replica_check::ReplicaCheck;
pub use self::thread::start::IndexSource;
pub use self::writes::{Own, Reported, Writes};
pub use crate::replica::erasure::Erasure;
pub use crate::storage::lock;

/// Converts `time` to milliseconds since the Unix epoch, clamped to the range that dumps can
/// represent.
pub fn milliseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis())
        .unwrap_or(TIME_MAX)
        .min(TIME_MAX)
}

/// Converts milliseconds since the Unix epoch to a `SystemTime`.
pub fn time(milliseconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(milliseconds)
}

/// Returns a random number from the operating system.
pub fn random() -> Result<u64> {
    getrandom::u64().map_err(|error| io::Error::other(error.to_string()).into())
}
