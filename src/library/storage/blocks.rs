//! Stores a large pattern in pieces, so that an event costs the same as in a small pattern.
//!
//! A small pattern is one row of the index. A large one has a **head** in that row, with everything
//! but the episodes, and sorted **blocks** of `(episode, dot)` pairs in rows of their own. An event
//! reads and writes the head, and one block for each episode that it names. The head has every
//! opinion, so a write takes time in proportion to the nodes that have one.
//!
//! To the CRDT, a missing pair is a removal, so a pattern must never be read with fewer pairs than
//! it has. Each block records its range of episodes, and the head has a checksum of all pairs. A
//! gap between two ranges or a wrong checksum is damage, for which the index is rebuilt from the
//! log. `recovery.rs` handles the patterns that a crash has left half written.

mod block;
mod head;
mod read;
mod recovery;
mod write;

pub use self::head::Head;
pub(super) use self::head::Row;
pub use self::read::Detail;
pub(super) use self::read::PatternRows;
pub(super) use self::recovery::repair_torn_patterns;
