//! Removes what the feeds of this node have recorded about erased patterns. Those records are not
//! replicated, so the node that erases cannot remove them.

use consilience_crdt::model::{Change, EpisodeId, PatternId, SpaceName};
use consilience_crdt::replica::AnyReplica;

use super::request::{Erasure, ErasureIo};
use super::stored::{Episodes, read_patterns, write};
use super::whole::REMOVAL_BATCH;
use crate::tombstone::{MARK_PREFIX, Marks, is_marker, space_of};

/// Removes the outdated records of marked ids in the spaces that `requests` concern. Returns
/// whether there were any.
pub fn remove_marked<I: ErasureIo>(io: &mut I, requests: &[Erasure]) -> Result<bool, I::Error> {
    let mut has_found = false;
    for feed in io.spaces() {
        let Some(Ok(space)) = feed.feed_target().map(SpaceName::new) else {
            continue;
        };
        let tombstones = space_of(&space);
        let is_concerned = |each: &Erasure| each.may_affect(&space) || each.may_affect(&tombstones);
        if !requests.iter().any(is_concerned) {
            continue;
        }

        let marks = Marks::read(read_patterns(io, &tombstones, MARK_PREFIX)?);
        if marks.is_empty() {
            continue;
        }
        let mut removals = Vec::new();
        for (id, reported) in read_patterns(io, &feed, "")? {
            if marks.names(&id) && is_outdated(io, &space, &id, &reported)? {
                removals.push(Change::Remove(id));
            }
        }
        for batch in removals.chunks(REMOVAL_BATCH) {
            write(io, &feed, batch.to_vec())?;
            has_found = true;
        }
    }
    Ok(has_found)
}

/// Whether a record names anything that the space no longer does. Reports after the erasure can
/// have written the pattern again.
fn is_outdated<I: ErasureIo>(
    io: &mut I,
    space: &SpaceName,
    id: &PatternId,
    reported: &Episodes,
) -> Result<bool, I::Error> {
    let mut known: Option<Episodes> = None;
    for space in [space, &space_of(space)] {
        let id = id.clone();
        let read = move |replica: &AnyReplica| Ok(replica.stored(&replica.key(&id))?);
        if let Some(stored) = io.read(space, read)?.flatten() {
            let episodes = stored.entries.into_episodes();
            known.get_or_insert_default().extend(episodes);
        }
    }
    let Some(known) = known else {
        return Ok(true);
    };
    let is_unknown = |episode: &EpisodeId| !is_marker(episode) && !known.contains(episode);
    Ok(reported.iter().any(is_unknown))
}
