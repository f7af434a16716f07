//! What engines report, the beliefs that result, and the tombstones that keep removed beliefs from
//! returning. These tests check the promises of `docs/design/engines.md`.

mod belief_threshold;
mod beliefs;
mod cached_feed;
#[cfg(feature = "net")]
mod conflicts;
#[cfg(feature = "net")]
mod deletions;
#[cfg(feature = "net")]
mod engram;
mod expiry;
mod feed;
#[cfg(feature = "net")]
mod host;
mod removed_beliefs;
mod retired;
mod semantic_feed;
mod summaries;
mod tombstones;
mod trash;
