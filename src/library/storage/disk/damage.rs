//! Finds damaged and missing parts of the log, and remembers them until they are compacted away.

use std::collections::btree_map::Entry;
use std::io;

use consilience_crdt::model::Versions;
use consilience_crdt::replica::Position;

use super::Disk;
use crate::storage::continuity::missing_tails;
use crate::storage::starts::read_start_records;

impl Disk {
    /// Checks about `length` bytes of the log from `from`. Returns the number of damaged records,
    /// and the position at which to continue.
    pub fn find_damage(&mut self, from: Position, length: u64) -> io::Result<(usize, Position)> {
        let from = from.max(self.log.start());
        let mut count = 0;
        for scanned in self.log.records(from) {
            let (at, raw) = scanned?;
            if at - from >= length {
                return Ok((count, at));
            }
            if raw.is_none() {
                count += 1;
                self.last_damage = self.last_damage.max(Some(at));
            }
        }
        Ok((count, self.log.end()))
    }

    /// Remembers that the record at this position is damaged.
    pub(in crate::storage) fn note_damage(&mut self, at: Position) {
        // Every space that replays the log finds the same record.
        if self.last_damage < Some(at) {
            tracing::error!(
                position = at,
                "a log record is damaged or missing; repair the store"
            );
            self.last_damage = Some(at);
        }
    }

    /// The position of the last record that this process has found to be damaged.
    pub fn last_damage(&self) -> Option<Position> {
        self.last_damage
    }

    /// Whether the log still has a record that this process has found to be damaged.
    pub fn has_known_damage(&self) -> bool {
        self.last_damage.is_some_and(|at| at >= self.log.start())
    }

    /// Describes the damage to the log that shows without reading it.
    pub fn describe_damage(&self) -> io::Result<Option<String>> {
        if let Some(gap) = self.log.gaps()?.first() {
            let end = gap.end;
            return Ok(Some(format!(
                "a log file is missing or truncated before position {end}"
            )));
        }
        let record = self.last_damage.filter(|_| self.has_known_damage());
        Ok(record.map(|at| format!("the log record at position {at} is damaged")))
    }

    /// Finds the gaps that a replay from `position` can skip. The spaces must be the index's.
    pub(super) fn find_missing_tails(&mut self, position: Position) -> io::Result<()> {
        self.missing_tails.clear();
        let mut gaps = self.log.known_gaps()?;
        gaps.retain(|gap| gap.end > position);
        if let Some(last) = gaps.last() {
            let spaces = self.spaces.iter();
            let indexed = spaces
                .map(|(number, space)| (*number, (space.name.clone(), space.versions.clone())));
            self.missing_tails = missing_tails(&self.log, &indexed.collect(), position)?;
            // Without later start records, whole spaces may be missing.
            self.has_unattributed_gap = !self.missing_tails.is_empty()
                || read_start_records(&self.log, last.end)?.spaces.is_empty();
        }
        Ok(())
    }

    /// See [`Storage::is_missing_tail`](consilience_crdt::replica::Storage::is_missing_tail).
    pub(in crate::storage) fn is_missing_tail(&self, at: Position) -> bool {
        self.missing_tails.iter().any(|tail| tail.contains(&at))
    }

    /// See [`Storage::versions_after`](consilience_crdt::replica::Storage::versions_after).
    pub(in crate::storage) fn versions_after(
        &mut self,
        space: u16,
        at: Position,
    ) -> io::Result<Option<Versions>> {
        let Some(start) = self.log.next_file_start(at + 1) else {
            return Ok(None);
        };
        let records = match self.starts_after_damage.entry(start) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(read_start_records(&self.log, start)?),
        };
        if records.has_damage || records.size == 0 {
            return Ok(None);
        }

        Ok(Some(match records.spaces.get(&space) {
            Some((_, versions)) => versions.clone(),
            None => Versions::new(),
        }))
    }
}
