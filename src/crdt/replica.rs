//! The replication state machine for one space on one node: local writes, remote events, pulls and
//! catch-up. `docs/design.md` describes the protocol.
//!
//! Each pattern is a CRDT. A replica applies the events of each actor in order, so a single version
//! vector summarizes everything it has applied. A Merkle tree over the pattern digests supports
//! anti-entropy when a peer's log no longer has the events that are needed.
//!
//! Local and remote events both go through `record`, which appends to the log and then updates the
//! index. Changes become durable when the storage commits them. After a storage error the in-memory
//! state may be ahead of the storage, so the replica refuses further records until it is reopened.
//!
//! This module performs no I/O: time, randomness and storage are passed in. Tests can disable one
//! [`Rule`] at a time; everywhere else, `Rule::holds` is true.

mod apply;
mod clones;
mod crdt;
mod digests;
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
pub use error::{Error, Result};
pub use events::BatchOutcome;
pub use memory::Index;
pub use memory::{Archive, Memory};
pub use pull::client::Client;
pub use pull::message::Protocol;
pub use pull::message::{Abridgement, Listing, Piece};
pub use pull::message::{Next, Outcome, Request, Response, VersionRow};
pub use pull::server::{Server, pull_with};
pub use rewrite::Rewrite;
pub use rules::Rule;
#[cfg(feature = "internals")]
pub use rules::without;
pub use state::Random;
pub use state::{AnyReplica, Replica};
pub use storage::{CatchUp, Fetched};
pub use storage::{
    EventHashes, Excerpt, InPlace, IndexChange, Leaf, Loaded, Lost, Merge, Place, Places, Position,
    Record, State, Storage, Stored, Theirs, check_content, pattern_size,
};
pub use traces::ALL_PATTERNS;
pub use write::restore::RestoreActors;
