//! Keeps the log and the index within a multiple of the live data.
//!
//! There is one way to compact the log, a **pass** over all spaces, and at most one pass at a time.
//! `background.rs` decides when one starts by itself, and keeps it ahead of writes. `requested.rs`
//! runs one for an erasure, a repair or `compact`. `renewal.rs` decides when the files of the
//! index are replaced.

mod background;
mod pass;
pub(super) mod renewal;
mod requested;
pub(super) mod state;
