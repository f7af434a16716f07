//! Converts what the disk formats before 5 have left in a store.
//!
//! | module | finds | runs |
//! |---|---|---|
//! | `permissions` | a log that other users can read | before the log is opened |
//! | `sled_files` | sled's files in the index directory itself | before the index is opened |
//! | `log_start` | a log that does not record its start | when the log is opened |
//! | `deltas` | changes that are stored apart from their patterns | when the index is opened |
//! | `sorted_blocks` | an index without a table of episodes | when the index is opened |
//!
//! Each upgrade recognizes its data, and does not ask the file `FORMAT`. That file can be lost, or
//! newer than the files that a backup has put beside it. Recognizing the data takes no scan. Three
//! invariants hold:
//!
//! - An upgrade can be interrupted and repeated at any step.
//! - No upgrade discards an intact index, which may be the only record of what a damaged log has
//!   lost.
//! - If an upgrade cannot write, the store opens without it, and the upgrade stays due.
//!
//! Format 0 has no log, and is migrated as a whole by `store/format0.rs`. Patterns that are
//! marked as lacking entries are not converted here: see `replica/repair.rs` in the CRDT's crate.

pub mod deltas;
pub mod log_start;
pub mod permissions;
pub mod sled_files;
pub mod sorted_blocks;
