//! Records what the writer has yet to check for deleted episodes: see `writer/deletions.rs`.
//!
//! The changes of the next commit are listed in memory. A space whose rows have changed without
//! that check is **unchecked**, which a row of the index records. That happens if the index is
//! rebuilt or converted, and if a replay continues a merge or skips damage. Other replayed records
//! need no check, because the log has a citation and its retraction in one write.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::codec::encode;
use consilience_crdt::model::{EpisodeId, Key};

/// A pattern that has changed, and what it has gained.
pub type ChangedPattern = (Key, Added);

/// The episodes that a large pattern has gained. For a small pattern, any of them may be new.
#[derive(Clone)]
pub enum Added {
    Only(Vec<EpisodeId>),
    Unknown,
}

#[derive(Default)]
pub(super) struct Unchecked {
    pub spaces: BTreeSet<u16>,
    /// Whether `spaces` differs from its row.
    pub is_unsaved: bool,
    pub changes: BTreeMap<u16, Vec<ChangedPattern>>,
}

impl Unchecked {
    pub fn row(&self) -> Option<Vec<u8>> {
        (!self.spaces.is_empty()).then(|| encode(&self.spaces))
    }
}
