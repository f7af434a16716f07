//! The single writer thread that owns the replicas of all spaces, and the reads that bypass it.
//!
//! Other threads submit jobs through a [`Writer`] handle. The thread runs queued jobs in order and
//! makes them durable with a group commit. Most reads use the index and the log directly, on the
//! caller's thread. A read waits for the writer if it needs a Merkle root, a rebuilt index, the end
//! of a merge, or the retraction of deleted episodes.
//!
//! Callers, listeners and readers only see a change once it is durable. After a failed commit, the
//! thread discards the uncommitted changes and reopens the replicas from disk.

mod batch;
mod changes;
mod clock;
mod compaction;
mod damage;
mod deletions;
mod drops;
mod erasures;
mod expiry;
mod handle;
mod history;
mod matrix;
mod reads;
mod replica_check;
mod restrictions;
mod shared;
mod system;
mod thread;
mod writes;

pub use self::batch::Replicas;
pub use self::changes::journal::Journal;
pub use self::changes::spaces::JournalCursor;
pub use self::changes::{Changes, Cursor};
pub use self::damage::{Damage, Loss};
#[cfg(feature = "internals")]
pub use self::drops::changed_during_drop;
pub use self::handle::Writer;
pub use self::history::PastChange;
pub use self::matrix::EmbeddingMatrix;
pub use self::reads::dumps::{DumpChanges, DumpStart};
pub use self::reads::episodes::CitationQuery;
pub use self::reads::{Page, ReadMode, key_ranges};
pub use self::replica_check::ReplicaCheck;
#[cfg(feature = "net")]
pub use self::restrictions::is_shared;
pub use self::restrictions::{SpaceVersions, unknown_spaces, unless_dropped};
pub use self::shared::{Commit, Identity};
pub use self::system::{milliseconds, random};
pub use self::thread::index_source::IndexSource;
pub use self::thread::latencies::Latencies;
pub use self::writes::removals::{Keep, Removed};
pub use self::writes::{Own, Reported, Writes};
pub use crate::erasure::Erasure;
pub use crate::storage::SpaceReplica;
