//! The state of each exchanged space, from which the digest of the store is computed.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{Digest, SpaceName};

use super::folder::Name;

/// A digest of a space, and the number of its patterns.
pub type State = (Digest, usize);

#[derive(Default)]
pub struct States {
    /// By application space, which follows its tombstones.
    pub by_space: BTreeMap<SpaceName, Vec<(Name, State)>>,
    /// The spaces that were omitted because they are being dropped. They are read again each time,
    /// so that cancelling a drop changes the digest.
    pub dropping: BTreeSet<SpaceName>,
    /// The digest of the store when it had these states.
    pub digest: Digest,
}
