//! End-to-end tests of the command line, with real processes, files and sockets.
#![allow(clippy::unwrap_used)]

mod assistants;
#[path = "../support/child.rs"]
mod child;
#[path = "../support/contains.rs"]
mod contains;
mod documentation;
mod http;
mod machines;
mod memories;
mod mixed_versions;
mod monitoring;
#[path = "../support/mount.rs"]
mod mount;
mod operations;
mod patterns;
mod remotes;
#[path = "../support/samples.rs"]
mod samples;
#[path = "../support/seeds.rs"]
mod seeds;
mod shared;
#[path = "../shim/library.rs"]
mod shim;
mod stores;
mod support;
mod sync;
mod web_ui;

#[allow(clippy::wildcard_imports)]
use self::support::*;
