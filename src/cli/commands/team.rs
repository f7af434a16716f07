//! The commands that create, join, show and leave shared memories.
//!
//! A command that needs the network uses the [`node`] of a long-running process if there is one.
//! Before a key reaches the user's other [`machines`], the command lists them.

pub mod join;
pub mod leave;
mod machines;
mod node;
pub mod share;
pub mod status;
