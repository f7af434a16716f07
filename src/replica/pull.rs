//! The sync protocol, by which a replica fetches from one peer whatever it is missing.
//!
//! A pull has a client and a server, which exchange the messages of `message.rs`. The server
//! replies to the client's version vector with events from its log. If those have been compacted
//! away, the client compares Merkle trees and fetches whole states: see `catch_up.rs`.
//!
//! Both sides are state machines that borrow the replica for one step at a time, so other writes
//! can happen between any two messages. The caller carries the messages.

mod catch_up;
pub(super) mod client;
pub(super) mod message;
mod peer;
pub(super) mod server;
