//! Which nodes this node keeps connections to.
//!
//! A small cluster is a full mesh. In a large one, `overlay.rs` chooses a few neighbors, and
//! `partners.rs` adds the links that keep the replicas of each space connected. Both are pure
//! functions. `dialing.rs` opens the links that they choose, using the addresses and the state
//! that `peers.rs` and `peer.rs` hold for each known peer. `configured.rs` tracks who answers at
//! the addresses from the configuration.

pub mod address;
pub(super) mod configured;
pub(super) mod dialing;
pub mod overlay;
pub(super) mod partners;
pub(super) mod peer;
pub(super) mod peers;
