//! Requests that erase everything that a space has held.
//!
//! The requesting node removes all patterns and tombstones that it has, as for any other request.
//! Two things are beyond its reach, so each node attends to them before it cleans up its files:
//!
//! - The records of feeds are not replicated. The node removes its own.
//! - The node may hold writes that the requesting node had not seen. They look like later writes,
//!   which must survive. Even if they were removed, they can still reach the log of another node.
//!
//! A node therefore confirms the request only if it has the same events as the requesting node, and
//! the space is **vacant**: without patterns and tombstones.

use consilience_crdt::model::{Change, SpaceName};
use consilience_crdt::replica::AnyReplica;

use super::request::{Erasure, ErasureIo};
use super::stored::{read_patterns, write};
use crate::tombstone::{is_sentinel, space_of};

/// The number of patterns per write when a space is emptied. Other writers wait for each.
pub const REMOVAL_BATCH: usize = 1024;

/// Removes the records of the feeds of the request's space. Returns whether the store may confirm
/// the request.
pub fn prepare<I: ErasureIo>(io: &mut I, erasure: &Erasure) -> Result<bool, I::Error> {
    let mut may_confirm = true;
    for space in io.spaces() {
        if !erasure.covers_whole(&space) {
            continue;
        }
        if space.feed_target().is_none() {
            may_confirm &= is_vacant(io, &space)?;
            for space in [&space, &space_of(&space)] {
                let versions = io.read(space, |replica| Ok(replica.versions().clone()))?;
                let versions = versions.unwrap_or_default();
                may_confirm &= versions.is_empty() || erasure.was_made_at(&versions);
            }
            continue;
        }
        for records in read_patterns(io, &space, "")?.chunks(REMOVAL_BATCH) {
            let removals = records.iter().map(|(id, _)| Change::Remove(id.clone()));
            write(io, &space, removals.collect())?;
        }
    }
    Ok(may_confirm)
}

/// Whether a store has no pattern and no tombstone of a space, not even a damaged one.
pub fn is_vacant<I: ErasureIo>(io: &mut I, space: &SpaceName) -> Result<bool, I::Error> {
    for (space, allows_sentinels) in [(space, false), (&space_of(space), true)] {
        let check = move |replica: &AnyReplica| {
            for key in replica.keys() {
                match replica.stored(&key)? {
                    Some(stored) if allows_sentinels && is_sentinel(&stored.pattern) => {}
                    _ => return Ok(false),
                }
            }
            Ok(replica.lost().is_empty() && !replica.is_merging())
        };
        if io.read(space, check)? == Some(false) {
            return Ok(false);
        }
    }
    Ok(true)
}
