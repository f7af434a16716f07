//! Rows of any size in one sled database, and the check that the database has its own snapshot.
//!
//! A row is a value followed by the CRC-32 of key and value. For a large value, the row is a
//! [`Head`] followed by the complement of that checksum.

use std::io;
use std::sync::{PoisonError, RwLock};

use super::database::Database;
use super::parts::{Head, PART_BYTES, Parts};
use crate::storage::index::Visit;
use crate::storage::index::rows::{ACTIVE_CHECKSUM, SLED_SNAPSHOT, damaged, is_of_episodes};

/// Length of the checksum that ends each row.
const CHECKSUM: usize = 4;
/// The name of the tree of parts.
const PARTS: &str = "parts";
/// A key in the tree of parts, whose value is never read: see [`Table::clean`].
const SCRATCH: &[u8] = &[0];
/// sled consolidates a page after ten writes, so this moves one page for every two blocks.
const SCRATCH_WRITES: u8 = 5;

/// The rows of the index. Reads may run concurrently with one writer.
pub struct Table {
    parts: Parts,
    /// Held for reading from the read of a head to that of its last part.
    reading_parts: RwLock<()>,
    /// Declared last, because it must outlive every other handle to sled.
    pub database: Database,
}

/// The content of a row.
enum Row<'a> {
    Whole(&'a [u8]),
    InParts(Head),
}

impl Table {
    /// Checks that the database was opened with its own snapshot file, and records the new one.
    ///
    /// sled writes a snapshot of its page table each time it opens. Given the snapshot of a clone,
    /// it silently serves outdated pages. On a mismatch the fingerprint is removed, so the index is
    /// rebuilt unless the log is damaged.
    pub fn open(
        database: Database,
        old_snapshot: blake3::Hash,
        new_snapshot: blake3::Hash,
    ) -> io::Result<Self> {
        let table = Self {
            parts: Parts(database.run(|db| db.open_tree(PARTS))?),
            reading_parts: RwLock::default(),
            database,
        };

        // Before format 5, other bytes can follow the hash.
        let is_own = match table.get(SLED_SNAPSHOT) {
            Ok(Some(recorded)) => recorded.starts_with(old_snapshot.as_bytes()),
            Ok(None) | Err(_) => false,
        };
        if !is_own {
            table.set(ACTIVE_CHECKSUM, None)?;
        }

        table.set(SLED_SNAPSHOT, Some(new_snapshot.as_bytes()))?;
        // Flush now. If the process were killed with this row unwritten, the next open would
        // rebuild the index.
        table.database.run(|db| db.flush())?;
        Ok(table)
    }

    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let _reading = self.reading_parts.read();
        let Some(row) = self.database.run(|db| db.get(key))? else {
            return Ok(None);
        };

        match Row::decode(key, &row)? {
            Row::Whole(value) => Ok(Some(value.to_vec())),
            Row::InParts(head) => self.parts.read(&self.database, key, head).map(Some),
        }
    }

    /// See [`Index::scan`](crate::storage::Index::scan).
    pub fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let mut rows = self.database.run(|db| Ok(db.range(from.max(prefix)..)))?;
        while let Some((key, row)) = self.database.run(|_| rows.next().transpose())?
            && key.starts_with(prefix)
        {
            let has_more = match Row::decode(&key, &row)? {
                Row::Whole(value) => visit(&key, value)?,
                // The iterator's head may have been replaced since.
                Row::InParts(_) => match self.get(&key)? {
                    Some(value) => visit(&key, &value)?,
                    None => true,
                },
            };
            if !has_more {
                break;
            }
        }
        Ok(())
    }

    /// Sets the value of a row. `None` deletes the row.
    pub fn set(&self, key: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        let mut head = None;
        let old = match value {
            None => self.database.run(|db| db.remove(key))?,
            Some(value) => {
                let row = if value.len() > PART_BYTES {
                    Row::InParts(*head.insert(self.parts.insert(&self.database, key, value)?))
                } else {
                    Row::Whole(value)
                };
                self.database.run(|db| db.insert(key, row.encode(key)))?
            }
        };

        // A renewal replaces only empty values, which leave no garbage.
        if matches!(&old, Some(old) if old.len() > CHECKSUM) && is_of_episodes(key) {
            self.clean()?;
        }
        if let Some(old) = old
            && let Some(old_head) = Row::head(key, &old)
            && head != Some(old_head)
        {
            // Wait for the readers that have seen the old head.
            let readers = self.reading_parts.write();
            drop(readers.unwrap_or_else(PoisonError::into_inner));
            self.parts.remove(&self.database, key, old_head)?;
        }
        Ok(())
    }

    /// Makes sled move live pages out of its old segments, so that it can reuse them.
    ///
    /// Without its flusher, sled moves one page for each page that it consolidates. That is too
    /// slow for the blocks, and the cheapest page to consolidate is that of a scratch row.
    fn clean(&self) -> io::Result<()> {
        // sled skips a write that leaves the value unchanged.
        for value in 0..SCRATCH_WRITES {
            self.database
                .run(|_| self.parts.0.insert(SCRATCH, &[value]))?;
        }
        Ok(())
    }
}

impl<'a> Row<'a> {
    fn encode(&self, key: &[u8]) -> Vec<u8> {
        match self {
            Self::Whole(value) => [*value, &checksum(key, value).to_le_bytes()].concat(),
            Self::InParts(head) => {
                let mut row = head.encode();
                row.extend((!checksum(key, &row)).to_le_bytes());
                row
            }
        }
    }

    /// Decodes a row, and verifies its checksum.
    fn decode(key: &[u8], row: &'a [u8]) -> io::Result<Self> {
        match row.split_last_chunk::<CHECKSUM>() {
            Some((value, sum)) if checksum(key, value).to_le_bytes() == *sum => {
                Ok(Self::Whole(value))
            }
            _ => Self::head(key, row)
                .map(Self::InParts)
                .ok_or_else(|| damaged("a row is damaged")),
        }
    }

    /// The head in a row, if the row is an intact one of that kind.
    fn head(key: &[u8], row: &[u8]) -> Option<Head> {
        let (head, sum) = row.split_last_chunk::<CHECKSUM>()?;
        Head::decode(head).filter(|_| (!checksum(key, head)).to_le_bytes() == *sum)
    }
}

fn checksum(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}
