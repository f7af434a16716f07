//! Which nodes replicate which spaces.
//!
//! Each node decides that for itself (`selection.rs`), and announces it to all others
//! (`announcements.rs`). The resulting directory (`directory.rs`) serves only to find replicas and
//! to count them (`replicas.rs`). It can be stale, so a node that drops a space relies on a
//! confirmation from another replica instead: see `handoff.rs`.

pub(super) mod announcements;
pub mod directory;
pub(super) mod handoff;
pub(super) mod replicas;
pub(super) mod selection;
