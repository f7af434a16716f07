//! The commands for the memories of assistants. Each file has the command of its name.
//!
//! The commands parse, confirm and print. What they do to memories, configurations and the model is
//! in `consilience_memory`, so that other programs can do the same.

pub mod copy;
pub mod mcp;
pub mod model;
mod offers;
pub mod open;
pub mod pin;
pub mod recall;
pub mod remember;
pub mod setup;
