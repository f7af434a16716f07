//! Finds the records of one space among those of all others.
//!
//! Spaces share the log, but each replays, serves and compacts its own records. If every space read
//! through the records of the others, the total cost would be quadratic. So the first scan of a
//! range notes where each **run** of consecutive records of one space begins, and later scans jump
//! from run to run. The notes are in memory only, and take about 16 bytes per run.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use consilience_crdt::replica::Position;

use super::files::Files;
use super::{FIRST_READ, ReadAhead};

/// The bytes of the log that one call reads ahead, which bounds the wait of other threads.
const SCAN_BYTES: Position = 1024 * 1024;

/// The runs in the parts of the log that have been scanned.
#[derive(Default)]
pub struct Runs {
    /// The start and end of each scanned range. No range contains an unreadable record.
    scanned: BTreeMap<Position, Position>,
    /// The first position of each run, by space number. Start records belong to no run.
    starts: BTreeMap<u16, BTreeSet<Position>>,
}

impl Runs {
    /// Skips records that do not change `space`, and returns the position at which to read on.
    ///
    /// `at` must directly follow a record that does not change `space`. The result is at most
    /// `end`, which must be the end of a durable record, unless `at` is already past it.
    pub fn skip_others(
        &mut self,
        files: &dyn Files,
        space: u16,
        at: Position,
        end: Position,
    ) -> Position {
        if at >= end {
            return at;
        }

        let scanned_end = match self.scanned.range(..=at).next_back() {
            Some((_, &scanned_end)) if scanned_end > at => scanned_end,
            _ => self.scan(files, at, end),
        };
        let starts = self.starts.get(&space);
        let next_run = starts.and_then(|starts| starts.range(at..scanned_end).next());
        end.min(next_run.copied().unwrap_or(scanned_end))
    }

    /// Scans a part of the log from `at`, and returns the end of the scanned range around it.
    fn scan(&mut self, files: &dyn Files, at: Position, end: Position) -> Position {
        // Close a short gap after the previous range, or every later scan would stop at that gap.
        if let Some((&start, &scanned_end)) = self.scanned.range(..=at).next_back()
            && at - scanned_end < SCAN_BYTES
        {
            let reached = self.extend(files, start..scanned_end, at, end);
            if reached >= at {
                return reached;
            }
        }
        // The previous range is far away, or ends at an unreadable record.
        self.extend(files, at..at, at, end)
    }

    /// Extends a scanned range towards `at` and beyond, and returns its new end.
    fn extend(
        &mut self,
        files: &dyn Files,
        scanned: Range<Position>,
        at: Position,
        end: Position,
    ) -> Position {
        let Range {
            start,
            end: mut position,
        } = scanned;
        let next_range = self.scanned.range(at + 1..).next();
        let limit = next_range.map_or(end, |(start, _)| end.min(*start));

        let mut log = ReadAhead::default();
        let mut current = None;
        // The caller finds an unreadable record by reading it.
        while position < limit.min(at + SCAN_BYTES)
            && let Ok(raw) = log.read(
                files,
                position,
                (limit - position > FIRST_READ as u64).then_some(position),
            )
        {
            let space = (!raw.is_start).then_some(raw.space);
            if space.is_some() && space != current {
                self.starts.entry(raw.space).or_default().insert(position);
            }
            current = space;
            position = raw.next;
        }

        let scanned_end = self.scanned.remove(&position).unwrap_or(position);
        self.scanned.insert(start, scanned_end);
        scanned_end
    }

    /// Forgets the runs before `start`, whose files have been deleted.
    pub fn forget_before(&mut self, start: Position) {
        let kept = self.scanned.split_off(&start);
        if let Some((_, end)) = std::mem::replace(&mut self.scanned, kept).pop_last()
            && end > start
        {
            self.scanned.insert(start, end);
        }
        self.starts.retain(|_, starts| {
            *starts = starts.split_off(&start);
            !starts.is_empty()
        });
    }
}
