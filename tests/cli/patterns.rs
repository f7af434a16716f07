//! Commands that write, read and search the patterns of one store: their arguments, output and
//! errors.

mod beliefs;
mod commands;
mod fields;
mod filters;
mod ids;
mod indexing;
mod inspection;
mod lists;
mod merges;
mod overwrite;
mod streams;
mod tables;
#[cfg(target_os = "linux")]
mod terminal;
mod texts;
mod values;
pub mod writers;
