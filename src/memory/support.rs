//! Helpers that this crate shares with the command line. Not a stable API.

pub mod files;
pub(crate) mod json;
pub(crate) mod lead_in;
pub mod relay;
pub(crate) mod state_files;
pub mod store;
pub mod system;
pub mod text;
pub mod time;

pub use self::state_files::without_locks;
