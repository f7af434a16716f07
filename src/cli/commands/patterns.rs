//! The commands that read and change the patterns of a space.
//!
//! [`queries`] reads, [`changes`] and [`erase`] write by pattern id, and [`words`] by name or text.
//! A write changes only the selected space, and [`shared_matches`] names the other spaces and
//! shared memories that match too.

pub mod changes;
pub mod conflicts;
pub mod erase;
pub mod filters;
pub mod history;
pub mod ids;
pub mod projects;
pub mod queries;
pub mod shared_matches;
pub mod threshold;
pub mod words;
