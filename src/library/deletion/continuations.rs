//! Finds the continuations of patterns without reading any: see `model/part.rs`.

use std::collections::BTreeSet;

use consilience_crdt::model::{Part, PatternId, SpaceName};

use crate::tombstone::space_of;
use crate::writer::{Result, Writer};

/// A series ends after this many unused ids in a row. Only removing or erasing a continuation by
/// its own id leaves a gap.
const GAP_MAX: usize = 32;
/// The number of series that one job of the writer thread looks up.
const BATCH_SIZE: usize = 1024;

/// Returns the continuations of these patterns that are stored or have a tombstone.
pub fn continuations(
    writer: &Writer,
    space: &SpaceName,
    ids: &[PatternId],
) -> Result<Vec<PatternId>> {
    let mut found = BTreeSet::new();
    for ids in ids.chunks(BATCH_SIZE) {
        for space in [space, &space_of(space)] {
            let ids = ids.to_vec();
            found.extend(writer.inspect(space, move |replica| {
                find_continuations(&ids, |id| Ok(replica.has(&replica.key(id))))
            })?);
        }
    }
    Ok(found.into_iter().collect())
}

/// Returns the continuations of these patterns for which `exists` holds.
pub fn find_continuations<E>(
    ids: &[PatternId],
    exists: impl Fn(&PatternId) -> Result<bool, E>,
) -> Result<Vec<PatternId>, E> {
    let mut found = Vec::new();
    for first in ids.iter().map(Part::of).filter(|part| part.number == 0) {
        let mut gap = 0;
        for id in first.later_ids() {
            gap += 1;
            if exists(&id)? {
                found.push(id);
                gap = 0;
            } else if gap == GAP_MAX {
                break;
            }
        }
    }
    Ok(found)
}
