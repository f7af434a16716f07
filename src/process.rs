//! Multi-process access to a store.
//!
//! Only one process, the lock holder, has a store open: it locks the directory and runs the writer
//! thread. Other processes send it calls over a Unix socket or a named pipe. [`Access`] hides the
//! difference and, for a shared store, takes over when the lock holder exits.

mod access;
mod calls;
mod conflicted;
mod continuations;
mod control;
mod eraser;
mod key_family;
mod keyring;
mod local;
mod lock_holder;
mod network;
mod private_file;
mod remote;
mod request;
mod response;
mod retractor;
mod shared_key;
mod status;
mod store_dir;
mod survivors;

pub use self::access::Access;
pub use self::calls::{Call, Request};
pub use self::conflicted::warn_about_conflicted_copies;
pub use self::key_family::{FamilyKey, KeyId, file_names};
pub use self::keyring::{FolderKey, FormerKey, KeyFileUse, Keyring};
pub use self::local::{Local, PreparedNetwork};
pub use self::network::{
    Admission, Arrivals, ConfiguredPeer, ConfiguredState, Decision, ErasedNode, Joined,
    NETWORK_KEY, Network, NetworkCall, NetworkRequest, PeerState, PeerStatus, PlacementState,
    ReplacedPeer, SpacePlacement, Synced, Traffic, no_network,
};
pub use self::private_file::PrivateFile;
pub use self::remote::older::Capability;
pub use self::request::{Effect, decode};
pub use self::retractor::{EngineWrites, SpaceErasure};
pub use self::shared_key::SharedKey;
pub use self::status::{Incarnations, QuickStatus, SpaceStatus, Status};
pub use self::store_dir::{Incarnation, StoreDir, lock, repair, replace_file};
