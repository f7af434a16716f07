//! Simulations that compare a design with the alternatives that were rejected.
//!
//! ```sh
//! cargo test --test designs -- --include-ignored --nocapture
//! ```
#![allow(clippy::unwrap_used)]

mod member_removal;
mod schedules;
#[path = "../../tests/support/seeds.rs"]
mod seeds;
mod zones;
