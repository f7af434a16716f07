//! Looks after the replicas whose log is damaged: see `replica/repair/damaged_log.rs` in the CRDT's
//! crate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{EpisodeId, Invalid, PatternId, SpaceName};
use consilience_crdt::replica::{ErasedPatterns, Storage};

use super::WriterThread;
use crate::concurrency::lock;
use crate::erasure;
use crate::storage::SpaceReplica;
use crate::tombstone::{Marks, RetiredHeader, Salt, is_sentinel, space_of};

impl WriterThread {
    /// Tells the damaged replicas what their repair must not restore. `changed` lists the spaces
    /// that the last commit has changed or opened.
    pub(super) fn share_erasures_with_damaged(&mut self, changed: &[SpaceName]) {
        let is_damaged = |name: &&SpaceName| match self.replicas.get(*name) {
            Some(replica) => replica.has_damaged_log(),
            None => false,
        };
        let with_losses = lock(&self.shared.spaces_with_losses);
        if with_losses.is_empty() {
            return;
        }

        let requests = erasure::space();
        let outdated: Vec<SpaceName> = if changed.contains(&requests) {
            with_losses.iter().filter(is_damaged).cloned().collect()
        } else {
            let is_outdated = |name: &&SpaceName| {
                changed.contains(name) && !self.replicas[*name].knows_erased()
                    || changed.contains(&space_of(name))
            };
            let damaged = with_losses.iter().filter(is_damaged);
            damaged.filter(is_outdated).cloned().collect()
        };
        drop(with_losses);
        if outdated.is_empty() {
            return;
        }

        let requests = match self.replicas.get(&requests) {
            Some(replica) => erasure::readable_in(replica),
            None => Vec::new(),
        };
        for name in outdated {
            let tombstones = self.replicas.get(&space_of(&name));
            let (ids, sentinels) = tombstones.map_or_default(read_tombstones);
            let marks = Marks::read(sentinels.clone());
            let facts = erased_facts(ids, sentinels);

            let requested = requests.iter();
            let requested = requested.filter_map(|each| each.erased_in(&name, || facts.clone()));
            let erased = requested.chain(marks.for_repair()).collect();
            if let Some(replica) = self.replicas.get_mut(&name) {
                replica.set_erased(erased);
            }
        }
    }
}

/// The markers of sentinels, by their id.
type Sentinels = BTreeMap<PatternId, BTreeSet<EpisodeId>>;

/// Returns the ids of the readable tombstones, and the sentinels with marks or retired ids.
fn read_tombstones(replica: &SpaceReplica) -> (BTreeSet<PatternId>, Sentinels) {
    let mut ids = BTreeSet::new();
    let mut sentinels = Sentinels::new();
    for key in replica.keys() {
        let Ok(Some(head)) = replica.storage().excerpt(&key, &BTreeSet::new()) else {
            continue;
        };
        let id = head.pattern;
        if !is_sentinel(&id) {
            ids.insert(id);
        } else if Salt::of_sentinel(&id).is_none()
            && let Ok(entries) = replica.entries(&id)
        {
            sentinels.insert(id, entries.into_episodes());
        }
    }
    (ids, sentinels)
}

/// Selects the facts that may have been erased without a mark: their id is retired, and is not
/// among those of the tombstones.
fn erased_facts(tombstones: BTreeSet<PatternId>, sentinels: Sentinels) -> ErasedPatterns {
    let header = RetiredHeader::read(sentinels.get(RetiredHeader::ID).cloned());
    ErasedPatterns::Selected(Arc::new(move |id| {
        let read = |bucket: &str| Ok::<_, Invalid>(sentinels.get(bucket).cloned());
        !tombstones.contains(id) && header.contains(id.as_str(), read) == Ok(true)
    }))
}
