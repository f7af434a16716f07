//! What is kept for backward compatibility. Nothing else in the library uses it.
//!
//! Each deprecated method is a thin wrapper that keeps its signature and results, is hidden from
//! the documentation, and names its replacement in a deprecation note. The groups and conflicts of
//! [`Inspector`](crate::Inspector) are here because they keep the results of earlier versions.

#![allow(deprecated)]

mod conflicts;
mod groups;
mod space;
mod store;
mod types;

pub use self::conflicts::Conflict;
pub use self::groups::PatternGroup;
pub use self::types::{Belief, Query};
