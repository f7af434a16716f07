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
//! repair undoes the pending events, and accepts the result only if it has the head's checksum.
//!
//! Otherwise the index is rebuilt. That covers damage, and the changes that cannot be undone
//! because the log does not list their pairs: merges, forks and removals of whole entries.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::codec::{key, read};
use consilience_crdt::model::{Dot, EpisodeId, Key, Parts, SpaceName};
use consilience_crdt::replica::{Merge, Position, Record, Rule, Stored};

use super::block::{EncodedBlock, Pair, checksum};
use super::head::{Head, Row};
use super::read::{PatternRows, add_pairs, pairs_of};
use crate::storage::index::rows::{self, BLOCKS, Kind, damaged};
use crate::storage::index::{Index, scan_kind};
use crate::storage::log::Log;

/// The changes that the replay is going to make, which include those of an interrupted commit.
#[derive(Default)]
struct Pending {
    /// By space number and key.
    patterns: BTreeMap<(u16, Key), Changes>,
    /// The spaces in which a fork renames events.
    forked: BTreeSet<u16>,
    has_unreadable_record: bool,
}

/// The pending changes to one pattern.
#[derive(Default)]
struct Changes {
    /// The pairs that events add.
    added: Vec<(EpisodeId, Dot)>,
    /// The pairs that events remove by name.
    removed: Vec<(EpisodeId, Dot)>,
    has_snapshot: bool,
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
    for (&(space, key), changes) in &pending.patterns {
        let rows = PatternRows::new(index, space, key);
        let blocks = rows.blocks()?;
        let repaired = match rows.row()? {
            Some(Row::Head(head)) if is_intact(&head, &blocks) => continue,
            Some(Row::Head(mut head)) => {
                match roll_back(&head, &blocks, changes) {
                    Ok(pairs) => add_pairs(&mut head.entries, pairs)?,
                    // The snapshot replaces the pattern anyway.
                    Err(_) if changes.has_snapshot => {}
                    Err(error) => return Err(error),
                }
                Stored::new(&head.pattern, head.entries, head.contents)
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

/// Whether the blocks have the pairs of the head, and no split was interrupted.
fn is_intact(head: &Head, blocks: &[EncodedBlock]) -> bool {
    let are_adjacent = |(lower, upper): (&EncodedBlock, &EncodedBlock)| matches!(upper.decode(&lower.end), Ok(block) if block.start == lower.end);
    matches!(pairs_of(blocks), Ok(pairs) if checksum(&pairs) == head.checksum)
        && blocks.iter().zip(blocks.iter().skip(1)).all(are_adjacent)
}

/// Returns the pairs with which the head of a torn pattern was written.
fn roll_back<'a>(
    head: &Head,
    blocks: &'a [EncodedBlock],
    changes: &'a Changes,
) -> io::Result<Vec<Pair<'a>>> {
    let mut pairs = BTreeSet::from_iter(pairs_of(blocks)?);
    for (episode, dot) in &changes.removed {
        pairs.insert((episode.as_str(), dot.clone()));
    }
    for (episode, dot) in &changes.added {
        pairs.remove(&(episode.as_str(), dot.clone()));
    }

    if checksum(&pairs) != head.checksum && Rule::VerifyRollback.holds() {
        return Err(damaged("a half-written pattern cannot be rolled back"));
    }
    Ok(Vec::from_iter(pairs))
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

        if pending.has_unreadable_record || !pending.forked.is_empty() {
            pending.add_large_patterns(index)?;
        }
        Ok(pending)
    }

    /// Adds every large pattern that a fork or an unreadable record can concern. A torn pattern can
    /// have blocks without a head, or a head without blocks.
    fn add_large_patterns(&mut self, index: &dyn Index) -> io::Result<()> {
        let is_concerned = |space| self.has_unreadable_record || self.forked.contains(&space);
        index.scan(BLOCKS, &[], &mut |key, _| {
            let (space, key) = rows::pattern_of_block(key)?;
            if is_concerned(space) {
                self.patterns.entry((space, key)).or_default();
            }
            Ok(true)
        })?;

        scan_kind(index, Kind::Pattern, &mut |key, row| {
            let space = rows::space_of(key)?;
            if is_concerned(space) && matches!(Row::decode(row)?, Row::Head(_)) {
                let key = rows::digest_of(key)?;
                self.patterns.entry((space, key)).or_default();
            }
            Ok(true)
        })
    }

    fn add(&mut self, space: u16, name: &SpaceName, record: &Record) {
        match record {
            Record::Snapshot { key, .. } => {
                self.patterns.entry((space, *key)).or_default().has_snapshot = true;
            }
            Record::Fork(events) if !events.hashes.is_empty() => {
                self.forked.insert(space);
            }
            Record::Event { event, .. } => {
                let key = key(name.as_str(), &event.pattern);
                let changes = self.patterns.entry((space, key)).or_default();
                for episode in &event.writes.episodes {
                    changes.added.push((episode.clone(), event.dot.clone()));
                }
                for (dot, removed) in &event.removes {
                    if let Parts::Some { episodes, .. } = &removed.parts {
                        let pairs = episodes.iter().map(|id| (id.clone(), dot.clone()));
                        changes.removed.extend(pairs);
                    }
                }
            }
            Record::CatchUp(catch_up) => {
                for key in catch_up.patterns.keys() {
                    self.patterns.entry((space, *key)).or_default();
                }
            }
            _ => {}
        }
    }
}
