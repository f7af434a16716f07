//! Adds the memory server and the hooks to the assistants on this machine, and reverts that.
//!
//! Every change is planned first, so that the caller can show its diff and ask for confirmation. A
//! [`Planner`] computes a [`Plan`] for each [`Assistant`], and [`Planner::apply`] backs up the
//! configuration file and writes the change. [`Undo`] plans and applies the reverse change. Edits
//! keep the comments and layout of a file.

mod assistants;
mod config;
mod diff;
mod document;
mod effects;
mod entry;
mod hooks;
mod invocation;
mod official;
mod plan;
mod servers;
mod shell;
mod undo;
mod variables;
mod vscode;

pub use self::assistants::Assistant;
pub use self::entry::server_entry;
pub use self::invocation::Target;
pub use self::plan::{Plan, Planner};
pub use self::undo::Undo;
