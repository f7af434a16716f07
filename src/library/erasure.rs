//! Erasure: keeping the content of removed patterns out of the files of every node.
//!
//! An [`Erasure`] is a request that covers some or all patterns of a space, and names the events
//! that removed them. A store upholds this invariant until the request expires, after
//! `RETENTION_SECS`:
//!
//! > Once a store has applied the events of a request and is idle, none of its files holds an
//! > entry that those events removed.
//!
//! Two rules provide it:
//!
//! 1. A replica never logs an entry that it has already removed. Events are applied in causal
//!    order, so they cannot bring one, and a catch-up leaves such entries out of the states that it
//!    fetches: see `replica/traces.rs`.
//! 2. Whenever a replica comes to have the events of a request, the store rewrites its log if that
//!    holds anything removed from the patterns, and purges its derived files: see `review.rs`.
//!
//! Concurrent and later writes are not covered. Manual ones survive, along with the ids that they
//! name, and `tombstone/erased/copies.rs` removes the others. `whole.rs` extends a request to
//! everything that a space has held, and `records.rs` to the records of feeds.
//!
//! `list.rs` replicates requests through the member list, `exchange/protocol.rs` through a shared
//! folder, and `stored.rs` encodes them as patterns. All I/O goes through [`ErasureIo`].

mod list;
mod records;
mod request;
mod review;
mod standings;
mod stored;
#[cfg(test)]
mod tests;
mod whole;

pub use consilience_crdt::replica::ALL_PATTERNS;
pub use list::{acknowledgements, share};
#[cfg(feature = "internals")]
pub use request::RETENTION_SECS;
pub use request::{EVENTS_MAX, Erasure, ErasureIo, KEYS_MAX, PATTERNS_MAX};
pub use review::{Cleanup, Progress, Review};
pub use stored::{add, current, engine_records, parse_dot, plan_new, readable_in, space};
pub use whole::{REMOVAL_BATCH, is_vacant};
