//! Reads the start records with which each log file describes all spaces.

use std::collections::BTreeMap;
use std::io;

use consilience_crdt::model::codec::read;
use consilience_crdt::model::{SpaceName, Versions};
use consilience_crdt::replica::Position;

use super::index::rows::damaged;
use super::log::Log;

/// The body of a start record: the name and version vector of a space. Written when the space is
/// created and at the start of each log file.
pub type StartRecord = (SpaceName, Versions);

/// The start records at the beginning of a log file.
#[derive(Default)]
pub struct StartRecords {
    pub spaces: BTreeMap<u16, StartRecord>,
    /// Their size in bytes, which is 0 if the file has none yet.
    pub size: u64,
    pub has_damage: bool,
}

/// Reads the start records from `start` on, up to the first change.
pub fn read_start_records(log: &Log, start: Position) -> io::Result<StartRecords> {
    let mut found = StartRecords::default();
    for scanned in log.records(start) {
        let (at, Some(raw)) = scanned? else {
            found.has_damage = true;
            continue;
        };
        if !raw.is_start {
            break;
        }

        found.size += raw.next - at;
        if !raw.is_extent_record() {
            let record = read(raw.body()).map_err(damaged)?;
            found.spaces.insert(raw.space, record);
        }
    }
    Ok(found)
}
