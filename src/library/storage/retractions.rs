//! Notes in memory whose citations were retracted from which patterns, until a feed asks.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{Actor, PatternId};

use super::reader::Reader;
use super::sharing::lock;

/// For each space number, the patterns with the engine actors that have lost episodes there.
pub(super) type Retractions = BTreeMap<u16, BTreeSet<(PatternId, Actor)>>;

impl Reader {
    /// Whether any retraction from a space is noted.
    pub fn has_retractions(&self, space: u16) -> bool {
        lock(&self.retractions).contains_key(&space)
    }

    /// Removes and returns the noted retractions from a space that `is_taken` selects.
    pub fn take_retractions(
        &self,
        space: u16,
        is_taken: impl Fn(&PatternId, &Actor) -> bool,
    ) -> Vec<(PatternId, Actor)> {
        let mut all = lock(&self.retractions);
        let noted = all.remove(&space).unwrap_or_default().into_iter();
        let (taken, kept): (BTreeSet<_>, _) =
            noted.partition(|(pattern, actor)| is_taken(pattern, actor));
        if !kept.is_empty() {
            all.insert(space, kept);
        }
        taken.into_iter().collect()
    }
}
