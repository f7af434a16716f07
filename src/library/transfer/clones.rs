//! Finds the confidences that a load will hide, because the dump is from a copy of the store.
//!
//! Two copies have one replica id until they are separated, and only the newest opinion of a
//! replica counts.

use std::collections::BTreeMap;

use consilience_crdt::model::{Entries, Key, Opinion, ReplicaId, Versions};
use consilience_crdt::replica::Stored;

use super::parse::Dump;
use super::spool::Spool;
use crate::process::Call;
use crate::store::Space;
use crate::writer::Result;

/// Counts the patterns to which `space` and `dump` have concurrently given different confidences
/// under the replica id of the store. Reads the space only if the dump has any such opinion.
pub fn count_hidden_confidences(
    space: &Space,
    versions: &Versions,
    dump: &Dump,
    spool: &Spool,
) -> Result<usize> {
    if versions.partial_cmp(&dump.versions).is_some() {
        return Ok(0);
    }

    let replica = space.store.incarnations()?.replica;
    let mut dumped = BTreeMap::new();
    for (at, _) in dump.patterns.values() {
        let stored: Stored = spool.get(*at)?;
        if let Some(opinion) = unseen_opinion(&stored.entries, replica, versions) {
            dumped.insert(stored.pattern, opinion.confidence);
        }
    }

    let mut count = 0;
    let mut cursor = (!dumped.is_empty()).then(Key::default);
    while let Some(from) = cursor {
        let states;
        (states, cursor) = space.call(|space| Call::states(space, from))?;
        for state in states {
            if let Some(theirs) = dumped.get(&state.pattern)
                && let Some(own) = unseen_opinion(&state.entries, replica, &dump.versions)
            {
                count += usize::from(own.confidence != *theirs);
            }
        }
    }
    Ok(count)
}

/// Returns the newest opinion of `replica` among the events that are not in `seen`.
fn unseen_opinion(entries: &Entries, replica: ReplicaId, seen: &Versions) -> Option<Opinion> {
    let unseen = entries
        .iter()
        .filter(|(dot, _)| seen.get(&dot.actor) < dot.counter);
    let opinions = unseen.filter_map(|(_, entry)| entry.opinion);
    opinions
        .filter(|opinion| opinion.replica == replica)
        .max_by_key(Opinion::order)
}
