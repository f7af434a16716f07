//! Repairs the rows of episodes that a crash has left half written, before the log is replayed.
//!
//! A crash keeps a prefix of a commit in key order. The fingerprint of the log comes first and the
//! position last, so only the records between the two can be half applied, and the steps of a
//! merge. The replay repeats only the records after the position, so older pairs have to survive:
//!
//! - All blocks sort before all heads. A pattern that has just become large keeps its single row
//!   until its blocks are complete.
//! - A pair never moves between sealed blocks, and the old head keeps the pairs of its open block.
//!
//! So a **torn** pattern has its old head, and each block is either old or new. The repair undoes
//! the interrupted events, and accepts the result only if it has the head's checksum. It then
//! derives the other rows of the space again, so that the replay never meets a half-written count.
//!
//! Otherwise the index is rebuilt. That covers damage, and the changes that cannot be undone
//! because the log does not list their pairs: merges, forks and removals of whole entries.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use consilience_crdt::model::codec::{key, read};
use consilience_crdt::model::{Key, Parts, SpaceName};
use consilience_crdt::replica::{Merge, Position, Record, Rule, Stored};

use super::block::{EncodedBlocks, Pair, checksum, decode_block};
use super::derive::corrections;
use super::head::{Head, Row};
use super::read::add_pairs;
use super::rows::{PatternRows, Rows};
use super::table::has_table;
use super::write::Context;
use crate::storage::index::rows::{self, EpisodeRows, Kind, damaged};
use crate::storage::index::{Batch, Index, MemoryIndex};
use crate::storage::log::Log;

/// The changes of the commits that the index may have applied in part.
#[derive(Default)]
pub struct Interrupted {
    /// By space number and key.
    patterns: BTreeMap<(u16, Key), Changes>,
    /// The spaces in which any pattern may have changed, by a fork or an unreadable record.
    whole_spaces: BTreeSet<u16>,
}

/// The interrupted changes to one pattern.
#[derive(Default)]
struct Changes {
    /// The pairs that events add.
    added: Vec<Pair>,
    /// The pairs that events remove by name.
    removed: Vec<Pair>,
    has_snapshot: bool,
}

/// Repairs the spaces that `interrupted` has changed. Takes time in proportion to their episodes.
/// After an error, rebuild the index.
pub fn repair_torn_rows(
    index: &dyn Index,
    log: &Log,
    interrupted: &Interrupted,
    spaces: &BTreeMap<u16, &SpaceName>,
) -> io::Result<()> {
    if !Rule::RepairTorn.holds() {
        return Ok(());
    }

    for (&number, name) in spaces {
        let rows = Rows::new(index, number);
        let keys = interrupted.patterns_of(index, number)?;
        for key in &keys {
            let rows = rows.pattern(*key);
            let blocks = rows.blocks()?;
            let repaired = match rows.row()? {
                Some(Row::Head(head)) if is_intact(&head, &blocks) => continue,
                Some(Row::Head(mut head)) => {
                    let pairs = surviving_pairs(&head, &blocks);
                    let pairs = interrupted.roll_back(&rows, pairs, head.checksum)?;
                    add_pairs(&mut head.entries, pairs);
                    Stored::new(&head.pattern, head.entries, head.contents)
                }
                _ if blocks.is_empty() => continue,
                // The blocks are left over from an interrupted conversion.
                Some(Row::Small(stored)) => Some(stored),
                None => None,
            };
            index.apply(&lay_out(&rows, repaired.as_ref(), name, log)?)?;
        }

        // The table sorts before the other rows of episodes.
        if !keys.is_empty() && has_table(rows)? && Rule::DeriveTorn.holds() {
            correct_space(index, number, name)?;
        }
    }
    Ok(())
}

/// Derives the table, the shared counts and the samples of a space, and writes what differs.
pub fn correct_space(index: &dyn Index, number: u16, name: &SpaceName) -> io::Result<()> {
    let batch = corrections(Rows::new(index, number), name)?;
    if batch.is_empty() {
        return Ok(());
    }
    index.apply(&batch)
}

/// Returns the updates that store a pattern anew, whatever its rows are now. Afterwards, call
/// [`correct_space`].
pub fn lay_out(
    rows: &PatternRows<'_>,
    stored: Option<&Stored>,
    name: &SpaceName,
    log: &Log,
) -> io::Result<Batch> {
    let blocks = rows.blocks()?.into_iter();
    let old = blocks.map(|(number, _)| rows.block_key(number));
    let mut batch: Batch = old.map(|key| (key.into(), None)).collect();

    let empty = MemoryIndex::default();
    let context = Context {
        name,
        log,
        has_table: false,
    };
    let mut updates = Vec::new();
    let anew = rows.space.in_index(&empty).pattern(rows.key);
    anew.replace(stored, context, &mut updates)?;

    let table = rows.space.key(EpisodeRows::Table, &[]);
    updates.retain(|(key, _)| !key.starts_with(&table));
    batch.extend(updates);
    Ok(batch)
}

fn is_intact(head: &Head, blocks: &EncodedBlocks) -> bool {
    blocks.iter().all(|(number, _)| head.is_sealed(*number)) && head.pairs(blocks).is_ok()
}

fn surviving_pairs(head: &Head, blocks: &EncodedBlocks) -> io::Result<Vec<Pair>> {
    let mut pairs = decode_block(&head.open)?;
    for (_, row) in blocks {
        pairs.extend(decode_block(row)?);
    }
    Ok(pairs)
}

impl Interrupted {
    /// Reads the records at `positions`, and those of the merges that are in progress.
    pub fn find(
        index: &dyn Index,
        log: &Log,
        positions: Range<Position>,
        spaces: &BTreeMap<u16, &SpaceName>,
    ) -> io::Result<Self> {
        let mut merges = Vec::new();
        index.scan(&[Kind::Merge as u8], &[], &mut |_, row| {
            merges.push(read::<Merge>(row).map_err(damaged)?);
            Ok(true)
        })?;
        let catch_ups = merges.iter().map(|merge| log.read_intact(merge.record));
        let records = log.records(positions.start);
        let records =
            records.take_while(|each| !matches!(each, Ok((at, _)) if *at >= positions.end));

        let mut interrupted = Self::default();
        for raw in catch_ups.chain(records.map(|scanned| Ok(scanned?.1))) {
            let Some(raw) = raw? else {
                interrupted.whole_spaces.extend(spaces.keys());
                continue;
            };
            if let Some(name) = spaces.get(&raw.space)
                && !raw.is_start
            {
                match read(raw.body()) {
                    Ok(record) => interrupted.add(raw.space, name, &record),
                    Err(_) => interrupted.whole_spaces.extend(spaces.keys()),
                }
            }
        }
        Ok(interrupted)
    }

    /// Returns the pairs with which the head of a torn pattern was written, given those that have
    /// `survived` in its rows, and the checksum in that head.
    pub fn roll_back(
        &self,
        rows: &PatternRows<'_>,
        survived: io::Result<Vec<Pair>>,
        expected: u64,
    ) -> io::Result<Vec<Pair>> {
        let unknown = Changes::default();
        let changes = self.patterns.get(&(rows.space.number, rows.key));
        let changes = changes.unwrap_or(&unknown);
        let rolled_back = survived.and_then(|survived| {
            let mut pairs = BTreeSet::from_iter(survived);
            pairs.extend(changes.removed.iter().cloned());
            for pair in &changes.added {
                pairs.remove(pair);
            }
            if checksum(&pairs) != expected && Rule::VerifyRollback.holds() {
                return Err(damaged("a half-written pattern cannot be rolled back"));
            }
            Ok(Vec::from_iter(pairs))
        });

        match rolled_back {
            // The snapshot replaces the pattern anyway.
            Err(_) if changes.has_snapshot => Ok(Vec::new()),
            result => result,
        }
    }

    /// Returns the patterns of a space that may be torn. Such a pattern can have blocks without a
    /// head, or a head without blocks.
    fn patterns_of(&self, index: &dyn Index, space: u16) -> io::Result<BTreeSet<Key>> {
        let changed = self.patterns.range((space, Key::default())..);
        let changed = changed.take_while(|((number, _), _)| *number == space);
        let mut keys: BTreeSet<_> = changed.map(|((_, key), _)| *key).collect();

        if self.whole_spaces.contains(&space) {
            let blocks = EpisodeRows::Blocks.key(space, &[]);
            for prefix in [blocks, rows::key(Kind::Pattern, space, &[])] {
                index.scan(&prefix, &[], &mut |key, _| {
                    keys.insert(rows::key_at(key, prefix.len())?);
                    Ok(true)
                })?;
            }
        }
        Ok(keys)
    }

    fn add(&mut self, space: u16, name: &SpaceName, record: &Record) {
        match record {
            Record::Snapshot { key, .. } => {
                self.patterns.entry((space, *key)).or_default().has_snapshot = true;
            }
            Record::Fork(events) if !events.hashes.is_empty() => {
                self.whole_spaces.insert(space);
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
