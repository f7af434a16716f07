//! The sync protocol, by which a replica fetches from one peer whatever it is missing.
//!
//! A pull has a client and a server, which exchange the messages of `message.rs`. They first
//! compare digests of their version vectors: see `vector.rs`. If those differ, the server sends the
//! missing events from its log. If it has compacted them away, the client compares Merkle trees and
//! fetches the states of patterns: see `catch_up.rs` and `abridged.rs`.
//!
//! Both sides are state machines that borrow the replica for one step at a time, so other writes
//! can happen between any two messages. The caller carries the messages.

mod abridged;
mod bitmap;
mod catch_up;
pub(super) mod client;
pub(super) mod message;
mod peer;
pub(super) mod server;
mod vector;
