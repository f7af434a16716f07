//! The terminal: input, output, prompts, progress and signals.
//!
//! Results go to stdout through [`output`]. Messages and prompts go to stderr through [`terminal`].
//! Stored text can come from other people, so both escape control characters.

pub mod indexing;
pub mod input;
mod layout;
pub mod output;
pub mod signals;
pub mod terminal;
pub mod values;
