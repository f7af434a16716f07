//! The commands that create, join, run and leave shared memories.

pub mod join;
pub mod leave;
mod machines;
mod node;
pub mod nodes;
pub mod share;
pub mod status;
