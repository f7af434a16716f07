//! Keeping each space in sync with the neighbors that replicate it.
//!
//! `spaces.rs` offers the spaces that `offer.rs` and `rotation.rs` allow, and subscribes to the
//! gossip of those that `topics.rs` chooses. It starts pulls and polls when `schedule.rs` says that
//! they are due, and `turns.rs` that no other neighbor is sending the same events. `session.rs`
//! records which spaces may differ from a neighbor's, and `progress.rs` by how much. `barrier.rs`
//! builds on that to wait until other nodes have all events.
//!
//! The transport answers polls from `journal.rs`. The messages of a pull are not handled here, but
//! in `replica/pull.rs`.

pub(super) mod barrier;
pub(super) mod journal;
pub(super) mod offer;
pub(super) mod progress;
mod rotation;
pub(super) mod schedule;
pub(super) mod session;
pub(super) mod spaces;
pub(super) mod topics;
mod turns;
