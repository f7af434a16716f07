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
//!
//! The components are grouped by the question that they answer: `membership` (who is in the
//! cluster), `links` (whom to connect to), `placement` (who replicates what) and `sync` (when to
//! pull). `state.rs` routes inputs to them, and `node.rs` has the steps that involve several.

pub mod backoff;
mod cluster;
mod context;
mod ids;
mod input;
pub mod links;
pub mod membership;
mod node;
mod output;
pub mod placement;
mod recent;
mod saved;
mod state;
mod sync;
#[cfg(test)]
mod tests;
mod time;
pub mod wire;

#[cfg(feature = "internals")]
pub use self::context::Safeguard;
pub use self::ids::{CallId, ConnectionId, DialId};
pub use self::input::{
    Attempt, Command, Connected, Counterpart, Encounter, Input, JobResult, MemberList, Polled,
    PullResult, Pulled, SpaceState, StoredSpaces, Transfer,
};
pub use self::membership::key::{ClusterKey, Keys, TopicSet};
pub use self::membership::members::MEMBERS_MAX;
pub use self::membership::ticket::{Invitation, SharedTicket, Ticket, TicketKind};
pub use self::node::Setup;
pub use self::output::{Action, DialTarget, Job, Output, Response};
pub use self::saved::Saved;
#[cfg(feature = "internals")]
pub use self::saved::SavedPeer;
pub use self::state::{State, TICK};
#[cfg(feature = "internals")]
pub use self::sync::offer::OfferUpdate;
pub use self::sync::offer::{OfferReceiver, OfferSender, Offered};
pub use self::sync::progress::Comparison;
pub use self::sync::topics::{SUBSCRIBED_MAX, Subscription, Topic};
pub use self::sync::tracker::Tracker;
pub use self::time::Now;
