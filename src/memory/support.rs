//! Helpers that this crate shares with the command line. Not a stable API.

pub mod files;
pub(crate) mod json;
pub mod store;
pub mod sync;
pub mod system;
pub mod text;
pub mod time;
