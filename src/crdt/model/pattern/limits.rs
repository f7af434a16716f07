//! The sizes from which the episodes of a pattern are packed.

use std::cell::Cell;

/// How the episodes of large patterns are held in memory. The limits affect no result, so tests
/// lower them to reach that code with little data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PackingLimits {
    /// A pattern with more episodes is large.
    pub large_pattern: usize,
    /// The most packed episodes in one chunk.
    pub chunk: usize,
}

thread_local! {
    static CURRENT: Cell<PackingLimits> = const { Cell::new(PackingLimits::DEFAULT) };
}

impl PackingLimits {
    /// The limits outside of tests.
    pub const DEFAULT: Self = Self {
        // Reading a larger pattern takes longer than a job of the writer thread.
        large_pattern: 256,
        // At 8,000 UUIDs, copying the changed chunks then takes about as long as sharing the
        // others.
        chunk: if cfg!(test) { 4 } else { 512 },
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
