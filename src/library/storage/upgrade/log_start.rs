//! Gives a log whose last extent record has no body a recorded start.
//!
//! Such a log does not say where it must begin, so only the index can tell whether its first files
//! are lost. In every format, a pattern gets a snapshot before one of its records is deleted. A file
//! is therefore missing if the index has data from before the log, for which the log has no
//! snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::Key;
use consilience_crdt::replica::{Position, Record};

use crate::storage::binding::{Binder, has_all_events, stored_fingerprint};
use crate::storage::blocks::Detail;
use crate::storage::drops::Drops;
use crate::storage::index::Index;
use crate::storage::log::Log;
use crate::storage::log::fingerprint::Fingerprint;
use crate::storage::reader::Reader;
use crate::storage::starts::read_start_records;

/// Compares the start of the log with an index at `position`, if either may be unaware of a missing
/// file. Returns whether the index can be kept.
pub fn agree_with_index(
    log: &mut Log,
    reader: &Reader,
    binder: &mut Binder,
    position: Position,
) -> io::Result<bool> {
    let index = &*reader.index;
    let is_start_overlooked = overlooks_missing_start(index, log)?;
    if !is_start_overlooked && log.is_start_recorded() {
        return Ok(true);
    }

    let needs_earlier_file = lacks_first_file(reader, position, log).unwrap_or(false)
        && has_all_events(index, position, log).unwrap_or(false);
    if needs_earlier_file {
        // How much is missing may be unknown.
        log.begin_by(log.first_file()? - 1);
        *binder = Binder::default();
    }
    Ok(needs_earlier_file || !is_start_overlooked)
}

/// Whether an extent record would complete the upgrade, and the disk can be written. Until the log
/// has one, each process checks its start again.
pub fn needs_extent_record(log: &Log) -> bool {
    !log.is_start_recorded() && log.files().free().unwrap_or(0) > 0
}

/// Whether the first log files are missing, and the fingerprint shows neither them nor the gap.
/// The index may have been built without those files, so that lost patterns look removed in it.
fn overlooks_missing_start(index: &dyn Index, log: &Log) -> io::Result<bool> {
    let first_file = log.first_file()?;
    if first_file == log.start() {
        return Ok(false);
    }
    Ok(match stored_fingerprint(index) {
        Some(Fingerprint { sealed, active }) => {
            sealed.first().unwrap_or(&active).start >= first_file
        }
        None => true,
    })
}

/// Whether the index of `reader`, which reflects the log up to `position`, needs records before the
/// first file. Reads the whole log, unless it starts at 0.
fn lacks_first_file(reader: &Reader, position: Position, log: &Log) -> io::Result<bool> {
    let start = log.first_file()?;
    if start == 0 || position < start {
        return Ok(false);
    }
    let mut spaces = read_start_records(log, start)?.spaces;

    // The patterns whose state is in the log, or may have changed since the index was written.
    let mut explained: BTreeMap<u16, BTreeSet<Key>> = BTreeMap::new();
    for scanned in log.records(start) {
        let (at, Some(raw)) = scanned? else {
            // The log needs a repair in any case.
            return Ok(false);
        };
        if let Some(drops) = Drops::from_record(&raw) {
            spaces.retain(|number, _| !drops.is_retired(*number, start));
        }
        let Some((name, _)) = spaces.get(&raw.space) else {
            continue;
        };
        if raw.is_start || (at < position && raw.event()?.is_some()) {
            continue;
        }
        let record = raw.decode()?;
        if at >= position || matches!(record, Record::Snapshot { .. } | Record::Fetched(_)) {
            let keys = record.referenced_keys(name.as_str());
            explained.entry(raw.space).or_default().extend(keys);
        }
    }

    let mut is_missing = false;
    for (number, (_, earlier)) in spaces {
        let explained = explained.remove(&number).unwrap_or_default();
        reader.patterns(number, &Key::default(), Detail::Head, |key, _| {
            if !explained.contains(&key)
                && let Some(pattern) = reader.pattern(number, &key, Detail::Entries)?
            {
                let mut places = pattern.contents.values();
                let mut entries = pattern.entries.iter();
                is_missing |= places.any(|place| place.record < start)
                    || entries.any(|(dot, _)| dot.counter <= earlier.get(&dot.actor));
            }
            Ok(!is_missing)
        })?;
    }
    Ok(is_missing)
}
