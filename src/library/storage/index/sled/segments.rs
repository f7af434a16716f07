//! Finds the damage that sled 0.34 would silently skip when it opens.
//!
//! sled's file is a log in segments of one size, which it reuses in any order. An open replays the
//! segments that were written since the previous open. Damage in the newest segment ends the
//! replay, which looks like a crash. But sled skips a damaged part of any other segment and goes
//! on, so that rows are missing or outdated while the index's position is current.
//!
//! Each sync therefore saves a checksum of every **sealed** segment that the next open will replay,
//! and that open compares them first. Older segments need none, because sled has pointers into them
//! and reports a page that it cannot read.
//!
//! Two cases go unchecked: the segments sealed between the last sync and a crash, and all segments
//! on Windows, where sled's lock keeps its file from being read.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use consilience_crdt::model::codec::{encode, read};
use serde::{Deserialize, Serialize};
use sled::{Lsn, SEG_HEADER_LEN};

use super::database::locked;
use crate::platform::{self, Lock, LockFile};
use crate::storage::index::rows::damaged;

/// The file that has sled's segments, and its lock.
pub const PAGES: &str = "db";
/// The file with the checksums of the sealed segments.
const CHECKSUMS: &str = "checksums";
/// sled's segment size in bytes. Kept small because sled pads its current segment on every open.
pub const SEGMENT_SIZE: u32 = 512 * 1024;

/// A segment of sled's file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Segment {
    /// Where the segment starts in sled's log, as opposed to its file.
    lsn: Lsn,
    /// Where the segment starts in the file.
    offset: u64,
}

/// The checksums of the segments that an open database has sealed.
pub struct SealedSegments {
    /// The start of the oldest segment that the next open may replay.
    first: Lsn,
    /// The start of the newest segment, as of the last save.
    unsealed: Lsn,
    checksums: BTreeMap<Segment, u32>,
}

impl SealedSegments {
    /// Starts with no checksums. `log_end` is the end of the log that sled has just opened.
    pub fn new(log_end: Lsn) -> Self {
        Self {
            // Opening has written a few rows, which may have sealed a segment.
            first: segment_start(log_end) - Lsn::from(SEGMENT_SIZE),
            unsealed: segment_start(log_end),
            checksums: BTreeMap::new(),
        }
    }

    /// Saves the checksums of the segments before `log_end`, up to which sled has written its log.
    /// Reads each segment once, and does nothing unless one has been sealed since the last call.
    pub fn save(&mut self, directory: &Path, log_end: Lsn) -> io::Result<()> {
        let unsealed = segment_start(log_end);
        if unsealed == self.unsealed || !platform::CAN_READ_LOCKED_FILES {
            return Ok(());
        }

        let pages = File::open(directory.join(PAGES))?;
        let mut checksums = BTreeMap::new();
        for segment in segments(&pages)? {
            if (self.first..unsealed).contains(&segment.lsn) {
                let checksum = match self.checksums.get(&segment) {
                    Some(known) => *known,
                    None => checksum(&pages, segment)?,
                };
                checksums.insert(segment, checksum);
            }
        }
        self.checksums = checksums;
        self.unsealed = unsealed;

        let mut file = platform::open_store_file(
            File::options().write(true).truncate(true),
            &directory.join(CHECKSUMS),
        )?;
        file.write_all(&encode(&Vec::from_iter(&self.checksums)))
    }
}

/// Fails if the database is open, or a sealed segment is damaged or missing. Otherwise deletes the
/// checksums, because sled overwrites unused segments when it opens.
pub fn check(directory: &Path) -> io::Result<()> {
    let path = directory.join(CHECKSUMS);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        bytes => bytes?,
    };
    // A crash can tear the file.
    let saved: Vec<(Segment, u32)> = read(&bytes).unwrap_or_default();

    let pages = LockFile::new(File::open(directory.join(PAGES))?);
    if !pages.try_lock(Lock::Exclusive)? {
        return Err(locked());
    }
    let length = pages.metadata()?.len();
    let found = segments(&pages)?;
    // Before a crash, sled may have begun further segments. Only then does it reuse a segment, or
    // cut unused ones from the end of the file.
    let newest_sealed = saved.iter().map(|(segment, _)| segment.lsn).max();
    let unsealed = newest_sealed.unwrap_or(0) + Lsn::from(SEGMENT_SIZE);
    let has_continued = found.iter().any(|segment| segment.lsn > unsealed);
    let lsns: BTreeMap<_, _> = found.iter().map(|each| (each.offset, each.lsn)).collect();

    for (segment, expected) in saved {
        let is_intact = match lsns.get(&segment.offset) {
            Some(lsn) if *lsn == segment.lsn => checksum(&pages, segment)? == expected,
            Some(lsn) => *lsn >= unsealed,
            None => has_continued && segment.offset >= length,
        };
        if !is_intact {
            return Err(damaged("a segment of sled's file is damaged"));
        }
    }
    platform::remove_file(&path)
}

fn segment_start(lsn: Lsn) -> Lsn {
    lsn - lsn.rem_euclid(SEGMENT_SIZE.into())
}

/// Lists the segments that have an intact header.
///
/// A header is the complement of a CRC-32 of the 16 bytes that follow it. Those begin with the
/// segment's [`Lsn`], subtracted from the largest one. All numbers are little-endian.
fn segments(pages: &File) -> io::Result<Vec<Segment>> {
    let mut found = Vec::new();
    for offset in (0..).map(|number| number * u64::from(SEGMENT_SIZE)) {
        let mut header = [0; SEG_HEADER_LEN];
        match platform::read_exact_at(pages, &mut header, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            result => result?,
        }

        if let Some((checksum, fields)) = header.split_first_chunk()
            && !u32::from_le_bytes(*checksum) == crc32fast::hash(fields)
            && let Some(lsn) = fields.first_chunk()
        {
            let lsn = Lsn::from_le_bytes(*lsn) ^ Lsn::MAX;
            found.push(Segment { lsn, offset });
        }
    }
    Ok(found)
}

/// The CRC-32 of a segment. sled may leave its last bytes unwritten, so those count as zeros.
fn checksum(mut pages: &File, segment: Segment) -> io::Result<u32> {
    let mut bytes = Vec::with_capacity(SEGMENT_SIZE as usize);
    pages.seek(SeekFrom::Start(segment.offset))?;
    pages.take(SEGMENT_SIZE.into()).read_to_end(&mut bytes)?;
    bytes.resize(SEGMENT_SIZE as usize, 0);
    Ok(crc32fast::hash(&bytes))
}
