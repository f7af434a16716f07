//! Finds out whether a log has lost its first files, if an earlier version has written it last.
//!
//! Such a log does not say where it must begin, so only the index can tell. Every version writes a
//! snapshot of a pattern before it deletes a record of that pattern. A file is therefore missing if
//! the index has data from before the log, for which the log has no snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::Key;
use consilience_crdt::replica::{Position, Record};

use super::blocks::Detail;
use super::drops::Drops;
use super::log::Log;
use super::reader::Reader;
use super::starts::read_start_records;

/// Whether the index of `reader`, which reflects the log up to `position`, needs records before the
/// first file. Reads the whole log, unless it starts at 0.
pub fn lacks_first_file(reader: &Reader, position: Position, log: &Log) -> io::Result<bool> {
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
