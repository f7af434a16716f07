//! How many spaces a store can have, and how many of them a message names.

use std::fmt::Display;

use itertools::Itertools;

/// The application spaces that a store has room for. The log has 65,535 space numbers, and each
/// such space takes up to three: for itself, its tombstones, and the records of a feed.
pub const SPACES_MAX: usize = 20_000;
/// With this many spaces of all kinds, a store creates no more for other nodes, and fails its
/// health check. The remaining numbers are left to its own writes, and to the tombstones of its
/// spaces.
pub const STORED_SPACES_MAX: usize = 3 * SPACES_MAX + 100;
/// From this many, a store logs a warning when it creates a space: 90% of the limit.
pub const STORED_SPACES_WARNING: usize = STORED_SPACES_MAX / 10 * 9;
/// The most spaces that a message names.
pub const NAMED_SPACES_MAX: usize = 10;

/// Joins the first few of `spaces` with commas, and counts the rest.
pub fn list_spaces(spaces: impl IntoIterator<Item: Display>) -> String {
    let mut spaces = spaces.into_iter();
    let first = spaces.by_ref().take(NAMED_SPACES_MAX).join(", ");
    match spaces.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
