//! [`Home`]: a user's personal store, with its shared memories, remotes and background sync.
//!
//! The workflows that span these parts are methods of the handle, and front ends only parse their
//! arguments and print their reports. Before a workflow shares or deletes data, it calls a
//! `confirm` callback, and returns its error without making the change.
//!
//! Before a store syncs, the handle publishes the lists of memories and remotes under the current
//! key, and lists this machine among the members of each shared memory.

mod handle;
mod invite;
mod join;
mod leave;
mod run;
mod sync;

pub use self::handle::{Home, HomeOptions};
pub use self::invite::Invitation;
pub use self::join::{JoinOptions, JoinedCluster, JoinedMemory};
pub use self::leave::LeftCluster;
pub use self::run::{RunOptions, ServerOptions};
pub use self::sync::SyncReport;
