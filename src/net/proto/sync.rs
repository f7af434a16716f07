//! Keeping each space in sync with the neighbors that replicate it.
//!
//! `spaces.rs` starts pulls when `schedule.rs` says that they are due, and `progress.rs` derives
//! from their outcomes how far a peer is. `barrier.rs` builds on that to wait until other nodes
//! have all events. The messages of a pull are not handled here, but in `replica/pull.rs`.

pub(super) mod barrier;
pub(super) mod progress;
pub(super) mod schedule;
pub(super) mod spaces;
