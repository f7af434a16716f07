//! Tests of the crate `consilience-crdt` alone, on replicas in memory: the laws of the merge,
//! pulls, Merkle anti-entropy and forks.
#![allow(clippy::unwrap_used, missing_docs)]

mod abridged;
mod checks;
mod forks;
mod laws;
mod nested_map;
mod orswot;
mod pulls;
mod regressions;
mod support;
