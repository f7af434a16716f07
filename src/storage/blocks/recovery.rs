//! Repairs the large patterns that a crash has left half written, before the log is replayed.
//!
//! A crash keeps a prefix of a commit in key order, and the replay repeats only the records after
//! the index's position. Older pairs therefore have to survive in the index:
//!
//! - All blocks sort before all heads. A pattern that has just become large keeps its single row
//!   until its blocks are complete.
//! - The new blocks of a split sort before the old one, which keeps its pairs until they are
//!   written.
//!
//! So a **torn** pattern has its old head, and each range of episodes is either old or new. The
//! repair writes a head that matches these blocks. Events and merges decide about each pair on its
//! own, so repeating them gives the same result from any such mixture.
//!
//! In two cases the index is rebuilt instead. An interrupted deletion of blocks leaves a gap, which
//! looks like damage, and is accepted only if a snapshot follows. And a fork intersects the copies
//! of an entry under its old and its new dot, which in a torn pattern are disjoint halves.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::block::count_episodes;
use super::head::Row;
use super::read::{LargePattern, PatternRows, add_pairs, pairs_of};
use crate::model::codec::{key, read};
use crate::model::{Key, Parts, SpaceName};
use crate::replica::{Merge, Position, Record, Rule, Stored};
use crate::storage::index::Index;
use crate::storage::index::rows::{self, BLOCKS, Kind, damaged};
use crate::storage::log::Log;

/// The changes that the replay is going to make, which include those of an interrupted commit.
#[derive(Default)]
struct Pending {
    /// Patterns by space number and key, each with the most episodes that it can lose.
    patterns: BTreeMap<(u16, Key), usize>,
    /// Those of `patterns` that a snapshot replaces.
    replaced: BTreeSet<(u16, Key)>,
    /// The spaces in which a fork renames events.
    forked: BTreeSet<u16>,
    has_unreadable_record: bool,
}

/// Repairs the torn patterns of an index that covers the log up to `position`. Takes time in
/// proportion to the patterns that later records change. After an error, rebuild the index.
pub fn repair_torn_patterns(
    index: &dyn Index,
    log: &Log,
    position: Position,
    spaces: &BTreeMap<u16, &SpaceName>,
) -> io::Result<()> {
    if !Rule::RepairTorn.holds() {
        return Ok(());
    }

    let pending = Pending::find(index, log, position, spaces)?;
    for (&(space, key), &removed_max) in &pending.patterns {
        let rows = PatternRows::new(index, space, key);
        let blocks = rows.blocks()?;
        let repaired = match rows.row()? {
            Some(Row::Head(head)) => {
                let pattern = LargePattern { head, blocks };
                if pattern.is_consistent() {
                    continue;
                }
                if pending.forked.contains(&space) && Rule::RebuildTornFork.holds() {
                    return Err(damaged("a fork of a large pattern was interrupted"));
                }
                salvage(
                    pattern,
                    removed_max,
                    pending.replaced.contains(&(space, key)),
                )?
            }
            _ if blocks.is_empty() => continue,
            // The blocks are left over from an interrupted conversion.
            Some(Row::Small(stored)) => Some(stored),
            None => None,
        };

        let mut updates = Vec::new();
        rows.replace(repaired.as_ref(), true, log.end(), &mut updates)?;
        index.apply(&updates.into_iter().collect())?;
    }
    Ok(())
}

/// Returns the entries of a torn pattern. Fails if more is missing than the pending records
/// explain, unless a snapshot is going to replace the pattern anyway.
fn salvage(
    torn: LargePattern,
    removed_max: usize,
    has_snapshot: bool,
) -> io::Result<Option<Stored>> {
    let LargePattern { mut head, blocks } = torn;
    match pairs_of(&blocks) {
        Ok(pairs) if count_episodes(&pairs) < head.episode_count.saturating_sub(removed_max) => {
            return Err(damaged(
                "the blocks of a large pattern have too few episodes",
            ));
        }
        Ok(pairs) => add_pairs(&mut head.entries, pairs)?,
        Err(_) if has_snapshot => {}
        Err(error) => return Err(error),
    }
    Ok(Stored::new(&head.pattern, head.entries, head.contents))
}

impl Pending {
    fn find(
        index: &dyn Index,
        log: &Log,
        position: Position,
        spaces: &BTreeMap<u16, &SpaceName>,
    ) -> io::Result<Self> {
        let mut merges = Vec::new();
        index.scan(&[Kind::Merge as u8], &[], &mut |_, row| {
            merges.push(read::<Merge>(row).map_err(damaged)?);
            Ok(true)
        })?;
        let catch_ups = merges.iter().map(|merge| log.read_intact(merge.record));
        let unindexed = log.records(position).map(|scanned| Ok(scanned?.1));

        let mut pending = Self::default();
        for raw in catch_ups.chain(unindexed) {
            let Some(raw) = raw? else {
                pending.has_unreadable_record = true;
                continue;
            };
            if let Some(name) = spaces.get(&raw.space)
                && !raw.is_start
            {
                match read(raw.body()) {
                    Ok(record) => pending.add(raw.space, name, &record),
                    Err(_) => pending.has_unreadable_record = true,
                }
            }
        }

        // Either can concern any pattern.
        if pending.has_unreadable_record || !pending.forked.is_empty() {
            index.scan(BLOCKS, &[], &mut |key, _| {
                let (space, key) = rows::pattern_of_block(key)?;
                if pending.has_unreadable_record || pending.forked.contains(&space) {
                    pending.patterns.insert((space, key), usize::MAX);
                }
                Ok(true)
            })?;
        }
        Ok(pending)
    }

    fn add(&mut self, space: u16, name: &SpaceName, record: &Record) {
        match record {
            Record::Snapshot { key, .. } => {
                self.patterns.insert((space, *key), usize::MAX);
                self.replaced.insert((space, *key));
            }
            Record::Fork(events) if !events.hashes.is_empty() => {
                self.forked.insert(space);
            }
            Record::Event { event, .. } => {
                let key = key(name.as_str(), &event.pattern);
                let removed_max = self.patterns.entry((space, key)).or_default();
                for removed in event.removes.values() {
                    *removed_max = match &removed.parts {
                        Parts::Some { episodes, .. } => removed_max.saturating_add(episodes.len()),
                        Parts::All => usize::MAX,
                    };
                }
            }
            Record::CatchUp(catch_up) => {
                for key in catch_up.patterns.keys() {
                    self.patterns.insert((space, *key), usize::MAX);
                }
            }
            _ => {}
        }
    }
}
