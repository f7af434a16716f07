//! Keeps the spaces of a store in sync with those of its peers.
//!
//! A cluster is defined by a secret key, without which a connection ends before any protocol is
//! negotiated. New events spread by gossip, and pulls (see [`consilience_crdt::replica`]) fetch
//! whatever gossip misses.
//!
//! All decisions are made by [`proto`], a state machine without I/O. The `driver` feeds it with
//! events from the libp2p `transport` and from the store, and performs its outputs. The driver runs
//! on its own thread, and is the only asynchronous code in the library. Other threads reach it
//! through a `handle`, whose calls block with a timeout.

mod api;
mod connection_settings;
mod driver;
mod error;
mod handle;
mod jobs;
mod launcher;
mod log_filter;
#[cfg(not(feature = "internals"))]
mod member_list;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod member_list;
mod peer_name;
mod persist;
pub mod proto;
mod repairs;
mod resolver;
mod settings;
mod spaces;
mod ticket;
mod transport;

#[cfg(feature = "internals")]
pub use libp2p::PeerId;

pub use self::api::Config;
pub use self::connection_settings::ConnectionSettings;
pub use self::transport::listening_addresses;
#[cfg(feature = "internals")]
pub use self::transport::{COMPRESSION, gossip_message};
