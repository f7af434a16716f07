//! Keeps the log within a multiple of its live data.
//!
//! There is one way to compact the log, a **pass** over all spaces, and at most one pass at a time.
//! `background.rs` decides when one starts by itself, and keeps it ahead of writes. `requested.rs`
//! runs one for an erasure, a repair or `compact`, and then renews the index (`renewal.rs`).

mod background;
mod pass;
mod renewal;
mod requested;
pub(super) mod state;
