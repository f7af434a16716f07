//! The commands that create, join, show and leave shared memories.
//!
//! Before a key reaches the user's other [`machines`], the command lists them.

pub mod join;
pub mod leave;
pub mod machines;
pub mod share;
pub mod status;
