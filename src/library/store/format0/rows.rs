//! Reads the database of format 0: sled 0.34, with a checksum at the end of each row.
//!
//! Reads tolerate damage. A row that fails its checksum counts as missing, and scans skip pages
//! that sled cannot read.
//!
//! Each value is followed by a checksum of 8 bytes. It is the prefix of the BLAKE3 hash, derived
//! for the context `consilience row v1`, of the key length (8 bytes, little-endian), the key and
//! the value. Keys that start with a zero byte are internal to the old version.
//!
//! A **long** value spans several rows. Each row's key is suffixed with its row number (2 bytes,
//! big-endian). The first row starts with the number of rows (2 bytes, big-endian).
//!
//! Numbers are big-endian in keys and little-endian in values. In every key below except the first,
//! the letter is followed by the space number (4 bytes).
//!
//! - `mreplica`: the id of the replica, 8 bytes.
//! - `s`: 6 bytes about the encoding of embeddings, and the name of the space.
//! - `a`: root (32 bytes), number of patterns, number of changes, sum (8 bytes each), and a copy of
//!   the row `s`.
//! - `k`, actor (8 bytes): the counter up to which all patterns include every event of the actor, 8
//!   bytes.
//! - `h`, pattern (16 bytes): marks a pattern that is incomplete because it was damaged.
//! - `o`, number (4 bytes), actor (8 bytes): the counter up to which these patterns include every
//!   event of the actor, 8 bytes.
//! - `d`, pattern (16 bytes): 33 bytes, and a checksum of the record (8 bytes).
//! - `r`, pattern (16 bytes): long: 0 and a record, or 1 and a record without episodes.
//! - `e`, pattern (16 bytes), number (2 bytes): long: some of the episodes of such a record.
//! - `b`, hash (32 bytes): long: a label and its embedding.
//!
//! The **sum** adds up the checksums of all `k`, `o` and `h` rows modulo 2^64, each computed as if
//! the space number were 0. The **checksum of a record** is a row checksum. Its key is the pattern
//! id (16 bytes), and its value consists of the checksums of the long values `r` and `e`, in key
//! order and without the row counts.

use std::fs;
use std::io::{self, ErrorKind::InvalidData, ErrorKind::UnexpectedEof};
use std::path::Path;

use crate::storage::{PanicGuard, SledIndex};

/// The length of the checksum at the end of each row.
const CHECKSUM_LEN: usize = 8;
/// The size of sled's cache, in on-disk bytes. Each row is read only a few times.
const CACHE_BYTES: u64 = 64 * 1024 * 1024;

/// A format 0 database. Damage to some rows does not prevent reading the others.
pub struct Rows {
    db: sled::Db,
    panics: PanicGuard,
}

impl Rows {
    /// Opens the database in `folder`, which must be a copy because sled writes to its files.
    pub fn open(folder: &Path, panics: PanicGuard) -> io::Result<Self> {
        let config = sled::Config::new()
            .path(folder)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None);
        let mut db = catch_damage(&panics, || config.open()).unwrap_or(None);
        if db.is_none() {
            // A damaged configuration or snapshot file prevents sled from opening. Without those
            // files it replays its log and uses the default settings, which every store has.
            for entry in fs::read_dir(folder)? {
                let (name, path) = entry.map(|entry| (entry.file_name(), entry.path()))?;
                if name == "conf" || name.to_string_lossy().starts_with("snap.") {
                    fs::remove_file(path)?;
                }
            }
            SledIndex::wait_until_unlocked(folder);
            db = catch_damage(&panics, || config.open())?;
        }
        let message = "the old database is damaged and cannot be opened";
        let unusable = || io::Error::new(InvalidData, message);
        let db = db.ok_or_else(unusable)?;
        // sled treats unreadable files as a new database, but a real store is never empty.
        match catch_damage(&panics, || db.iter().next().transpose()) {
            Ok(Some(None)) => Err(unusable()),
            _ => Ok(Self { db, panics }),
        }
    }

    /// Returns the value of a row, or `None` if it is missing or damaged.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let row = catch_damage(&self.panics, || self.db.get(key))?.flatten();
        let verified = row
            .as_ref()
            .and_then(|row| row.split_last_chunk::<CHECKSUM_LEN>());
        let verified = verified.filter(|(value, sum)| checksum(key, value) == **sum);
        Ok(verified.map(|(value, _)| value.to_vec()))
    }

    /// Reads a value that is split across rows. The first row starts with the number of rows.
    pub fn get_chunked(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let chunk = |index: u16| self.get(&[key, &index.to_be_bytes()].concat());
        let first = chunk(0)?.unwrap_or_default();
        let Some((count, start)) = first.split_first_chunk() else {
            return Ok(None);
        };
        let mut value = start.to_vec();
        for index in 1..u16::from_be_bytes(*count) {
            let Some(next) = chunk(index)? else {
                return Ok(None);
            };
            value.extend(next);
        }
        Ok(Some(value))
    }

    /// Returns the keys that start with `prefix`, with the prefix stripped, and whether the scan
    /// completed without hitting damage.
    pub fn key_suffixes(&self, prefix: &[u8]) -> io::Result<(Vec<Vec<u8>>, bool)> {
        let mut key_suffixes = Vec::new();
        let mut is_complete = true;
        let mut next = Some(0);
        while let Some(from) = next {
            let mut rows = self.db.range(key_at(prefix, from)..);
            let mut last = from;
            next = loop {
                match catch_damage(&self.panics, || rows.next().transpose())? {
                    Some(Some((key, _))) if key.starts_with(prefix) => {
                        let suffix = key[prefix.len()..].to_vec();
                        last = position(&suffix);
                        key_suffixes.push(suffix);
                    }
                    Some(_) => break None,
                    None => {
                        is_complete = false;
                        break self.skip_damage(prefix, last)?;
                    }
                }
            };
        }
        Ok((key_suffixes, is_complete))
    }

    /// Finds the first readable key after a damaged page. sled does not expose page boundaries, so
    /// this runs an exponential search followed by a binary search.
    fn skip_damage(&self, prefix: &[u8], last: u64) -> io::Result<Option<u64>> {
        let first = |at: u64| self.db.range(key_at(prefix, at)..).next().transpose();
        let is_readable =
            |at: u64| catch_damage(&self.panics, || first(at)).map(|row| row.is_some());
        let mut probes = (0..u64::BITS).map_while(|bits| last.checked_add(1 << bits));
        let mut damaged = last;
        let mut readable = loop {
            let Some(at) = probes.next() else {
                return Ok(None);
            };
            if is_readable(at)? {
                break at;
            }
            damaged = at;
        };

        while damaged + 1 < readable {
            let middle = damaged.midpoint(readable);
            if is_readable(middle)? {
                readable = middle;
            } else {
                damaged = middle;
            }
        }
        Ok(Some(readable))
    }
}

/// Builds a key from a prefix and a number. Key suffixes are hashes or numbers, so their first 8
/// bytes are enough to distinguish pages.
fn key_at(prefix: &[u8], suffix: u64) -> Vec<u8> {
    let suffix = if suffix == 0 {
        Vec::new()
    } else {
        suffix.to_be_bytes().to_vec()
    };
    [prefix, &suffix].concat()
}

/// The inverse of [`key_at`].
fn position(suffix: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    for (byte, source) in bytes.iter_mut().zip(suffix) {
        *byte = *source;
    }
    u64::from_be_bytes(bytes)
}

pub fn checksum(key: &[u8], value: &[u8]) -> [u8; CHECKSUM_LEN] {
    let mut hasher = blake3::Hasher::new_derive_key("consilience row v1");
    hasher
        .update(&(key.len() as u64).to_le_bytes())
        .update(key)
        .update(value);
    *hasher
        .finalize()
        .as_bytes()
        .first_chunk()
        .expect("a hash is longer than a checksum")
}

/// Runs a sled operation, returning `None` for damage and an error for possibly transient I/O
/// failures. Damaged files make sled panic or read past their end.
fn catch_damage<T>(
    panics: &PanicGuard,
    run: impl FnOnce() -> sled::Result<T>,
) -> io::Result<Option<T>> {
    let is_damage = |error: &io::Error| matches!(error.kind(), InvalidData | UnexpectedEof);
    match panics.run(run) {
        Some(Ok(value)) => Ok(Some(value)),
        Some(Err(sled::Error::Io(error))) if !is_damage(&error) => Err(error),
        _ => Ok(None),
    }
}
