//! The rules for a store's spaces as a whole: how many it can have, and which of them may leave
//! this machine. This module performs no I/O.

mod limits;
mod policy;

pub use limits::{
    NAMED_SPACES_MAX, SPACES_MAX, STORED_SPACES_MAX, STORED_SPACES_WARNING, list_spaces,
};
pub use policy::{
    Channel, NamedBy, SavedSpaces, ServerLimits, SortedNames, SortedSpaces, SpaceLists, Withheld,
};

/// The file in the directory of a store that holds its [`SavedSpaces`].
pub const SPACES_FILE: &str = "spaces.json";
