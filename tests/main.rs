//! Tests of the replication core. `docs/evidence.md` lists the promises that they check.
#![allow(clippy::unwrap_used, clippy::format_push_string, missing_docs)]

mod api;
mod durability;
mod engines;
mod fuzz;
mod layers;
mod replication;
mod search;
#[cfg(target_os = "linux")]
mod shim;
mod simulation;
mod store;
mod support;
#[cfg(all(unix, feature = "net"))]
mod whole_store;
