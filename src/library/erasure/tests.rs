//! Fixed cases for the rules that `sim/erasure.rs` does not check: limits, expiry, confirmations,
//! and the absence of needless work.

mod cleanups;
mod lists;
mod node;
