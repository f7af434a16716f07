//! The sizes of stored patterns, which decide when the log is compacted.

use std::iter::Sum;
use std::ops::{Add, Sub};

/// About how many bytes a stored pattern takes, or several together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Size<T = u32> {
    /// The id and the entries, which both the log and the index hold.
    pub entries: T,
    /// The embeddings and texts, which only the log holds.
    pub contents: T,
}

/// The sum of many [`Size`]s.
pub type TotalSize = Size<u64>;

impl TotalSize {
    /// The bytes in the log.
    pub fn bytes(self) -> u64 {
        self.entries + self.contents
    }
}

impl From<Size> for TotalSize {
    fn from(size: Size) -> Self {
        Self {
            entries: size.entries.into(),
            contents: size.contents.into(),
        }
    }
}

impl Add for TotalSize {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            entries: self.entries + other.entries,
            contents: self.contents + other.contents,
        }
    }
}

impl Sub for TotalSize {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            entries: self.entries - other.entries,
            contents: self.contents - other.contents,
        }
    }
}

impl Sum for TotalSize {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::default(), Add::add)
    }
}
