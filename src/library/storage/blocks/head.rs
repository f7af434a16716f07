//! The row under the key of a pattern: a whole small pattern, or the head of a large one.
//!
//! ```text
//! small pattern  the digest in 16 bytes, and a `MessagePack` array of the 3 fields of `Stored`
//! head           16 zeros, and a longer array of the fields of `Head`
//! ```

use std::collections::BTreeSet;
use std::io;

use consilience_crdt::model::codec::{encoded_length, read, split_value, with_encoding};
use consilience_crdt::model::{
    Digest, Dot, Entries, Entry, EpisodeId, Omitted, PatternId, Size, large_episodes,
};
use consilience_crdt::replica::{Excerpt, Leaf, Places, Position, Stored, pattern_size};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::block::{EncodedBlocks, IN_ROW, Pair, checksum, decode_block, encode_block};
use super::sample::Bounds;
use crate::storage::index::rows::damaged;
use crate::tombstone::{Salt, is_flag};

/// The first byte of an array of three values.
const SMALL_PATTERN: u8 = 0x93;

/// The decoded row of a pattern.
pub enum Row {
    Small(Stored),
    Head(Head),
}

/// A large pattern without its sealed blocks.
#[derive(Clone, Serialize, Deserialize)]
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
    /// The flags of a tombstone and the open block, encoded like one block.
    pub(super) open: ByteBuf,
    /// The number of the open block, which exceeds those of the sealed ones.
    pub(super) open_number: u32,
    /// The number of pairs that no engine has written.
    pub(super) manual_pairs: usize,
    pub(super) sample: Bounds,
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

/// Whether the table lists the episodes of a small pattern.
pub fn is_listed(small: &Stored) -> bool {
    let entries = &small.entries;
    let is_of_engine = entries.iter().any(|(dot, _)| dot.actor.is_engine());
    is_of_engine && entries.descriptions().any(|each| each.embedding.is_some())
        || Salt::of_sentinel(&small.pattern).is_some()
}

/// The episodes that the table lists for a small pattern.
pub fn listed_episodes(small: Option<&Stored>) -> BTreeSet<&EpisodeId> {
    let listed = small.filter(|small| is_listed(small));
    let entries = listed.into_iter().flat_map(|small| small.entries.iter());
    entries.flat_map(|(_, entry)| &entry.episodes).collect()
}

fn truncated() -> io::Error {
    damaged("a row is truncated")
}

impl Head {
    /// Returns the head of a pattern without any entry.
    pub(super) fn empty(pattern: &PatternId) -> Self {
        Self {
            pattern: pattern.clone(),
            entries: Entries::default(),
            contents: Places::new(),
            citing: BTreeSet::new(),
            episode_count: 0,
            episode_bytes: 0,
            checksum: 0,
            digest: None,
            editable_since: 0,
            open: encode_block(&[]).into(),
            open_number: IN_ROW + 1,
            manual_pairs: 0,
            sample: Bounds::default(),
        }
    }

    /// Takes everything but the episodes from `stored`, whose pairs the blocks must have.
    pub(super) fn describe(&mut self, stored: &Stored) {
        self.entries = Entries::default();
        self.citing.clear();
        for (dot, entry) in stored.entries.iter() {
            self.add_entry(dot, entry);
        }
        self.contents.clone_from(&stored.contents);
        self.digest = Some(stored.digest);
        self.episode_bytes = encoded_length(&stored.entries) - encoded_length(&self.entries);
    }

    /// Whether [`Pattern::sample`](consilience_crdt::model::Pattern::sample) would drop episodes.
    pub fn can_be_sampled(&self) -> bool {
        let mut descriptions = self.entries.descriptions();
        self.episode_count > large_episodes()
            && descriptions.any(|description| description.embedding.is_some())
    }

    /// Whether the block with this number has a row of its own.
    pub(super) fn is_sealed(&self, block: u32) -> bool {
        block != IN_ROW && block < self.open_number
    }

    /// Returns the flags and the open block, each with the number that the table has for it.
    pub(super) fn open_blocks(&self) -> io::Result<[(u32, Vec<Pair>); 2]> {
        let pairs = decode_block(&self.open)?.into_iter();
        let (flags, open) = pairs.partition(|(episode, _)| is_flag(episode));
        Ok([(IN_ROW, flags), (self.open_number, open)])
    }

    /// Decodes and verifies all pairs of the pattern, given its sealed `blocks`.
    pub(super) fn pairs(&self, blocks: &EncodedBlocks) -> io::Result<Vec<Pair>> {
        let mut pairs = Vec::with_capacity(self.episode_count);
        for (_, row) in blocks {
            pairs.append(&mut decode_block(row)?);
        }
        pairs.append(&mut decode_block(&self.open)?);
        self.check(&pairs)?;
        Ok(pairs)
    }

    /// Fails unless these are all pairs of the pattern.
    pub(super) fn check<'a>(&self, pairs: impl IntoIterator<Item = &'a Pair>) -> io::Result<()> {
        if checksum(pairs) != self.checksum {
            return Err(damaged(
                "the blocks of a large pattern do not match its head",
            ));
        }
        Ok(())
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
