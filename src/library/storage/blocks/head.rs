//! The row under the key of a pattern: a whole small pattern, or the head of a large one.
//!
//! ```text
//! small pattern  the digest in 16 bytes, and a `MessagePack` array of the 3 fields of `Stored`
//! head           16 zeros, and a longer array of the fields of `Head`
//! ```

use std::collections::BTreeSet;
use std::io;

use consilience_crdt::model::codec::{encoded_length, read, split_value, with_encoding};
use consilience_crdt::model::{Digest, Dot, Entries, Entry, Omitted, PatternId, Size};
use consilience_crdt::replica::{Excerpt, Leaf, Places, Position, Stored, pattern_size};
use serde::{Deserialize, Serialize};

use crate::storage::index::rows::damaged;

/// The first byte of an array of three values.
const SMALL_PATTERN: u8 = 0x93;

/// The decoded row of a pattern.
pub enum Row {
    Small(Stored),
    Head(Head),
}

/// A large pattern without its episodes.
#[derive(Serialize, Deserialize)]
pub struct Head {
    pub pattern: PatternId,
    /// The entries with an opinion or a description, without their episodes.
    pub entries: Entries,
    pub contents: Places,
    /// Those of `entries` that may have episodes in the blocks.
    pub(super) citing: BTreeSet<Dot>,
    /// The number of distinct episodes.
    pub episode_count: usize,
    /// About how much longer the encoding of all entries is than that of `entries`. Retractions can
    /// make it too high until the digest is computed, because an entry can vanish unnoticed.
    pub(super) episode_bytes: usize,
    /// See [`checksum`](super::block::checksum).
    pub(super) checksum: u64,
    /// The digest of all entries, or `None` if it has not been computed since the last change.
    pub(super) digest: Option<Digest>,
    /// From this log position on, the only changes are events that name the episodes which they
    /// remove, and that change no description. A stored position may be later than necessary.
    pub editable_since: Position,
}

impl Row {
    pub fn decode(row: &[u8]) -> io::Result<Self> {
        let (digest, fields) = row.split_first_chunk().ok_or_else(truncated)?;
        if fields.first() != Some(&SMALL_PATTERN) {
            return read(fields).map(Self::Head).map_err(damaged);
        }
        Ok(Self::Small(Stored {
            digest: Digest(*digest),
            ..read(fields).map_err(damaged)?
        }))
    }

    pub fn encode_small(stored: &Stored) -> Vec<u8> {
        with_encoding(stored, |bytes| [&stored.digest.0, bytes].concat())
    }

    /// Reads what the Merkle tree needs, without decoding the entries of a small pattern.
    pub fn decode_leaf(row: &[u8]) -> io::Result<Leaf> {
        let (digest, fields) = row.split_first_chunk().ok_or_else(truncated)?;
        let Some(fields) = fields.strip_prefix(&[SMALL_PATTERN]) else {
            return Ok(read::<Head>(fields).map_err(damaged)?.leaf());
        };

        let (_id, rest) = split_value(fields).ok_or_else(truncated)?;
        let (_entries, places) = split_value(rest).ok_or_else(truncated)?;
        let length = fields.len() - places.len();
        let places: Places = read(places).map_err(damaged)?;
        Ok(Leaf {
            digest: Some(Digest(*digest)),
            size: pattern_size(length, places.values()),
        })
    }

    /// Returns the part of the pattern that this row holds.
    pub fn into_excerpt(self) -> Excerpt {
        match self {
            Self::Small(stored) => stored.into(),
            Self::Head(head) => head.into_excerpt(),
        }
    }
}

fn truncated() -> io::Error {
    damaged("a row is truncated")
}

impl Head {
    /// Creates the head for a pattern whose blocks have this count and checksum.
    pub(super) fn new(
        stored: &Stored,
        episode_count: usize,
        checksum: u64,
        editable_since: Position,
    ) -> Self {
        let mut head = Self {
            pattern: stored.pattern.clone(),
            entries: Entries::default(),
            contents: stored.contents.clone(),
            citing: BTreeSet::new(),
            episode_count,
            episode_bytes: 0,
            checksum,
            digest: Some(stored.digest),
            editable_since,
        };
        for (dot, entry) in stored.entries.iter() {
            head.add_entry(dot, entry);
        }
        head.episode_bytes = encoded_length(&stored.entries) - encoded_length(&head.entries);
        head
    }

    /// Adds the opinion and the description of an entry, if it has either.
    pub(super) fn add_entry(&mut self, dot: &Dot, entry: &Entry) {
        let rest = Entry {
            episodes: BTreeSet::new(),
            opinion: entry.opinion,
            description: entry.description.clone(),
        };
        if !rest.is_empty() && !entry.episodes.is_empty() {
            self.citing.insert(dot.clone());
        }
        self.entries.insert(dot.clone(), rest);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        with_encoding(self, |bytes| [&Digest::default().0, bytes].concat())
    }

    pub(super) fn size(&self) -> Size {
        let length = encoded_length(&(&self.pattern, &self.entries)) + self.episode_bytes;
        pattern_size(length, self.contents.values())
    }

    pub(super) fn leaf(&self) -> Leaf {
        Leaf {
            digest: self.digest,
            size: self.size(),
        }
    }

    pub(super) fn into_excerpt(self) -> Excerpt {
        Excerpt {
            pattern: self.pattern,
            entries: self.entries,
            contents: self.contents,
            omitted: Some(Omitted {
                episode_count: self.episode_count,
                incomplete: self.citing,
            }),
        }
    }
}
