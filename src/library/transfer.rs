//! Export and import of JSON text: dumps, and files of plain observations.
//!
//! A dump holds the CRDT state of a space, and loading it merges that state like a sync with a
//! peer. Plain observations become new local writes. In both cases the entire input is validated
//! and spooled to a temporary file before anything is stored.

pub mod backup;
mod clones;
mod dump;
mod erased;
mod lines;
mod load;
mod parse;
mod plain;
mod restore;
pub mod selection;
pub mod spool;
mod values;
mod withheld;

use std::collections::{BTreeMap, BTreeSet};

pub use self::lines::EVENTS_MAX;
use consilience_crdt::model::{Digest, Key, PatternId, SpaceName};

/// The digest of each readable pattern in a space.
type Digests = BTreeMap<Key, Digest>;

/// The result of loading a file into one space. Each dump in a file has its own result.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools)] // They are independent.
pub struct Loaded {
    /// The destination space.
    pub space: SpaceName,
    /// The number of distinct patterns that the file has for this space.
    pub patterns: usize,
    /// The number of those patterns that the load created or changed in the store.
    pub changed: usize,
    /// The number of patterns that were removed after the dump was written and therefore stay
    /// removed. See [`Store::restore`](crate::Store::restore).
    pub removed: usize,
    /// Fields that were ignored because they are unknown or depend on a field that is missing.
    pub unknown_fields: BTreeSet<String>,
    /// Patterns whose label, episodes, confidence or strength was edited in the dump. Such edits
    /// have no effect, because only the events are loaded.
    pub edited: BTreeSet<PatternId>,
    /// Whether the dump's tombstones were left out, because the destination holds other data that
    /// they could delete. The trash is then missing, and engines can report removed patterns again.
    pub has_skipped_tombstones: bool,
    /// The number of patterns that were left out, because they were erased or removed forever after
    /// the dump was written.
    pub erased: usize,
    /// Whether the whole space was left out, because it was erased after the dump was written.
    pub is_erased_space: bool,
    /// The erased patterns that
    /// [`Store::restore_including_erased`](crate::Store::restore_including_erased) has brought
    /// back, other than those of an erased space.
    pub revived: BTreeSet<PatternId>,
    /// Whether that method may have brought back other erased data too, such as an earlier text.
    pub may_have_revived_others: bool,
    /// What the load has found if the dump is from a copy of this store.
    #[doc(hidden)]
    pub copy: Option<FromCopy>,
    /// Whether the load has [paused](crate::Cluster::pause_space) the space, because it is new to
    /// this store, and the store that wrote the backup did not replicate it.
    pub has_paused: bool,
}

/// What a load does about the concurrent confidences of a store and its copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FromCopy {
    /// The store has taken a new identity, so both count.
    Separated,
    /// This many patterns show only the newer one.
    Hidden(usize),
}

impl Loaded {
    fn new(space: SpaceName, patterns: usize) -> Self {
        Self {
            space,
            patterns,
            changed: 0,
            removed: 0,
            unknown_fields: BTreeSet::new(),
            edited: BTreeSet::new(),
            has_skipped_tombstones: false,
            erased: 0,
            is_erased_space: false,
            copy: None,
            revived: BTreeSet::new(),
            may_have_revived_others: false,
            has_paused: false,
        }
    }
}

fn count_changed(patterns: &[Key], before: &Digests, after: &Digests) -> usize {
    patterns
        .iter()
        .filter(|key| before.get(key) != after.get(key))
        .count()
}
