//! Prepares a space for a read.
//!
//! Each call and each direct read of a space has to name a [`Shows`]. No stored pattern has a
//! deleted episode, but removing the emptied patterns and applying the erasure of a space take
//! writes. These come first, unless the read is [passive](ReadMode::Passive).

use consilience_crdt::model::{Pattern, SpaceName};

use super::retractor::Retractor;
use crate::error::Result;
use crate::search::SearchHit;
use crate::writer::{Page, ReadMode};

/// Keeps only the patterns of a result that pass a test.
pub type Retain<T> = fn(&mut T, &dyn Fn(&Pattern) -> bool);

/// The parts of a space's patterns that a result of the type `T` shows.
pub enum Shows<T> {
    /// No episode, and nothing that an application would take for the state of a pattern.
    Nothing,
    /// The stored bytes. Replication and erasure need them even if the space cannot be read.
    Raw,
    /// Anything that a deletion can change.
    State(SpaceName),
    /// Like `State`, for whole patterns. Those that are about to be removed are left out.
    Patterns(SpaceName, Retain<T>),
}

impl<T> Shows<T> {
    pub fn state(space: &SpaceName) -> Self {
        Self::State(space.clone())
    }

    pub fn patterns(space: &SpaceName) -> Self
    where
        T: HasPatterns,
    {
        Self::Patterns(space.clone(), T::retain_patterns)
    }

    /// Finishes the pending work of the space, and runs `read`.
    pub fn read(
        self,
        retractor: &Retractor,
        mode: ReadMode,
        read: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let (Self::State(space) | Self::Patterns(space, _)) = &self else {
            return read();
        };
        retractor.before_read(space, mode)?;
        let mut result = read()?;
        // The read itself may have caused a rebuild of the index.
        retractor.writer.check_retracted(space)?;

        // A view reads passively, and keeps such a pattern in case a continuation arrives.
        if let (Self::Patterns(_, retain), ReadMode::MayWrite) = (&self, mode) {
            retain(&mut result, &|pattern| !retractor.removes(space, pattern));
        }
        Ok(result)
    }
}

/// A result that has whole patterns.
pub trait HasPatterns {
    /// See [`Retain`].
    fn retain_patterns(&mut self, keep: &dyn Fn(&Pattern) -> bool);
}

impl HasPatterns for Option<Pattern> {
    fn retain_patterns(&mut self, keep: &dyn Fn(&Pattern) -> bool) {
        self.take_if(|pattern| !keep(pattern));
    }
}

impl HasPatterns for Page<Pattern> {
    fn retain_patterns(&mut self, keep: &dyn Fn(&Pattern) -> bool) {
        self.0.retain(keep);
    }
}

impl HasPatterns for Vec<SearchHit> {
    fn retain_patterns(&mut self, keep: &dyn Fn(&Pattern) -> bool) {
        self.retain(|(pattern, _)| keep(pattern));
    }
}
