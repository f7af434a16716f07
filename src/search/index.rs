//! The inverted index of one space: posting lists for terms, episodes and metadata fields, plus the
//! quantized embeddings.
//!
//! Each pattern has a document number. A changed pattern gets the next unused number and its old
//! number is marked stale, so posting lists are append-only and an update does not need the old
//! terms. Stale numbers are skipped on read and dropped from the lists when the index is saved.
//!
//! The file is derived data, like the pattern index, and is deleted with it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::postings::intersect;
use super::vectors::Vectors;
use super::words::{Term, TermKind, terms};
use crate::model::codec::{digest, encode, read};
use crate::model::{Digest, Metadata, Pattern, PatternId};
use crate::storage::{
    Batch, Checkpoint, Fingerprint, Index, MemoryIndex, Reader, SortedFile, SortedWriter,
};
use crate::writer::{Cursor, Result};

/// Version of the index file. Increment it when [`terms`] or the encoding of [`Vectors`] changes,
/// so that old files are rebuilt.
const FORMAT: u32 = 3;
/// The most episodes per pattern that are used for ranking. A pattern can cite thousands.
const EPISODES_MAX: usize = 64;
/// The shortest id suffix that is recognized as a hash: the length of a UUID's last group.
const HASH_MIN: usize = 12;
/// The index is rebuilt when stale document numbers outnumber live ones by more than this.
const STALE_MAX: usize = 10_000;

/// The key of the row with the [`Fingerprint`] of the log that the file was built from. It is not
/// part of [`Head`], so that earlier versions can still read the file.
const FINGERPRINT: &[u8] = &[kind::HEAD, 0];

/// Key prefixes. Each comment describes the rest of the key and the value.
mod kind {
    /// A [`super::Head`].
    pub const HEAD: u8 = 0;
    /// Digest of a pattern id, mapped to its document number.
    pub const PATTERN: u8 = 1;
    /// Document number, mapped to its [`super::Row`].
    pub const NUMBER: u8 = 2;
    /// Digest of an episode id, mapped to a posting list.
    pub const EPISODE: u8 = 3;
    /// Word pair, mapped to a posting list.
    pub const PAIR: u8 = 4;
    /// Word, mapped to a posting list.
    pub const WORD: u8 = 5;
    /// Digest of a metadata field and its value, mapped to a posting list.
    pub const METADATA: u8 = 6;
    /// Number of dimensions, mapped to embeddings: see [`super::Vectors::save`].
    pub const VECTORS: u8 = 7;
}

pub struct SearchIndex {
    /// Position in the space's changes up to which the index is current.
    pub cursor: Option<Cursor>,
    rows: Arc<dyn Index>,
    /// Word count plus 1 for each document number, capped at 255. 0 marks a stale number.
    pub lengths: Vec<u8>,
    /// The number of live patterns.
    pub count: usize,
    /// Embeddings grouped by number of dimensions. Different groups are not comparable.
    pub vectors: BTreeMap<usize, Vectors>,
    /// Dimensions whose embeddings have not been loaded from the file yet.
    stored_vectors: BTreeSet<usize>,
    /// The number of changes since the last save.
    pub unsaved: usize,
}

/// The first row of the file.
#[derive(Serialize, Deserialize)]
struct Head {
    format: u32,
    cursor: Cursor,
    lengths: ByteBuf,
    vectors: BTreeSet<usize>,
}

/// The stored fields of a document.
#[derive(Serialize, Deserialize)]
pub struct Row {
    pattern: PatternId,
    /// Digests of up to [`EPISODES_MAX`] episodes that the pattern cites.
    pub episodes: Vec<Digest>,
}

/// Row updates and new postings that are applied as one batch.
#[derive(Default)]
struct PendingBatch {
    rows: Batch,
    postings: HashMap<Vec<u8>, Vec<u32>>,
}

impl Default for SearchIndex {
    fn default() -> Self {
        Self {
            cursor: None,
            rows: Arc::new(MemoryIndex::default()),
            lengths: Vec::new(),
            count: 0,
            vectors: BTreeMap::new(),
            stored_vectors: BTreeSet::new(),
            unsaved: 0,
        }
    }
}

impl SearchIndex {
    /// Opens a saved index. Fails if it was not built from the log that `reader` reads.
    pub fn open(path: &Path, reader: &Reader) -> io::Result<Self> {
        let rows = Arc::new(Checkpoint::new(SortedFile::open(path)?));
        let head: Option<Head> = rows.get(&[kind::HEAD])?.and_then(|head| read(&head).ok());
        let head = head.filter(|head| head.format == FORMAT);
        let head = head.ok_or_else(|| damaged("written by another version"))?;

        let fingerprint: Option<Fingerprint> =
            rows.get(FINGERPRINT)?.and_then(|row| read(&row).ok());
        if !fingerprint.is_some_and(|fingerprint| reader.has_fingerprint(&fingerprint)) {
            return Err(damaged("built from a different log"));
        }

        let mut vectors = BTreeMap::new();
        for &dimensions in &head.vectors {
            let key = vectors_key(dimensions);
            vectors.insert(dimensions, Vectors::open(&*rows, &key, dimensions)?);
        }

        let cursor = Some(head.cursor);
        let lengths = head.lengths.into_vec();
        let count = lengths.iter().filter(|length| **length > 0).count();
        Ok(Self {
            cursor,
            rows,
            lengths,
            count,
            vectors,
            stored_vectors: head.vectors,
            unsaved: 0,
        })
    }

    /// Writes the index to `path` without stale postings, and serves later reads from that file.
    pub fn save(&mut self, path: &Path, reader: &Reader) -> io::Result<()> {
        let (Some(cursor), Some(directory)) = (self.cursor, path.parent()) else {
            return Ok(());
        };
        self.load_vectors()?;

        let mut file = SortedWriter::new(directory)?;
        let head = Head {
            format: FORMAT,
            cursor,
            lengths: ByteBuf::from(&*self.lengths),
            vectors: self.vectors.keys().copied().collect(),
        };
        file.add(&[kind::HEAD], &encode(&head))?;
        file.add(
            FINGERPRINT,
            &encode(&reader.fingerprint(cursor.position())?),
        )?;

        self.rows.scan(&[kind::PATTERN], &[], &mut |key, row| {
            file.add(key, row).map(|()| true)
        })?;
        self.rows.scan(&[kind::NUMBER], &[], &mut |key, row| {
            if self.is_live(number(&key[1..])?) {
                file.add(key, row)?;
            }
            Ok(true)
        })?;
        for kind in [kind::EPISODE, kind::PAIR, kind::WORD, kind::METADATA] {
            self.rows.scan(&[kind], &[], &mut |key, row| {
                let numbers: Vec<u32> = self.decode_postings(row).collect();
                if !numbers.is_empty() {
                    file.add(key, &append_postings(None, &numbers))?;
                }
                Ok(true)
            })?;
        }

        for (dimensions, vectors) in &mut self.vectors {
            vectors.retain(|number| is_current(&self.lengths, number));
            vectors.save(&mut file, &vectors_key(*dimensions))?;
        }

        file.finish(path)?;
        self.rows = Arc::new(Checkpoint::new(SortedFile::open(path)?));
        self.unsaved = 0;
        Ok(())
    }

    /// Whether so many document numbers are stale that the index should be rebuilt.
    pub fn needs_rebuild(&self) -> bool {
        self.lengths.len() > 2 * self.count + STALE_MAX
    }

    /// Reindexes the given patterns. `None` removes a pattern from the index.
    pub fn reindex(
        &mut self,
        pages: impl IntoIterator<Item = Result<Vec<(PatternId, Option<Pattern>)>>>,
    ) -> Result<()> {
        let mut pending = PendingBatch::default();
        for page in pages {
            for (id, pattern) in page? {
                self.set(&id, pattern, &mut pending)?;
                self.unsaved += 1;
            }
        }

        for (key, numbers) in pending.postings {
            let row = append_postings(self.rows.get(&key)?, &numbers);
            pending.rows.insert(key.into(), Some(row.into()));
        }
        Ok(self.rows.apply(&pending.rows)?)
    }

    /// Marks the old document of `id` stale and, unless it was removed, indexes a new one.
    fn set(
        &mut self,
        id: &PatternId,
        pattern: Option<Pattern>,
        pending: &mut PendingBatch,
    ) -> io::Result<()> {
        let pattern_key = hashed_key(kind::PATTERN, id.as_str());
        if let Some(row) = self.rows.get(&pattern_key)?
            && let Some(length) = self.lengths.get_mut(number(&row)? as usize)
        {
            self.count -= usize::from(*length > 0);
            *length = 0;
        }
        let Some(pattern) = pattern else {
            pending.rows.insert(pattern_key.into(), None);
            return Ok(());
        };

        let number =
            u32::try_from(self.lengths.len()).map_err(|_| damaged("out of document numbers"))?;
        pending
            .rows
            .insert(pattern_key.into(), Some(number.to_be_bytes().into()));

        let mut add_posting = |key: Vec<u8>| pending.postings.entry(key).or_default().push(number);
        let episodes = pattern
            .episodes
            .iter()
            .map(|episode| digest(episode.as_str().as_bytes()));
        let mut episodes: Vec<Digest> = episodes.collect();
        for episode in &episodes {
            add_posting(key(kind::EPISODE, &episode.0));
        }
        for field in pattern.metadata.iter().flat_map(Metadata::terms) {
            add_posting(hashed_key(kind::METADATA, &field));
        }

        let mut tokens = terms(&searchable_text(&pattern));
        let word_count = tokens
            .iter()
            .filter(|term| term.kind == TermKind::Word)
            .count();
        self.lengths
            .push(u8::try_from(word_count + 1).unwrap_or(u8::MAX));
        self.count += 1;
        tokens.sort_unstable();
        tokens.dedup();
        for term in &tokens {
            add_posting(term_key(term));
        }

        if let Some(embedding) = &pattern.embedding {
            self.vectors
                .entry(embedding.len())
                .or_default()
                .add(number, embedding);
        }

        episodes.truncate(EPISODES_MAX);
        let row = encode(&Row {
            pattern: pattern.id,
            episodes,
        });
        pending.rows.insert(
            key(kind::NUMBER, &number.to_be_bytes()).into(),
            Some(row.into()),
        );
        Ok(())
    }

    fn is_live(&self, number: u32) -> bool {
        is_current(&self.lengths, number)
    }

    /// Decodes a posting list written by [`append_postings`], skipping stale document numbers.
    fn decode_postings<'a>(&'a self, row: &'a [u8]) -> impl Iterator<Item = u32> + 'a {
        let mut last = 0_u32;
        let mut delta = 0_u32;
        let mut shift = 0;
        row.iter().skip(4).filter_map(move |byte| {
            delta |= u32::from(byte & 0x7f) << (shift & 31);
            shift += 7;
            if byte & 0x80 > 0 {
                return None;
            }
            last = last.wrapping_add(delta);
            delta = 0;
            shift = 0;
            self.is_live(last).then_some(last)
        })
    }

    fn postings_at(&self, key: &[u8]) -> io::Result<Vec<u32>> {
        Ok(self
            .decode_postings(&self.rows.get(key)?.unwrap_or_default())
            .collect())
    }

    /// Calls `visit` with the match strength and document number of each posting of `term` and of
    /// its inflections.
    pub fn visit(&self, term: &Term, visit: &mut dyn FnMut(f32, u32)) -> io::Result<()> {
        let Some(start) = term.inflection_prefix() else {
            for number in self.postings_at(&term_key(term))? {
                visit(1.0, number);
            }
            return Ok(());
        };
        self.rows
            .scan(&key(kind::WORD, start.as_bytes()), &[], &mut |key, row| {
                let match_strength =
                    std::str::from_utf8(&key[1..]).map_or(0.0, |other| term.match_strength(other));
                if match_strength > 0.0 {
                    for number in self.decode_postings(row) {
                        visit(match_strength, number);
                    }
                }
                Ok(true)
            })
    }

    /// Returns the pattern id of a document, or `None` if the number is stale.
    pub fn pattern(&self, number: u32) -> io::Result<Option<PatternId>> {
        Ok(self.row(number)?.map(|row| row.pattern))
    }

    pub fn row(&self, number: u32) -> io::Result<Option<Row>> {
        if !self.is_live(number) {
            return Ok(None);
        }
        let row = self.rows.get(&key(kind::NUMBER, &number.to_be_bytes()))?;
        row.map(|row| read(&row).map_err(damaged)).transpose()
    }

    pub fn with_episode(&self, episode: Digest) -> io::Result<Vec<u32>> {
        self.postings_at(&key(kind::EPISODE, &episode.0))
    }

    /// Returns the documents that have one of the terms from [`Metadata::terms`].
    pub fn with_metadata_term(&self, term: &str) -> io::Result<Vec<u32>> {
        self.postings_at(&hashed_key(kind::METADATA, term))
    }

    /// Returns the documents whose metadata contains all fields of `metadata` with equal values, in
    /// ascending order.
    pub fn matching(&self, metadata: &Metadata) -> io::Result<Vec<u32>> {
        let mut matching = None;
        for term in metadata.terms() {
            let lists = matching
                .into_iter()
                .chain([self.with_metadata_term(&term)?]);
            matching = intersect(lists.collect());
        }
        let all_documents = || {
            (0..)
                .take(self.lengths.len())
                .filter(|number| self.is_live(*number))
                .collect()
        };
        Ok(matching.unwrap_or_else(all_documents))
    }

    /// Resolves document numbers to pattern ids, in sorted order.
    pub fn sorted_ids(&self, numbers: impl IntoIterator<Item = u32>) -> io::Result<Vec<PatternId>> {
        let ids = numbers
            .into_iter()
            .filter_map(|number| self.pattern(number).transpose());
        let mut ids: Vec<PatternId> = ids.collect::<io::Result<_>>()?;
        ids.sort();
        Ok(ids)
    }

    /// Whether all embeddings are in memory.
    pub fn has_vectors(&self) -> bool {
        self.stored_vectors.is_empty()
    }

    /// Loads the embeddings from the file. An error leaves them partially loaded.
    pub fn load_vectors(&mut self) -> io::Result<()> {
        while let Some(dimensions) = self.stored_vectors.pop_first() {
            let vectors = self.vectors.entry(dimensions).or_default();
            vectors.load(&*self.rows, &vectors_key(dimensions), dimensions)?;
        }
        Ok(())
    }

    /// Counts the live embeddings, grouped by number of dimensions.
    pub fn dimensions(&self) -> BTreeMap<usize, usize> {
        let count = |vectors: &Vectors| {
            vectors
                .numbers
                .iter()
                .filter(|number| self.is_live(**number))
                .count()
        };
        let counts = self
            .vectors
            .iter()
            .map(|(size, vectors)| (*size, count(vectors)));
        counts.filter(|(_, count)| *count > 0).collect()
    }
}

fn is_current(lengths: &[u8], number: u32) -> bool {
    lengths
        .get(number as usize)
        .is_some_and(|length| *length > 0)
}

/// The text indexed for a pattern: its id (unless it ends in a hash), label and texts.
fn searchable_text(pattern: &Pattern) -> String {
    let label = pattern.label.as_ref().map_or("", |label| label.as_str());
    let id = if is_hashed(&pattern.id) {
        ""
    } else {
        pattern.id.as_str()
    };

    let mut combined = format!("{id} {label}");
    for text in pattern.text.iter().chain(&pattern.other_texts) {
        combined.push('\n');
        combined.push_str(text.as_str());
    }
    combined
}

/// Whether `id` ends in a hexadecimal hash, which makes it useless as search text.
fn is_hashed(id: &PatternId) -> bool {
    let suffix = id
        .as_str()
        .rsplit(|c: char| !c.is_ascii_alphanumeric())
        .next()
        .unwrap_or_default();
    let contains = |class: fn(&u8) -> bool| suffix.as_bytes().iter().any(class);
    let is_hex = suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
    suffix.len() >= HASH_MIN
        && is_hex
        && contains(u8::is_ascii_digit)
        && contains(u8::is_ascii_alphabetic)
}

fn key(kind: u8, name: &[u8]) -> Vec<u8> {
    [&[kind], name].concat()
}

/// Builds a key from the digest of `name`, since ids and fields can exceed the key size limit.
fn hashed_key(kind: u8, name: &str) -> Vec<u8> {
    key(kind, &digest(name.as_bytes()).0)
}

fn vectors_key(dimensions: usize) -> Vec<u8> {
    key(kind::VECTORS, &dimensions.to_be_bytes())
}

fn term_key(term: &Term) -> Vec<u8> {
    let prefix = match term.kind {
        TermKind::Word => kind::WORD,
        TermKind::Pair => kind::PAIR,
    };
    key(prefix, term.text.as_bytes())
}

fn number(bytes: &[u8]) -> io::Result<u32> {
    let bytes = bytes
        .try_into()
        .map_err(|_| damaged("truncated document number"))?;
    Ok(u32::from_be_bytes(bytes))
}

/// Appends ascending document numbers to a posting list. The encoding is the last number as a
/// little-endian `u32`, followed by the deltas as LEB128 varints.
fn append_postings(row: Option<Vec<u8>>, numbers: &[u32]) -> Vec<u8> {
    let mut row = row
        .filter(|row| row.len() >= 4)
        .unwrap_or_else(|| vec![0; 4]);
    let mut last = row
        .first_chunk()
        .map_or(0, |last| u32::from_le_bytes(*last));
    for number in numbers {
        let mut delta = number - last;
        while delta >= 0x80 {
            row.push(delta.to_le_bytes()[0] | 0x80);
            delta >>= 7;
        }
        row.push(delta.to_le_bytes()[0]);
        last = *number;
    }
    row[..4].copy_from_slice(&last.to_le_bytes());
    row
}

fn damaged(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("search index: {what}"))
}
