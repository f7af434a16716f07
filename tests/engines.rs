//! What engines report, the beliefs that result, and the tombstones that keep removed beliefs from
//! returning. These tests check the promises of `docs/design/engines.md`.

mod belief_threshold;
mod beliefs;
mod cached_feed;
mod deletions;
mod engram;
mod expiry;
mod feed;
mod removed_beliefs;
mod retired;
mod semantic_feed;
mod summaries;
mod tombstones;
mod trash;
