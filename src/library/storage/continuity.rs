//! Decides whether log files belong together, and what a gap between two of them has held.
//!
//! A backup that is unpacked over another directory, or a mirror that never deletes files, leaves
//! files of several logs side by side. Each file begins with the names and version vectors of all
//! spaces, so it shows whether it continues the file before it. Actors are random, so the events of
//! another store, or of a copy that has diverged, do not match by chance.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use consilience_crdt::model::codec::read;
use consilience_crdt::replica::{Position, Record};
use crdts::{CmRDT, CvRDT};

use super::drops::Drops;
use super::log::files::LogDirectory;
use super::log::overlap::mixed_files;
use super::log::{Log, RawRecord};
use super::starts::StartRecord;

/// The name and the version vector of each live space, by number.
pub type Spaces = BTreeMap<u16, StartRecord>;

/// Whether `superset` has all events of `subset`.
fn covers(superset: &Spaces, subset: &Spaces) -> bool {
    subset
        .iter()
        .all(|(number, (_, events))| match superset.get(number) {
            Some((_, versions)) => versions >= events,
            None => events.is_empty(),
        })
}

/// The evidence that one log file gives about the spaces, up to its first unreadable record.
#[derive(Default)]
struct Summary {
    /// The positions of the records that were read.
    intact: Range<Position>,
    before: Spaces,
    after: Spaces,
    /// Whether the first write is whole. Otherwise spaces can be missing from `before`.
    is_described: bool,
    /// A fork renames events, so that `after` is not exact.
    has_fork: bool,
    last_extent_record: Option<RawRecord>,
}

impl Summary {
    fn read(log: &Log, file: Range<Position>) -> io::Result<Self> {
        let mut summary = Self {
            intact: file.start..file.start,
            ..Self::default()
        };
        while summary.intact.end < file.end
            && let Some(raw) = log.read_intact(summary.intact.end)?
            && summary.apply(&raw).is_some()
        {
            summary.intact.end = raw.next;
            summary.is_described |= raw.ends_write();
        }
        Ok(summary)
    }

    /// Returns `None` if the record cannot be decoded.
    fn apply(&mut self, raw: &RawRecord) -> Option<()> {
        if raw.is_extent_record() {
            self.last_extent_record = Some(raw.clone());
        } else if raw.is_start {
            // A space that is created later in the file has no events before it.
            let start: StartRecord = read(raw.body()).ok()?;
            self.before.insert(raw.space, start.clone());
            self.after.insert(raw.space, start);
        } else if let Some(drops) = Drops::from_record(raw) {
            for number in drops.retired.keys() {
                self.after.remove(number);
            }
        } else {
            let (_, versions) = self.after.get_mut(&raw.space)?;
            if let Some(event) = raw.event().ok()? {
                versions.apply(event.dot.into());
                return Some(());
            }
            match raw.decode().ok()? {
                Record::CatchUp(catch_up) => versions.merge(catch_up.versions),
                Record::Fork(events) => {
                    events.rename_in(versions);
                    self.has_fork |= !events.hashes.is_empty();
                }
                _ => {}
            }
        }
        Some(())
    }

    /// Whether `next` begins where this file ends, with all its events.
    fn is_continued_by(&self, next: &Self) -> bool {
        self.intact.end == next.intact.start
            && covers(&next.before, &self.after)
            && self.contradiction(next).is_none()
    }

    /// Says why `next` cannot follow this file in one log, if it cannot.
    fn contradiction(&self, next: &Self) -> Option<String> {
        for (number, (name, _)) in &self.after {
            if let Some((other, _)) = next.before.get(number)
                && other != name
            {
                return Some(format!(
                    "use one number for the spaces \"{name}\" and \"{other}\""
                ));
            }
        }

        // A migration adds events between two files, and a rebuild after damage can forget some.
        let has_diverged = self.intact.end == next.intact.start
            && next.is_described
            && !self.has_fork
            && !covers(&next.before, &self.after)
            && !covers(&self.after, &next.before);
        has_diverged.then(|| "have different histories".into())
    }
}

/// Fails if the files in `directory` do not belong to one log. Reads them, and changes nothing.
pub fn check_log_directory(directory: &Path) -> io::Result<()> {
    if !directory.try_exists()? {
        return Ok(());
    }
    let log = Log::inspect(Arc::new(LogDirectory::open_read_only(directory)?))?;
    log.check_no_overlap()?;
    check_continuity(&log, log.start())
}

/// Fails if two files from the position `from` on contradict each other. Reads those files, unless
/// there is only one.
pub fn check_continuity(log: &Log, from: Position) -> io::Result<()> {
    let files: Vec<_> = log.file_ranges().filter(|file| file.end > from).collect();
    if files.len() < 2 {
        return Ok(());
    }

    let mut previous = Summary::default();
    for file in files {
        let next = Summary::read(log, file)?;
        if let Some(problem) = previous.contradiction(&next) {
            return Err(mixed_files(
                previous.intact.start,
                next.intact.start,
                &problem,
            ));
        }
        if !next.before.is_empty() {
            previous = next;
        }
    }
    Ok(())
}

/// Returns how many of `earlier`, counted from the last, lead up to the log without a break.
/// `earlier` has the start positions of the files before the log, in ascending order.
pub fn count_predecessors(log: &Log, earlier: &[Position]) -> io::Result<usize> {
    let mut next = Summary::read(log, log.file_ranges().next().unwrap_or_default())?;
    for (count, start) in earlier.iter().rev().enumerate() {
        let file = Summary::read(log, *start..next.intact.start)?;
        if !file.is_continued_by(&next) {
            return Ok(count);
        }
        next = file;
    }
    Ok(earlier.len())
}

/// Returns the **missing tails** that end after `position`: the gaps that nothing depends on.
/// `indexed` has the spaces of an index that covers the log up to `position`.
///
/// Before a missing tail, the log is a complete earlier state of the store. Neither the index nor a
/// later file has an event of the tail, so peers send those events again, and take nothing for
/// removed. Reads the log up to its first other damage.
///
/// `verify` and `dump` still fail until a repair, so that no good backup is overwritten.
pub fn missing_tails(
    log: &Log,
    indexed: &Spaces,
    position: Position,
) -> io::Result<Vec<Range<Position>>> {
    let lengths = log.files().list()?;
    let mut tails = Vec::new();
    let mut known = Spaces::new();
    // Otherwise a gap may have held the snapshots that replace deleted files.
    let mut is_self_contained = log.start() == 0;
    let mut gap_start = None;
    let mut add = |gap: Range<Position>, known: &Spaces| {
        if gap.end > position && covers(known, indexed) {
            tails.push(gap);
        }
    };

    for range in log.file_ranges() {
        let length = lengths.get(&range.start).copied().unwrap_or(0);
        let file = Summary::read(log, range.clone())?;
        if length > 0
            && let Some(start) = gap_start.take()
        {
            if !file.is_described || !covers(&known, &file.before) {
                break;
            }
            add(start..range.start, &known);
        }

        known.extend(file.after);
        is_self_contained |=
            file.last_extent_record.and_then(|raw| raw.log_start()) == Some(log.start());
        if file.intact.end < range.end {
            let is_truncated =
                range.start + length < range.end && log.after_damage(file.intact.end)? >= range.end;
            if !is_truncated || !is_self_contained {
                break;
            }
            gap_start.get_or_insert(file.intact.end);
        }
    }

    if let Some(start) = gap_start {
        add(start..log.end(), &known);
    }
    Ok(tails)
}
