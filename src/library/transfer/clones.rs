//! Separates a store from its copy, when it loads a dump of that copy.
//!
//! Two copies have one replica id until they are separated, and only the newest opinion of a
//! replica counts. A store that was restored from a copy of its directory has lost writes that look
//! like those of a copy, but they are older than its incarnation, and must not count twice.

use std::collections::BTreeMap;

use consilience_crdt::model::{Entries, Key, Opinion, ReplicaId, Versions};
use consilience_crdt::replica::Stored;

use super::FromCopy;
use super::parse::Dump;
use super::spool::Spool;
use crate::error::Result;
use crate::process::{Call, Incarnations};
use crate::store::Space;

/// Looks for patterns to which `space` and `dump` have concurrently given different confidences
/// under the replica id of the store. Reads the space only if the dump has any such opinion.
pub fn separate_from(
    space: &Space,
    versions: &Versions,
    dump: &Dump,
    spool: &Spool,
) -> Result<Option<FromCopy>> {
    if versions.partial_cmp(&dump.versions).is_some() {
        return Ok(None);
    }

    let Incarnations { replica, starts } = space.store.incarnations()?;
    let mut dumped = BTreeMap::new();
    for (at, _) in dump.patterns.values() {
        let stored: Stored = spool.get(*at)?;
        if let Some(opinion) = unseen_opinion(&stored.entries, replica, versions) {
            dumped.insert(stored.pattern, opinion);
        }
    }

    let mut conflicts = Vec::new();
    let mut cursor = (!dumped.is_empty()).then(Key::default);
    while let Some(from) = cursor {
        let states;
        (states, cursor) = space.call(|space| Call::states(space, from))?;
        for state in states {
            if let Some(theirs) = dumped.get(&state.pattern)
                && let Some(own) = unseen_opinion(&state.entries, replica, &dump.versions)
                && own.confidence != theirs.confidence
            {
                conflicts.push((own.at, theirs.at));
            }
        }
    }

    let start = starts.last().map_or(0, |start| start.at);
    if conflicts.iter().any(|(_, theirs)| *theirs > start) {
        // A reboot since the copy was made has begun an incarnation too.
        let copied = conflicts.iter().map(|(own, _)| *own).fold(start, u64::min);
        space.store.maintenance().separate_from(Some(copied))?;
        return Ok(Some(FromCopy::Separated));
    }
    Ok((!conflicts.is_empty()).then_some(FromCopy::Hidden(conflicts.len())))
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
