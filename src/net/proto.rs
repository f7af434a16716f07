//! The logic of the network, as a state machine that performs no I/O.
//!
//! [`State::handle`] takes an [`Input`] and the current time, and returns [`Output`]s for the
//! caller to perform. The state machine reads no clock, starts no thread, and draws random numbers
//! from a seeded generator, so the same inputs always produce the same outputs. The production
//! driver and the simulator run the same code.
//!
//! Each component, such as dialing or the sync barrier, is a type with private state in a file of
//! its own. Components share a `Cluster`, which holds what this node knows about the others, and
//! emit outputs through a `Context`. Work that takes several steps is recorded as an enum variant,
//! and resumes when the matching input arrives.

pub mod address;
pub mod admission;
mod announcements;
pub mod backoff;
mod barrier;
pub mod clones;
mod cluster;
mod commands;
mod context;
mod dialing;
pub mod directory;
mod erasure;
mod handoff;
mod heartbeat;
mod ids;
mod input;
mod key;
mod members;
mod node;
mod output;
pub mod overlay;
mod partners;
mod peer;
mod peers;
mod progress;
mod recent;
mod replicas;
pub mod roster;
mod saved;
mod schedule;
mod selection;
mod spaces;
mod state;
mod status;
#[cfg(test)]
mod tests;
mod ticket;
mod time;
pub mod wire;

#[cfg(feature = "internals")]
pub use self::context::Safeguard;
pub use self::ids::{CallId, ConnectionId, DialId};
pub use self::input::{
    Attempt, Command, Connected, ControlLevel, Counterpart, Encounter, Input, JobResult,
    MemberList, Pulled, StoredSpaces,
};
pub use self::key::{ClusterKey, Keys};
pub use self::members::MEMBERS_MAX;
pub use self::node::Setup;
pub use self::output::{Action, DialTarget, Job, Output, Response};
pub use self::progress::Comparison;
#[cfg(feature = "internals")]
pub use self::saved::SavedPeer;
pub use self::saved::{Saved, SpaceOverrides};
pub use self::state::{State, TICK};
pub use self::ticket::{SharedTicket, Ticket};
pub use self::time::Now;
