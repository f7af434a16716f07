//! Disposes of the files that precede the recorded start of the log. They are never replayed.
//!
//! A crash during a compaction leaves files that the log has **released**: it continues them, and
//! has a copy of their live data. Those are deleted. Any other file is a **stray**, which a restore
//! has left behind. It may be the only copy of something, so it is set aside for the operator.

use std::io;

use consilience_crdt::replica::{Position, Record};

use super::binding::has_used_file;
use super::continuity::count_predecessors;
use super::index::Index;
use super::index::rows::{self, POSITION};
use super::log::Log;

/// The extent record with which the log has moved its start to where it is now.
struct Release {
    position: Position,
    /// Where the log began before.
    previous_start: Position,
    /// Whether patterns were lost at that time, which an earlier file may still have.
    has_losses: bool,
}

impl Release {
    /// Returns `None` if the log is damaged before the extent record, or if that record only has an
    /// unknown start, as after an extent record without a body.
    fn find(log: &Log) -> io::Result<Option<Self>> {
        let mut has_losses = false;
        let mut previous_start = None;
        for scanned in log.records(log.start()) {
            let (position, Some(raw)) = scanned? else {
                break;
            };
            if raw.log_start() == Some(log.start()) {
                return Ok(previous_start.map(|previous_start| Self {
                    position,
                    previous_start,
                    has_losses,
                }));
            }
            if raw.is_extent_record() {
                previous_start = raw.log_start();
            }
            has_losses |= matches!(raw.decode(), Ok(Record::Snapshot { lost: Some(_), .. }));
        }
        Ok(None)
    }

    /// Whether the log has a copy of the live data of the file that begins at `start`.
    fn covers(&self, start: Position) -> bool {
        !self.has_losses && start >= self.previous_start
    }
}

/// Takes the files before the start out of the log, and clears `index` if it depends on them.
/// Reads the whole log.
pub fn remove_earlier_files(log: &Log, index: &dyn Index) -> io::Result<()> {
    let files = log.files();
    let earlier = log.earlier_files()?;
    let predecessors = count_predecessors(log, &earlier)?;
    let (unrelated, predecessors) = earlier.split_at(earlier.len() - predecessors);
    let release = Release::find(log)?;

    // The index comes first, because only the files can show that it has used them.
    if let Ok(Some(indexed)) = index.get(POSITION).and_then(rows::position) {
        let mut must_rebuild = matches!(&release, Some(release) if indexed < release.position);
        for start in unrelated {
            must_rebuild = must_rebuild || has_used_file(index, files, *start)?;
        }
        if must_rebuild {
            index.clear()?;
            index.sync()?;
        }
    }

    // Oldest first, so that the remaining files still lead up to the log after a crash.
    for start in unrelated {
        files.set_aside(*start);
    }
    for start in predecessors {
        let is_released = matches!(&release, Some(release) if release.covers(*start));
        if !is_released || files.delete(*start).is_err() {
            files.set_aside(*start);
        }
    }
    Ok(())
}
