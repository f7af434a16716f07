//! The replication state machine for one space on one node: local writes, remote events, pulls and
//! catch-up.
//!
//! A [`Replica`] applies the events of each actor in order, and an event only after those whose
//! entries it removes. Local and remote events take the same path: the replica appends a [`Record`]
//! to the log of its [`Storage`], and then updates the index. [`Memory`] is a storage that keeps
//! both in memory.
//!
//! Changes become durable when the storage commits them, which is the caller's responsibility.
//! After a storage error the in-memory state may be ahead of the storage, so the replica refuses
//! further records until it is reopened.
//!
//! With the feature `internals`, tests can disable one [`Rule`] at a time. Without that feature,
//! every rule always holds.

mod apply;
mod clones;
mod crdt;
mod digests;
mod erased;
mod error;
mod events;
mod forks;
mod memory;
mod merge;
mod pull;
mod repair;
mod rewrite;
mod rollback;
mod rules;
#[cfg(feature = "internals")]
mod sim;
mod state;
mod storage;
mod traces;
mod write;

pub use apply::Applied;
pub use apply::Verified;
pub use crdt::NotNext;
pub use erased::{Erased, ErasedPatterns};
pub use error::{Error, Result};
pub use events::BatchOutcome;
pub use memory::Index;
pub use memory::{Archive, Memory};
pub use pull::client::{Answer, Client};
pub use pull::message::{Abridgement, Listing, Piece};
pub use pull::message::{Next, Outcome, Request, Response, VersionRow};
pub use pull::server::{Server, pull_with};
pub use repair::LossId;
pub use rewrite::Rewrite;
pub use rules::Rule;
#[cfg(feature = "internals")]
pub use rules::without;
pub use state::Random;
pub use state::{AnyReplica, DAMAGED_LOG, Replica};
pub use storage::{CatchUp, Fetched};
pub use storage::{
    EventHashes, Excerpt, InPlace, IndexChange, Leaf, Loaded, Lost, Merge, Place, Places, Position,
    Record, State, Storage, Stored, Theirs, check_content, pattern_size,
};
pub use traces::ALL_PATTERNS;
pub use write::restore::RestoreActors;
