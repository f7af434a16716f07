//! Multi-process access to a store.
//!
//! Only one process, the lock holder, has a store open: it locks the directory and runs the writer
//! thread. Other processes send it calls over a Unix socket or a named pipe. [`Access`] hides the
//! difference and, for a shared store, takes over when the lock holder exits.

mod access;
mod backend;
mod calls;
mod claim;
mod control;
mod local;
mod lock_holder;
mod network;
mod remote;
mod removal;
mod request;
mod response;
mod status;

pub use self::access::{Access, WeakHolder};
pub use self::calls::{Call, Request};
pub use self::claim::Claim;
pub use self::local::{Local, PreparedNetwork};
pub use self::network::{
    Admission, Arrivals, ConfiguredPeer, ConfiguredState, Decision, ErasedNode, Joined, Network,
    NetworkCall, NetworkReply, NetworkRequest, PeerState, PeerStatus, PlacementChanges,
    PlacementCursor, PlacementState, ReplacedPeer, SpacePlacement, Synced, Traffic, no_network,
};
pub use self::removal::Removal;
pub use self::request::Effect;
pub use self::status::{Incarnations, QuickStatus, SpaceStatus, Status};
