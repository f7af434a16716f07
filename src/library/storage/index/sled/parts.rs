//! Stores large values in parts, so that no page of sled becomes a blob: see `database.rs`.
//!
//! The parts live in a tree of their own, under the key of their row, the hash of the whole value
//! and a sequence number. The row holds a [`Head`]. A writer inserts the new parts, replaces the
//! head, and then removes the old parts. sled recovers a prefix of its writes, so after a crash
//! every head has its parts.

use std::io;

use super::database::Database;
use crate::storage::index::rows::damaged;

/// The maximum size of a part, and of a value that is stored whole. A page has at most 20 rows, and
/// becomes a blob at 128 KiB.
pub const PART_BYTES: usize = 4096;
const HASH_BYTES: usize = 16;

/// Identifies the parts of one value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Head {
    hash: [u8; HASH_BYTES],
    count: u32,
}

/// The tree of parts.
pub struct Parts(pub sled::Tree);

impl Head {
    fn of(value: &[u8]) -> io::Result<Self> {
        let mut hash = [0; HASH_BYTES];
        hash.copy_from_slice(&blake3::hash(value).as_bytes()[..HASH_BYTES]);
        let count = u32::try_from(value.len().div_ceil(PART_BYTES)).map_err(io::Error::other)?;
        Ok(Self { hash, count })
    }

    pub fn encode(self) -> Vec<u8> {
        [self.hash.as_slice(), &self.count.to_le_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (hash, count) = bytes.split_first_chunk()?;
        Some(Self {
            hash: *hash,
            count: u32::from_le_bytes(count.try_into().ok()?),
        })
    }

    /// The keys of the parts, in order.
    fn keys(self, row_key: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        (0..self.count).map(move |number| [row_key, &self.hash, &number.to_be_bytes()].concat())
    }
}

impl Parts {
    pub fn insert(&self, database: &Database, key: &[u8], value: &[u8]) -> io::Result<Head> {
        let head = Head::of(value)?;
        for (part_key, part) in head.keys(key).zip(value.chunks(PART_BYTES)) {
            database.run(|_| self.0.insert(part_key, part))?;
        }
        Ok(head)
    }

    /// Reads a value, and verifies its hash.
    pub fn read(&self, database: &Database, key: &[u8], head: Head) -> io::Result<Vec<u8>> {
        let mut value = Vec::new();
        for part_key in head.keys(key) {
            let part = database.run(|_| self.0.get(part_key))?;
            value.extend_from_slice(&part.ok_or_else(|| damaged("a row is incomplete"))?);
        }

        if Head::of(&value)? == head {
            Ok(value)
        } else {
            Err(damaged("a row is damaged"))
        }
    }

    pub fn remove(&self, database: &Database, key: &[u8], head: Head) -> io::Result<()> {
        for part_key in head.keys(key) {
            database.run(|_| self.0.remove(part_key))?;
        }
        Ok(())
    }
}
