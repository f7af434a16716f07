//! Derives the disk format of a store from its log, for when the file `FORMAT` cannot be trusted
//! or does not say enough.

use std::io;
use std::path::Path;
use std::sync::Arc;

use consilience_crdt::model::codec::read;
use consilience_crdt::model::{Content, SpaceName, Versions};
use consilience_crdt::replica::Record;

use super::drops::Drops;
use super::log::Log;
use super::log::files::{Files, LogDirectory};

/// The result of reading every record of a log.
#[derive(Debug)]
pub struct FormatScan {
    /// The lowest disk format that can express all readable patterns.
    pub format: u32,
    /// The log has a drop record, so the store needs [`DROPS_FORMAT`](super::DROPS_FORMAT).
    pub has_drops: bool,
    /// A record fails its checksum, so its format is unknown. A torn last write does not count.
    pub has_damage: bool,
    /// A record has a valid checksum but cannot be decoded: a later version has written it.
    pub has_unknown_records: bool,
}

impl FormatScan {
    /// Reads the whole log in `directory`, and changes nothing. A missing log counts as empty.
    pub fn read(directory: &Path) -> io::Result<Self> {
        let mut scan = Self {
            format: 1,
            has_drops: false,
            has_damage: false,
            has_unknown_records: false,
        };
        if !directory.try_exists()? {
            return Ok(scan);
        }
        let files = LogDirectory::open_read_only(directory)?;
        if files.list()?.is_empty() {
            return Ok(scan);
        }

        let log = Log::open(Arc::new(files))?;
        let mut follows_damage = false;
        for entry in log.records(log.start()) {
            let (_, Some(raw)) = entry? else {
                follows_damage = true;
                continue;
            };
            scan.has_damage |= follows_damage;
            if raw.is_start {
                continue;
            }
            if Drops::from_record(&raw).is_some() {
                scan.has_drops = true;
                continue;
            }
            match read::<Record>(raw.body()) {
                Ok(record) => scan.format = scan.format.max(required_format(&record)),
                Err(_) => scan.has_unknown_records = true,
            }
        }
        Ok(scan)
    }
}

/// Whether the log in `directory` has a write that changes patterns, before the first write that
/// needs `format`. If not, the store has never held anything in an earlier format.
pub fn has_write_before_format(directory: &Path, format: u32) -> io::Result<bool> {
    let log = Log::open(Arc::new(LogDirectory::open_read_only(directory)?))?;
    let mut has_record = false;
    let mut settings = None;
    for entry in log.records(log.start()) {
        let (_, Some(raw)) = entry? else { continue };
        if raw.is_start {
            let start = read::<(SpaceName, Versions)>(raw.body());
            if matches!(start, Ok((name, _)) if name == SpaceName::settings()) {
                settings = Some(raw.space);
            }
        } else if let Ok(record) = read::<Record>(raw.body()) {
            if required_format(&record) >= format {
                return Ok(false);
            }
            // A node records its name before the user has written anything.
            has_record |= settings != Some(raw.space);
        }
        if has_record && raw.ends_write() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The lowest disk format that can express `record`. Unlike [`Record::format`], this also checks
/// the record's embeddings, texts and metadata, because log compaction can drop the record that
/// refers to them.
fn required_format(record: &Record) -> u32 {
    let contents = record.contents().iter().map(|content| match content {
        Content::Embedding(_) => 1,
        Content::Text(_) => 2,
        Content::Metadata(_) => 3,
    });
    contents.fold(record.format(), u32::max)
}
