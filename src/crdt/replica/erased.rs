//! What a replica needs to know about the erasures of its store.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use crate::model::{Dot, Key, PatternId};

/// What an erasure has removed from a space. A repair does not restore it.
#[derive(Clone, Debug)]
pub struct Erased {
    /// The patterns that were erased.
    pub patterns: ErasedPatterns,
    /// The last event of each actor that the erasure depends on.
    pub events: Vec<Dot>,
}

/// The patterns of an [`Erased`].
#[derive(Clone)]
pub enum ErasedPatterns {
    /// The patterns with these keys. It is not known which of their entries the erasure has seen.
    Keys(BTreeSet<Key>),
    /// The patterns that the function selects. The erasure has seen exactly its events.
    Selected(Arc<dyn Fn(&PatternId) -> bool + Send + Sync>),
}

impl fmt::Debug for ErasedPatterns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keys(keys) => f.debug_tuple("Keys").field(keys).finish(),
            Self::Selected(_) => f.debug_tuple("Selected").finish_non_exhaustive(),
        }
    }
}

impl Erased {
    /// Whether the erasure concerns the pattern with this key and id.
    pub(super) fn names(&self, key: &Key, id: &PatternId) -> bool {
        match &self.patterns {
            ErasedPatterns::Keys(keys) => keys.contains(key),
            ErasedPatterns::Selected(is_selected) => is_selected(id),
        }
    }

    /// Whether the erasure may have removed the entry with this dot from a pattern that it names.
    pub(super) fn may_cover(&self, dot: &Dot) -> bool {
        match self.events.iter().find(|last| last.actor == dot.actor) {
            Some(last) => dot.counter <= last.counter,
            None => matches!(self.patterns, ErasedPatterns::Keys(_)),
        }
    }
}
