//! The keys of the search index. Each starts with a byte from [`kind`].

use consilience_crdt::model::codec::digest;
use consilience_crdt::model::{Digest, PatternId};

use crate::search::text::words::{Term, TermKind};

/// The bytes of an id's digest that are kept in its key. Lookups compare the stored id, so a
/// collision only costs a read.
const ID_DIGEST_BYTES: usize = 4;

/// Key prefixes. Each comment describes the rest of the key and the value.
pub mod kind {
    /// The header of the file.
    pub const HEAD: u8 = 0;
    /// Document number, mapped to its stored fields.
    pub const NUMBER: u8 = 1;
    /// Truncated digest of a pattern id, mapped to a posting list.
    pub const PATTERN: u8 = 2;
    /// Digest of an episode id, mapped to a posting list.
    pub const EPISODE: u8 = 3;
    /// Word pair, mapped to a posting list.
    pub const PAIR: u8 = 4;
    /// Word, mapped to a posting list.
    pub const WORD: u8 = 5;
    /// Digest of a metadata field and its value, mapped to a posting list.
    pub const METADATA: u8 = 6;
    /// A field and a value in an encoding that preserves order, mapped to a posting list.
    pub const ORDERED: u8 = 7;
    /// An observation time, mapped to a posting list.
    pub const OBSERVED: u8 = 8;
    /// A rounded confidence, mapped to a posting list.
    pub const CONFIDENCE: u8 = 9;
    /// Number of dimensions, mapped to embeddings: see `vectors/file.rs`.
    pub const VECTORS: u8 = 10;
}

/// The posting list of the large patterns, which are in no list of an episode, a time or a
/// confidence.
pub const LARGE: &[u8] = &[kind::EPISODE];

pub fn number(number: u32) -> [u8; 5] {
    let mut key = [kind::NUMBER; 5];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

/// The inverse of [`number`]. Returns `None` for other kinds of keys.
pub fn as_number(key: &[u8]) -> Option<u32> {
    let bytes = key.strip_prefix(&[kind::NUMBER])?;
    bytes.try_into().ok().map(u32::from_be_bytes)
}

pub fn pattern(id: &PatternId) -> Vec<u8> {
    let digest = digest(id.as_str().as_bytes());
    join(kind::PATTERN, &digest.0[..ID_DIGEST_BYTES])
}

pub fn episode(episode: Digest) -> Vec<u8> {
    join(kind::EPISODE, &episode.0)
}

/// Uses the digest of `field`, which can exceed the key size limit.
pub fn metadata(field: &str) -> Vec<u8> {
    join(kind::METADATA, &digest(field.as_bytes()).0)
}

pub fn term(term: &Term) -> Vec<u8> {
    join(term_prefix(term.kind), term.text.as_bytes())
}

pub fn term_prefix(kind: TermKind) -> u8 {
    match kind {
        TermKind::Word => kind::WORD,
        TermKind::Pair => kind::PAIR,
    }
}

pub fn vectors(dimensions: usize) -> Vec<u8> {
    join(kind::VECTORS, &dimensions.to_be_bytes())
}

pub fn join(kind: u8, name: &[u8]) -> Vec<u8> {
    [&[kind], name].concat()
}
