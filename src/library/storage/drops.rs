//! Dropped spaces: the log record of a drop, and what the store remembers about it.
//!
//! A drop **retires** the numbers of a space and of its companions. Records with a retired number
//! are ignored, and log compaction deletes them without copying anything. The names of the dropped
//! spaces are repeated at the start of each log file, so they outlive the record of the drop.
//!
//! Replay is idempotent and needs no record for adding a space again: a name counts as dropped
//! only while no live space has it.
//!
//! The record also lists the store's own opinions, so that they are not mistaken for those of a
//! clone when peers send them back.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::model::{SpaceName, Versions};
use consilience_crdt::replica::Position;
use serde::{Deserialize, Serialize};

use super::index::rows;
use super::index::rows::{COMPACTED_DROPS, DROPS, EpisodeRows, Kind, damaged};
use super::index::{Batch, Index};
use super::log::{END, Log, RawRecord};

/// Number of index rows deleted per batch, which bounds the memory of a drop.
const DELETE_BATCH_ROWS: usize = 4096;

/// The dropped spaces and retired space numbers of a store, or an addition to them.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Drops {
    pub(super) dropped: BTreeMap<SpaceName, DroppedSpace>,
    /// The retired numbers that may still occur in the log.
    pub(super) retired: BTreeMap<u16, Retired>,
    /// The highest number that was ever retired, or `None` before the first drop.
    pub(super) highest: Option<u16>,
}

/// The state that a store needs in order to add a dropped space again.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct DroppedSpace {
    /// The spaces that were dropped along with it: its tombstones, and the state of its feeds.
    pub companions: Vec<SpaceName>,
    /// For each actor, the last event with an opinion that this store wrote.
    pub own_events: Versions,
}

/// The former use of a retired space number.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Retired {
    pub name: SpaceName,
    /// The log position of the drop. No later log file mentions the number.
    pub position: Position,
}

/// The body of a drop record. Its header has the number [`END`] but no start flag, so a version
/// that derives a missing `FORMAT` from the log, and does not know this record, refuses to do so.
#[derive(Serialize, Deserialize)]
enum DropRecord {
    Dropped(Drops),
}

impl Drops {
    /// Reads the drops that `index` reflects.
    pub(super) fn from_index(index: &dyn Index) -> io::Result<Self> {
        let row = index.get(DROPS)?;
        row.map_or(Ok(Self::default()), |row| read(&row).map_err(damaged))
    }

    /// Decodes a drop record. Returns `None` for any other record.
    pub(super) fn from_record(raw: &RawRecord) -> Option<Self> {
        if raw.space != END || raw.is_start {
            return None;
        }
        let DropRecord::Dropped(drops) = read(raw.body()).ok()?;
        Some(drops)
    }

    /// Appends a drop record, twice in case one copy is damaged.
    pub(super) fn append_to(&self, log: &mut Log) -> io::Result<()> {
        let body = encode(&DropRecord::Dropped(self.clone()));
        log.append(END, false, &body)?;
        log.append(END, false, &body)
    }

    /// Whether the store has never dropped a space.
    pub(super) fn is_empty(&self) -> bool {
        self.highest.is_none()
    }

    /// Whether a number is retired in a log that starts at `log_start`.
    pub(super) fn is_retired(&self, number: u16, log_start: Position) -> bool {
        self.retired
            .get(&number)
            .is_some_and(|retired| retired.position >= log_start)
    }

    pub(super) fn retire(&mut self, number: u16, name: SpaceName, position: Position) {
        self.retired.insert(number, Retired { name, position });
        self.highest = self.highest.max(Some(number));
    }

    /// Applies a record that is later in the log than those applied so far.
    pub(super) fn merge(&mut self, later: Self) {
        self.dropped.extend(later.dropped);
        self.retired.extend(later.retired);
        self.highest = self.highest.max(later.highest);
    }

    /// Forgets the retired numbers whose records have all been compacted away.
    pub(super) fn forget_before(&mut self, log_start: Position) {
        self.retired
            .retain(|_, retired| retired.position >= log_start);
    }

    /// The first log position after the last drop of a space with this name, or 0 if the log has
    /// no such drop.
    pub(super) fn end_of_last_drop(&self, name: &SpaceName) -> Position {
        let drops = self.retired.values().filter(|old| old.name == *name);
        drops.map(|old| old.position + 1).max().unwrap_or(0)
    }
}

/// For each name, the number and the position of the last drop that a compaction has removed from
/// the log. Only the index stores this, because only its files can still have data of the replica.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct CompactedDrops(BTreeMap<SpaceName, (u16, Position)>);

impl CompactedDrops {
    pub(super) fn from_index(index: &dyn Index) -> io::Result<Self> {
        let row = index.get(COMPACTED_DROPS)?;
        row.map_or(Ok(Self::default()), |row| read(&row).map_err(damaged))
    }

    /// Adds those of `drops` that precede `until`, and returns whether there are any.
    pub(super) fn add_before(&mut self, drops: &Drops, until: Position) -> bool {
        let mut has_any = false;
        for (number, Retired { name, position }) in &drops.retired {
            if *position < until {
                let last = self.0.entry(name.clone()).or_default();
                if last.1 <= *position {
                    *last = (*number, *position);
                }
                has_any = true;
            }
        }
        has_any
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u16, &SpaceName, Position)> {
        let drops = self.0.iter();
        drops.map(|(name, (number, position))| (*number, name, *position))
    }
}

/// Deletes all index rows of a space. Its `Space` row goes last, so that the next process can
/// finish the job after a crash.
pub(super) fn delete_rows(index: &dyn Index, number: u16) -> io::Result<()> {
    let episodes = EpisodeRows::ALL.map(|kind| kind.key(number, &[]));
    let others = Kind::PER_SPACE.map(|kind| rows::key(kind, number, &[]));
    for prefix in episodes.into_iter().chain(others) {
        delete_range(index, &prefix, &[u8::MAX])?;
    }
    Ok(())
}

/// Deletes the rows whose keys start with `prefix`, and sort before `end`.
pub(super) fn delete_range(index: &dyn Index, prefix: &[u8], end: &[u8]) -> io::Result<()> {
    let mut from = prefix.to_vec();
    loop {
        let mut batch = Batch::new();
        index.scan(prefix, &from, &mut |key, _| {
            batch.extend((key < end).then(|| (key.into(), None)));
            Ok(key < end && batch.len() < DELETE_BATCH_ROWS)
        })?;

        let Some((last, _)) = batch.last_key_value() else {
            return Ok(());
        };
        from = last.to_vec();
        index.apply(&batch)?;
    }
}

/// Reads the whole log, and returns the space numbers that no record has.
pub(super) fn numbers_missing_from(log: &Log) -> io::Result<BTreeSet<u16>> {
    let mut numbers: BTreeSet<u16> = (0..END).collect();
    for scanned in log.records(log.start()) {
        if let (_, Some(raw)) = scanned? {
            numbers.remove(&raw.space);
        }
    }
    Ok(numbers)
}
