//! Hides deleted episodes from reads.
//!
//! Each call and each direct read of a space has to name a [`Shows`]. Every result with episodes
//! or texts is redacted. Ids and counts are only exact after a retraction, which comes first unless
//! the read is [passive](ReadMode::Passive).

use std::collections::BTreeMap;

use consilience_crdt::model::{Edit, Pattern, PatternId, SpaceName};
use consilience_crdt::replica::State;

use super::retractor::{Retractor, check_retracted};
use crate::search::SearchHit;
use crate::tombstone::Erased;
use crate::writer::{DumpChanges, Page, PastChange, ReadMode, Result};

/// Removes the deleted episodes and their quotes from a result, or fails.
pub type Redaction<T> = fn(&mut T, &SpaceName, &Erased) -> Result<()>;
/// Keeps only the patterns of a result that pass a test.
pub type Retain<T> = fn(&mut T, &dyn Fn(&Pattern) -> bool);

/// The parts of a space's patterns that a result of the type `T` shows.
pub enum Shows<T> {
    /// No episode, and nothing that an application would take for the state of a pattern.
    Nothing,
    /// The stored bytes, including deleted episodes. Replication and erasure need them unchanged.
    Raw,
    /// No episodes or texts, but ids or counts that a deletion can change.
    Ids(SpaceName),
    /// Episodes or texts.
    Content(SpaceName, Redaction<T>, Retain<T>),
}

impl<T> Shows<T> {
    pub fn ids(space: &SpaceName) -> Self {
        Self::Ids(space.clone())
    }

    pub fn content(space: &SpaceName) -> Self
    where
        T: Redact,
    {
        Self::Content(space.clone(), T::redact, T::retain_patterns)
    }

    /// Runs `read`, and hides the deleted episodes from it.
    pub fn read(
        self,
        retractor: &Retractor,
        mode: ReadMode,
        read: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        if let Self::Ids(space) | Self::Content(space, ..) = &self {
            retractor.before_read(space, mode)?;
        }
        let mut result = read()?;
        if let Self::Content(space, redact, retain) = &self
            && let Some(deleted) = retractor.deleted(space)
        {
            redact(&mut result, space, &deleted)?;
            // A view reads passively, and keeps such a pattern in case a continuation arrives.
            if mode == ReadMode::MayWrite {
                retain(&mut result, &|pattern| {
                    !retractor.removes(space, pattern, &deleted)
                });
            }
        }
        Ok(result)
    }
}

/// A result that can have episodes or texts.
pub trait Redact {
    /// See [`Redaction`].
    fn redact(&mut self, space: &SpaceName, deleted: &Erased) -> Result<()>;

    /// See [`Retain`].
    fn retain_patterns(&mut self, _keep: &dyn Fn(&Pattern) -> bool) {}
}

impl Redact for Option<Pattern> {
    fn redact(&mut self, space: &SpaceName, deleted: &Erased) -> Result<()> {
        if let Some(pattern) = self {
            deleted.redact(pattern, space.is_hidden());
        }
        Ok(())
    }

    fn retain_patterns(&mut self, keep: &dyn Fn(&Pattern) -> bool) {
        self.take_if(|pattern| !keep(pattern));
    }
}

impl Redact for Vec<Pattern> {
    fn redact(&mut self, space: &SpaceName, deleted: &Erased) -> Result<()> {
        for pattern in self {
            deleted.redact(pattern, space.is_hidden());
        }
        Ok(())
    }

    fn retain_patterns(&mut self, keep: &dyn Fn(&Pattern) -> bool) {
        self.retain(keep);
    }
}

impl Redact for Page<Pattern> {
    fn redact(&mut self, space: &SpaceName, deleted: &Erased) -> Result<()> {
        self.0.redact(space, deleted)
    }

    fn retain_patterns(&mut self, keep: &dyn Fn(&Pattern) -> bool) {
        self.0.retain(keep);
    }
}

/// The match itself could reveal a deleted quote, so the whole hit goes.
impl Redact for Vec<SearchHit> {
    fn redact(&mut self, space: &SpaceName, deleted: &Erased) -> Result<()> {
        self.retain_mut(|(pattern, _)| !deleted.redact(pattern, space.is_hidden()));
        Ok(())
    }

    fn retain_patterns(&mut self, keep: &dyn Fn(&Pattern) -> bool) {
        self.retain(|(pattern, _)| keep(pattern));
    }
}

impl Redact for Vec<PastChange> {
    fn redact(&mut self, _: &SpaceName, deleted: &Erased) -> Result<()> {
        for change in self {
            change
                .episodes
                .retain(|id| !deleted.is_deleted(id.as_str()));
            change.removed.retain(|id| !deleted.is_deleted(id.as_str()));
            change.text.take_if(|text| deleted.is_deleted_quote(text));
        }
        Ok(())
    }
}

/// The caller reads the omitted patterns in full.
impl Redact for BTreeMap<PatternId, Edit> {
    fn redact(&mut self, space: &SpaceName, deleted: &Erased) -> Result<()> {
        self.retain(|_, edit| {
            let added = deleted.deleted_among(&edit.added, space.is_hidden());
            added.is_subset(&edit.removed)
        });
        Ok(())
    }
}

/// The states in a dump must match their hashes, so this fails instead of changing one.
impl Redact for Page<State> {
    fn redact(&mut self, space: &SpaceName, deleted: &Erased) -> Result<()> {
        check_retracted(space, self.0.iter(), deleted)
    }
}

impl Redact for DumpChanges {
    fn redact(&mut self, space: &SpaceName, deleted: &Erased) -> Result<()> {
        check_retracted(space, self.states.iter(), deleted)
    }
}
