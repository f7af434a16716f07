//! Recognizes the log of a later disk format, for when the file `FORMAT` is lost.

use std::io;
use std::path::Path;
use std::sync::Arc;

use consilience_crdt::model::codec::read;
use consilience_crdt::replica::Record;

use super::drops::Drops;
use super::log::Log;
use super::log::files::{Files, LogDirectory};

/// Whether the log in `directory` has a record that passes its checksum, but cannot be decoded.
/// Reads the whole log, and changes nothing. A missing log counts as empty.
pub fn has_unknown_records(directory: &Path) -> io::Result<bool> {
    if !directory.try_exists()? {
        return Ok(false);
    }
    let files = LogDirectory::open_read_only(directory)?;
    if files.list()?.is_empty() {
        return Ok(false);
    }

    let log = Log::open(Arc::new(files))?;
    for scanned in log.records(log.start()) {
        if let (_, Some(raw)) = scanned?
            && !raw.is_start
            && Drops::from_record(&raw).is_none()
            && read::<Record>(raw.body()).is_err()
        {
            return Ok(true);
        }
    }
    Ok(false)
}
