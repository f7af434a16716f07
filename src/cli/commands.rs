//! The commands, grouped by topic.
//!
//! A command is a function that takes its parsed arguments and the [global
//! options](crate::options::Cli), prints through [`ui`](crate::ui), and returns a
//! [`Failure`](crate::failure::Failure) instead of exiting. A command with many options also
//! defines their struct, whose doc comments are its help text.

pub mod assistants;
pub mod demo;
pub mod diff;
pub mod maintenance;
pub mod patterns;
pub mod replication;
pub mod team;
