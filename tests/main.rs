//! Tests of the replication core. `tests/README.md` says which promise each of them checks.
#![allow(clippy::unwrap_used, clippy::format_push_string, missing_docs)]

mod api;
mod belief_threshold;
mod beliefs;
mod cached_feed;
mod clusters;
#[allow(deprecated)]
mod compatible;
mod contains;
mod costs;
mod crdt_laws;
mod descriptions;
mod drops;
mod engram;
mod erasures;
mod expiry;
mod feed;
mod fields;
mod forks;
mod format0;
#[cfg(target_os = "linux")]
mod full_disk;
mod full_text;
mod fuzz;
mod kill;
mod layers;
mod member_removal;
mod mixed_files;
#[cfg(feature = "net")]
mod networks;
#[cfg(target_os = "linux")]
mod power;
mod pulls;
mod readme;
mod regressions;
mod removed_beliefs;
mod rules;
mod samples;
#[cfg(feature = "net")]
mod scale;
mod search;
mod semantic_feed;
#[cfg(target_os = "linux")]
mod shim;
mod short_lived;
mod storage;
mod store;
mod support;
mod tombstones;
mod vector_search;
mod wire;
