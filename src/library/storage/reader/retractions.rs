//! Notes in memory whose citations were retracted from which patterns, until a feed asks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use consilience_crdt::model::{Actor, PatternId};

use crate::concurrency::lock;

/// For each space number, the patterns with the engine actors that have lost episodes there.
#[derive(Default)]
pub struct Retractions(Mutex<BTreeMap<u16, BTreeSet<(PatternId, Actor)>>>);

impl Retractions {
    /// Notes that an entry of `actor` has lost episodes.
    pub fn note(&self, space: u16, pattern: &PatternId, actor: Actor) {
        let mut all = lock(&self.0);
        all.entry(space)
            .or_default()
            .insert((pattern.clone(), actor));
    }

    /// Whether any retraction from a space is noted.
    pub fn has_any(&self, space: u16) -> bool {
        lock(&self.0).contains_key(&space)
    }

    /// Removes and returns the retractions from a space that `is_taken` selects.
    pub fn take(
        &self,
        space: u16,
        is_taken: impl Fn(&PatternId, &Actor) -> bool,
    ) -> Vec<(PatternId, Actor)> {
        let mut all = lock(&self.0);
        let noted = all.remove(&space).unwrap_or_default().into_iter();
        let (taken, kept): (BTreeSet<_>, _) =
            noted.partition(|(pattern, actor)| is_taken(pattern, actor));
        if !kept.is_empty() {
            all.insert(space, kept);
        }
        taken.into_iter().collect()
    }
}
