//! Keeping each space in sync with the neighbors that replicate it.
//!
//! `spaces.rs` compares the spaces in `stored.rs` with those of each `neighbor.rs`. The lists
//! travel as `offer.rs` describes. A node subscribes to the gossip that `topics.rs` chooses. It
//! starts pulls and polls when `schedule.rs` says that they are due, and `turns.rs` that no other
//! neighbor is sending the same events. `session.rs` records which spaces may differ from a
//! neighbor's, and `progress.rs` by how much. `barrier.rs` builds on that to wait until other nodes
//! have all events.
//!
//! The transport answers polls from `tracker.rs`. The messages of a pull are not handled here, but
//! in `replica/pull.rs` of the CRDT's crate.

pub(super) mod barrier;
mod inquiries;
pub(super) mod neighbor;
pub(super) mod offer;
mod pending;
pub(super) mod progress;
pub(super) mod schedule;
pub(super) mod session;
pub(super) mod spaces;
mod stored;
pub(super) mod topics;
pub(super) mod tracker;
mod turns;
