//! The commands that run a node, form its cluster and report its state.
//!
//! [`serve`] runs a node. The other commands reach the running node through its store, or start
//! their own for as long as they need the network. Where a command applies to a shared memory, it
//! hands over to [`team`](super::team).

pub mod cluster;
pub mod exchange;
pub mod forget;
pub mod join;
pub mod placement;
mod release;
pub mod remote;
pub mod serve;
pub mod service;
pub mod status;
pub mod sync;
