//! Keeps the log's [`Fingerprint`] in the index, and decides whether an index belongs to a log.
//!
//! Every commit updates the fingerprint before any other row, so even after a crash it covers all
//! records that the index reflects.
//!
//! An index that doesn't match is rebuilt, with one exception: if damage to the log explains the
//! mismatch and the index has seen every readable event, the index is the only record of which
//! patterns were affected, and is kept.

use std::io;

use consilience_crdt::model::Dot;
use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::replica::{Position, Record};

use super::drops::Drops;
use super::index::rows;
use super::index::rows::{ACTIVE_CHECKSUM, Events, Kind, POSITION, SEALED_CHECKSUMS, events_key};
use super::index::{Batch, Index};
use super::log::files::Files;
use super::log::fingerprint::{Fingerprint, RangeChecksum, sealed_checksums};
use super::log::{Log, read_around_damage};
use super::reader::record;

/// How an index relates to a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Binding {
    /// The index was built from this log. Holds the index's checksum of the active log file.
    Matches(RangeChecksum),
    /// The index's checksums of these byte ranges do not match the log.
    Differs(Vec<RangeChecksum>),
    /// The index has no fingerprint, or one that does not cover all of its records.
    Unknown,
}

impl Binding {
    /// Compares the fingerprint in `index` with the log.
    pub fn check(index: &dyn Index, files: &dyn Files) -> io::Result<Self> {
        let Some(fingerprint) = stored_fingerprint(index) else {
            return Ok(Self::Unknown);
        };
        let mismatches = fingerprint.mismatches(files)?;
        if mismatches.is_empty() {
            Ok(Self::Matches(fingerprint.active))
        } else {
            Ok(Self::Differs(mismatches))
        }
    }

    pub fn matches(&self) -> bool {
        matches!(self, Self::Matches(_))
    }

    /// Whether `index`, which reflects the log up to `position`, has to be rebuilt.
    pub fn requires_rebuild(
        &self,
        index: &dyn Index,
        position: Position,
        log: &Log,
    ) -> io::Result<bool> {
        let is_explained_by_damage = match self {
            Self::Matches(_) => return Ok(false),
            Self::Differs(ranges) => {
                let mut all_damaged = true;
                for range in ranges {
                    all_damaged = all_damaged && is_damaged(log, range.start, range.end)?;
                }
                all_damaged
            }
            Self::Unknown => {
                is_damaged(log, log.start(), position)?
                    || (position > log.end() && is_damaged(log, log.end(), position)?)
            }
        };
        // A log can be both damaged and replaced. Repairing it from the wrong index would drop its
        // intact records.
        if is_explained_by_damage && has_all_events(index, position, log).unwrap_or(false) {
            return Ok(false);
        }

        if *self == Self::Unknown {
            tracing::info!(
                "rebuilding the index, because it has no current fingerprint of the log"
            );
        } else {
            tracing::warn!(
                "the index does not match the log and will be rebuilt; some files of the store \
                 were replaced, for example by a file sync tool or a partial restore"
            );
        }
        Ok(true)
    }
}

/// Whether the index may have been built from the file that begins at `start`.
pub fn has_used_file(index: &dyn Index, files: &dyn Files, start: Position) -> io::Result<bool> {
    let Some(Fingerprint { sealed, active }) = stored_fingerprint(index) else {
        return Ok(true);
    };
    let end = start + files.list()?.get(&start).unwrap_or(&0);
    for range in sealed.iter().chain([&active]) {
        let is_in_file = start <= range.start && range.start < range.end && range.end <= end;
        if is_in_file && range.matches(files)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the index has seen every readable event that the log has before `position`.
pub fn has_all_events(index: &dyn Index, position: Position, log: &Log) -> io::Result<bool> {
    let drops = Drops::from_index(index)?;
    for entry in log.records(log.start()) {
        let (at, raw) = entry?;
        if at >= position {
            break;
        }
        let Some(raw) = raw.filter(|raw| !drops.is_retired(raw.space, log.start())) else {
            continue;
        };
        let Ok(Some(Record::Event { event, hash })) = record(&raw, raw.space) else {
            continue;
        };

        let Dot { actor, counter } = event.dot;
        let events = Events::decode(index.get(&events_key(raw.space, actor, counter))?)?;
        // A forked actor has used the same dot for different events.
        let fork_key = rows::key(Kind::Fork, raw.space, &actor.0.to_be_bytes());
        if events.hash(counter) != hash && index.get(&fork_key)?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The fingerprint in an index, if it is readable and covers everything that the index reflects.
pub fn stored_fingerprint(index: &dyn Index) -> Option<Fingerprint> {
    let position = rows::position(index.get(POSITION).ok()?).ok()??;
    let fingerprint = Fingerprint {
        sealed: read(&index.get(SEALED_CHECKSUMS).ok()??).ok()?,
        active: read(&index.get(ACTIVE_CHECKSUM).ok()??).ok()?,
    };
    (fingerprint.active.end >= position).then_some(fingerprint)
}

/// Whether the log has lost bytes between `start` and `end`, as opposed to being an intact log with
/// other content, or an intact older copy.
fn is_damaged(log: &Log, start: Position, end: Position) -> io::Result<bool> {
    if end <= log.start() {
        return Ok(false);
    }

    let mut ends_with_extent_record = false;
    let mut position = log.file_start(start.min(log.end().saturating_sub(1)));
    while position < end.min(log.end()) {
        let Some(record) = log.read_intact(position)? else {
            // A killed process leaves preallocated zeros after its last record.
            return Ok(!is_zeroed(log, position)?);
        };
        ends_with_extent_record = record.is_extent_record();
        position = record.next;
    }

    // The range may belong to a newer log file that is not on disk. That file counts as lost unless
    // the log ends with an extent record, in which case the log is an intact older copy.
    let is_in_next_file = start == log.end() || (start > log.end() && log.is_file_full());
    Ok(is_in_next_file && !ends_with_extent_record)
}

/// Whether the log has only zeros from `position` to its end.
fn is_zeroed(log: &Log, position: Position) -> io::Result<bool> {
    if log.file_start(position) != log.file_start(log.end()) {
        return Ok(false);
    }
    let (bytes, has_bad_sector) = read_around_damage(log.files(), position, log.end() - position)?;
    Ok(!has_bad_sector && bytes.iter().all(|byte| *byte == 0))
}

/// Updates the fingerprint in an index as the log grows.
#[derive(Default)]
pub struct Binder {
    /// The checksum that the index has for the active log file.
    active: Option<RangeChecksum>,
}

impl Binder {
    /// Continues from the fingerprint that [`Binding::check`] has verified, if any.
    pub fn new(binding: &Binding) -> Self {
        match binding {
            Binding::Matches(active) => Self {
                active: Some(*active),
            },
            Binding::Differs(_) | Binding::Unknown => Self::default(),
        }
    }

    /// Adds the rows to `batch` that extend the fingerprint to the durable end of the log.
    pub fn update(&mut self, log: &Log, batch: &mut Batch) {
        if let Err(error) = self.try_update(log, batch) {
            tracing::warn!(%error, "cannot checksum the log; the index may be rebuilt on next open");
            self.active = None;
            batch.insert(ACTIVE_CHECKSUM.into(), None);
        }
    }

    fn try_update(&mut self, log: &Log, batch: &mut Batch) -> io::Result<()> {
        let end = log.durable_end();
        if self.active.is_some_and(|active| active.end == end) {
            return Ok(());
        }

        let file_start = log.file_start(end.saturating_sub(1));
        let previous = self
            .active
            .filter(|active| active.start == file_start && active.end <= end);
        if previous.is_none() {
            let mut sealed = sealed_checksums(log.files(), file_start)?;
            if log.first_file()? > log.start() {
                // Shows that the index knows of the gap: see `upgrade/log_start.rs`.
                sealed.insert(0, RangeChecksum::empty(log.start()));
            }
            batch.insert(SEALED_CHECKSUMS.into(), Some(encode(&sealed).into()));
        }

        let active = previous.unwrap_or(RangeChecksum::empty(file_start));
        let active = active.extended(log.files(), end)?;
        batch.insert(ACTIVE_CHECKSUM.into(), Some(encode(&active).into()));
        self.active = Some(active);
        Ok(())
    }
}
