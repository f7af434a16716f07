//! The sizes from which the store keeps only a sample of a pattern's episodes in memory.

use std::cell::Cell;

/// How the episodes of large patterns are held in memory. Tests lower the limits to reach that code
/// with little data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SampleLimits {
    /// A pattern with more episodes is large.
    pub large_pattern: usize,
    /// The number of episodes in a sample.
    pub sample: usize,
}

thread_local! {
    static CURRENT: Cell<SampleLimits> = const { Cell::new(SampleLimits::DEFAULT) };
}

impl SampleLimits {
    /// The limits outside of tests.
    pub const DEFAULT: Self = Self {
        // Reading a larger pattern takes longer than a job of the writer thread.
        large_pattern: 256,
        // The summary of a belief promises this number.
        sample: 100,
    };

    /// Returns the limits of this thread. Without the feature `internals`, they are the default.
    #[inline]
    pub fn current() -> Self {
        if cfg!(feature = "internals") {
            CURRENT.get()
        } else {
            Self::DEFAULT
        }
    }

    /// Replaces the limits of this thread until the next call.
    #[cfg(feature = "internals")]
    pub fn enter(self) {
        CURRENT.set(self);
    }
}
