//! Who is in the cluster: who may join, and which nodes are alive.
//!
//! A node belongs to the cluster if it has the cluster key (`key.rs`), which a ticket carries
//! (`ticket.rs`). The rules of `admission.rs` can exclude a node even so, and `members.rs` keeps
//! them in step with the replicated member list. Heartbeats (`heartbeat.rs`) fill the roster
//! (`roster.rs`), in which every node sees every other, linked or not. If two nodes are copies of
//! one store, `clone_detection.rs` chooses the one that takes new ids. `replacement.rs`
//! forgets a node whose place another one has taken.
//!
//! The member list also carries erasure requests (`erasure.rs`). `status.rs` describes the members
//! to operators.

pub mod admission;
pub mod clone_detection;
pub(super) mod erasure;
pub(super) mod heartbeat;
pub(super) mod key;
pub(super) mod members;
pub(super) mod replacement;
pub mod roster;
pub(super) mod status;
pub(super) mod ticket;
