//! The inverted index of one space: posting lists for terms, episodes and metadata fields, plus the
//! quantized embeddings.
//!
//! Each pattern has a document number. A changed pattern gets the next unused number and its old
//! number is marked stale, so posting lists are append-only and an update does not need the old
//! terms. A list is the part in the file, followed by the part in memory. Stale numbers are skipped
//! on read and dropped from the lists when the index is saved.
//!
//! The file is derived data, like the pattern index, and is deleted with it.
//!
//! The episodes and the time of a large pattern are not indexed, so that its document need not
//! change while an engine adds evidence. A lookup by episode reads one block of each such pattern.

pub mod background;
pub mod bitmap;
pub mod document;
pub mod fields;
pub mod files;
mod id_column;
pub mod indexes;
pub mod inverter;
pub mod keys;
pub mod posting_list;
pub mod runs;
pub mod scan;
mod slots;
pub mod terms;
pub mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Mutex;

use consilience_crdt::model::codec::{encode, read};
use consilience_crdt::model::{Digest, PatternId};
use fixedbitset::FixedBitSet;
use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use self::document::{Document, Row};
use self::id_column::IdColumn;
use self::keys::kind;
use self::posting_list::PostingList;
use self::runs::{Run, Runs, Sorter};
use super::text::words::Term;
use super::vectors::Vectors;
use crate::concurrency::lock;
use crate::storage::{
    Fingerprint, Index, MemoryIndex, Reader, SEARCH_FINGERPRINT, SortedFile, SortedWriter, Visit,
};
use crate::writer::Cursor;

/// Version of the index file. Increment it when the tokenizer or the encoding of any row changes,
/// so that old files are rebuilt.
const FORMAT: u32 = 8;
/// The blocks of the file are small and cached, because the boost of one query looks up 200 rows.
const BLOCK_BYTES: u16 = 4096;
/// The estimated memory of an unsaved row besides its content, in bytes: its slot in the map,
/// an unused slot, because keys arrive in order, and two allocations.
const ENTRY_OVERHEAD: usize = 150;
/// The estimated memory for each block of the file, in bytes. The cache of blocks has its own
/// limit.
const BLOCK_OVERHEAD: usize = 80;
/// Looking up one row takes about as long as scanning this many.
const ROWS_PER_LOOKUP: usize = 32;
/// Progress is reported once per this many rows that are saved.
const ROWS_PER_REPORT: usize = 4096;

// The fingerprint follows the head, and precedes all other rows.
const _: () = assert!(matches!(SEARCH_FINGERPRINT, [kind::HEAD, _]));

pub struct SearchIndex {
    /// Position in the space's changes up to which the index is current.
    pub cursor: Option<Cursor>,
    /// The rows of the file.
    saved: Box<dyn Index>,
    /// The stored fields and postings of the documents that were added after the file was written.
    recent: BTreeMap<Box<[u8]>, Vec<u8>>,
    /// The estimated memory use of `recent`, and of the directory of the file.
    row_bytes: usize,
    /// Word count plus 1 for each document number, capped at 65,535. 0 marks a stale number.
    pub lengths: Vec<u16>,
    /// The document numbers that are not stale.
    pub live: FixedBitSet,
    /// The sum of `lengths`.
    pub total_length: u64,
    /// Filled when many documents have to be ordered by id.
    ids: Mutex<IdColumn>,
    /// The number of live patterns.
    pub count: usize,
    /// Embeddings grouped by number of dimensions. Different groups are not comparable.
    pub vectors: BTreeMap<usize, Vectors>,
    /// Dimensions whose embeddings have not been loaded from the file yet.
    stored_vectors: BTreeSet<usize>,
    pub unsaved: Unsaved,
}

/// The number and size of the changes to an index since the last attempt to save it.
#[derive(Default)]
pub struct Unsaved {
    pub changes: usize,
    /// The estimated memory use of the rows.
    pub bytes: usize,
}

/// The first row of the file.
#[derive(Serialize, Deserialize)]
struct Head {
    format: u32,
    cursor: Cursor,
    lengths: ByteBuf,
    vectors: BTreeSet<usize>,
}

impl Default for SearchIndex {
    fn default() -> Self {
        Self {
            cursor: None,
            saved: Box::new(MemoryIndex::default()),
            recent: BTreeMap::new(),
            row_bytes: 0,
            lengths: Vec::new(),
            live: FixedBitSet::new(),
            total_length: 0,
            ids: Mutex::default(),
            count: 0,
            vectors: BTreeMap::new(),
            stored_vectors: BTreeSet::new(),
            unsaved: Unsaved::default(),
        }
    }
}

impl SearchIndex {
    /// Opens a saved index. Fails if it was not built from the log that `reader` reads.
    pub fn open(path: &Path, reader: &Reader) -> io::Result<Self> {
        let saved = SortedFile::open_cached(path)?;
        let head: Option<Head> = saved.get(&[kind::HEAD])?.and_then(|head| read(&head).ok());
        let head = head.filter(|head| head.format == FORMAT);
        let head = head.ok_or_else(|| damaged("written by another version"))?;

        let fingerprint: Option<Fingerprint> = saved
            .get(SEARCH_FINGERPRINT)?
            .and_then(|row| read(&row).ok());
        if !fingerprint.is_some_and(|fingerprint| reader.has_fingerprint(&fingerprint)) {
            return Err(damaged("built from a different log"));
        }

        let mut vectors = BTreeMap::new();
        for &dimensions in &head.vectors {
            let key = keys::vectors(dimensions);
            vectors.insert(dimensions, Vectors::open(&saved, &key, dimensions)?);
        }

        let lengths = head.lengths.as_chunks().0.iter();
        let lengths: Vec<u16> = lengths.map(|bytes| u16::from_le_bytes(*bytes)).collect();
        let mut live = FixedBitSet::with_capacity(lengths.len());
        live.insert_range(..);
        for stale in lengths.iter().positions(|length| *length == 0) {
            live.remove(stale);
        }
        Ok(Self {
            cursor: Some(head.cursor),
            row_bytes: saved.blocks() * BLOCK_OVERHEAD,
            saved: Box::new(saved),
            recent: BTreeMap::new(),
            total_length: lengths.iter().copied().map(u64::from).sum(),
            ids: Mutex::default(),
            lengths,
            count: live.count_ones(..),
            live,
            vectors,
            stored_vectors: head.vectors,
            unsaved: Unsaved::default(),
        })
    }

    /// Merges the index and `runs` into `file` without stale documents, renames it to `path`, and
    /// serves later reads from it. The embeddings must be loaded. An error leaves the index intact.
    ///
    /// `report` receives the fraction of `runs` that is done, and cancels by returning an error.
    pub fn save(
        &mut self,
        runs: &Runs,
        mut file: SortedWriter,
        path: &Path,
        fingerprint: &Fingerprint,
        report: impl Fn(f32) -> io::Result<()>,
    ) -> io::Result<()> {
        let head = Head {
            format: FORMAT,
            cursor: self.cursor.ok_or_else(|| damaged("not built yet"))?,
            lengths: ByteBuf::from(
                self.lengths
                    .iter()
                    .flat_map(|length| length.to_le_bytes())
                    .collect_vec(),
            ),
            vectors: self.vectors.keys().copied().collect(),
        };
        file.set_block_bytes(BLOCK_BYTES);
        file.add(&[kind::HEAD], &encode(&head))?;
        file.add(SEARCH_FINGERPRINT, &encode(fingerprint))?;
        self.write_rows(runs, &mut file, &report)?;

        for (dimensions, vectors) in &mut self.vectors {
            report(1.0)?;
            vectors.retain(|number| self.live.contains(number as usize));
            vectors.save(&mut file, &keys::vectors(*dimensions))?;
        }

        file.finish(path)?;
        let saved = SortedFile::open_cached(path)?;
        self.row_bytes = saved.blocks() * BLOCK_OVERHEAD;
        self.saved = Box::new(saved);
        self.recent.clear();
        self.unsaved = Unsaved::default();
        Ok(())
    }

    /// Writes the stored fields and posting lists of the old file, of memory and of `runs`.
    fn write_rows(
        &self,
        runs: &Runs,
        file: &mut SortedWriter,
        report: &impl Fn(f32) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut recent = Run::default();
        for (key, value) in &self.recent {
            recent.push(key, value);
        }

        let mut written = 0;
        let mut live = PostingList::default();
        let mut write = |key: &[u8], value: &[u8], fraction: f32| {
            written += 1;
            if written % ROWS_PER_REPORT == 0 {
                report(fraction)?;
            }

            match keys::as_number(key) {
                Some(number) if self.is_live(number) => return file.add(key, value),
                Some(_) => return Ok(()),
                None => live.clear(),
            }
            for (number, occurrences) in posting_list::decode(value) {
                if self.is_live(number) {
                    for _ in 0..occurrences {
                        live.push(number);
                    }
                }
            }
            match &*live.to_saved() {
                [] => Ok(()),
                list => file.add(key, list),
            }
        };

        let mut newer = runs.merge_after(&recent)?;
        let mut key = Vec::new();
        let mut value = Vec::new();
        self.saved
            .scan(&[], &[kind::NUMBER], &mut |old_key, old_value| {
                if old_key >= &[kind::VECTORS][..] {
                    return Ok(false);
                }
                while newer.next_key().is_some_and(|next| next < old_key) {
                    newer.pop(&mut key, &mut value)?;
                    write(&key, &value, newer.fraction())?;
                }

                let mut joined = old_value;
                let mut buffer = Vec::new();
                if newer.next_key() == Some(old_key) {
                    newer.pop(&mut key, &mut value)?;
                    buffer.extend_from_slice(old_value);
                    posting_list::append(&mut buffer, &value);
                    joined = &buffer;
                }
                write(old_key, joined, newer.fraction())?;
                Ok(true)
            })?;

        while newer.pop(&mut key, &mut value)? {
            write(&key, &value, newer.fraction())?;
        }
        Ok(())
    }

    /// Makes the documents in `runs` searchable without saving them.
    pub fn keep_in_memory(&mut self, runs: &Runs) -> io::Result<()> {
        let nothing = Run::default();
        let mut rows = runs.merge_after(&nothing)?;
        let mut key = Vec::new();
        let mut value = Vec::new();
        while rows.pop(&mut key, &mut value)? {
            let mut bytes = value.len();
            if let Some(list) = self.recent.get_mut(key.as_slice()) {
                posting_list::append(list, &value);
            } else {
                bytes += key.len() + ENTRY_OVERHEAD;
                self.recent.insert(key.as_slice().into(), value.clone());
            }
            self.unsaved.bytes += bytes;
            self.row_bytes += bytes;
        }
        Ok(())
    }

    /// Estimates the memory that the index uses, in bytes.
    pub fn bytes(&self) -> usize {
        let vectors: usize = self.vectors.values().map(Vectors::bytes).sum();
        let documents = size_of_val(&*self.lengths) + lock(&self.ids).bytes();
        size_of::<Self>() + self.row_bytes + documents + vectors
    }

    /// Whether the index includes all changes before `end`.
    pub fn reaches(&self, end: Cursor) -> bool {
        self.cursor.is_some_and(|cursor| cursor.reaches(end))
    }

    /// Whether at least as many documents are stale as live. They keep their postings and vectors.
    pub fn needs_rebuild(&self) -> bool {
        self.lengths.len() > self.count && self.lengths.len() >= 2 * self.count
    }

    /// Marks the document of `id` stale, if there is one.
    pub fn remove(&mut self, id: &PatternId) -> io::Result<()> {
        if let Some(number) = self.document(id)? {
            self.total_length -= u64::from(self.lengths[number as usize]);
            self.lengths[number as usize] = 0;
            self.live.remove(number as usize);
            self.count -= 1;
        }
        Ok(())
    }

    /// Returns the live document of a pattern.
    pub fn document(&self, id: &PatternId) -> io::Result<Option<u32>> {
        for number in self.postings_at(&keys::pattern(id))? {
            if self.pattern(number)?.as_ref() == Some(id) {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }

    /// Gives a document the next number. The index is incomplete until the runs of `sorter` are
    /// passed to [`Self::save`] or [`Self::keep_in_memory`].
    pub fn add(&mut self, document: &Document, sorter: &mut Sorter) -> io::Result<()> {
        let number = u32::try_from(self.lengths.len())
            .ok()
            .filter(|number| *number < u32::MAX)
            .ok_or_else(|| damaged("out of document numbers"))?;
        self.lengths.push(document.length);
        self.live.grow_and_insert(number as usize);
        self.total_length += u64::from(document.length);
        self.count += 1;

        sorter.add(number, document);
        if let Some(embedding) = &document.embedding {
            let vectors = self.vectors.entry(embedding.len()).or_default();
            vectors.add(number, embedding);
        }
        Ok(())
    }

    pub fn is_live(&self, number: u32) -> bool {
        self.live.contains(number as usize)
    }

    /// Decodes a posting list, skipping stale document numbers.
    pub fn live_postings(&self, list: &[u8]) -> impl Iterator<Item = u32> {
        posting_list::decode(list)
            .map(|(number, _)| number)
            .filter(|number| self.is_live(*number))
    }

    fn postings_at(&self, key: &[u8]) -> io::Result<Vec<u32>> {
        Ok(self.live_postings(&self.list_at(key)?).collect())
    }

    fn list_at(&self, key: &[u8]) -> io::Result<Vec<u8>> {
        let mut list = self.saved.get(key)?.unwrap_or_default();
        if let Some(recent) = self.recent.get(key) {
            posting_list::append(&mut list, recent);
        }
        Ok(list)
    }

    /// Calls `visit` with the match strength and the posting list of `term` and of each of its
    /// inflections. A list can come in two parts, and can have stale numbers.
    pub fn visit_forms(&self, term: &Term, mut visit: impl FnMut(f32, &[u8])) -> io::Result<()> {
        let Some(start) = term.inflection_prefix() else {
            visit(1.0, &self.list_at(&keys::term(term))?);
            return Ok(());
        };

        let prefix = keys::join(kind::WORD, start.as_bytes());
        self.scan(&prefix, &prefix, &mut |key, list| {
            let match_strength =
                std::str::from_utf8(&key[1..]).map_or(0.0, |other| term.match_strength(other));
            if match_strength > 0.0 {
                visit(match_strength, list);
            }
            Ok(true)
        })
    }

    /// Visits the rows with `prefix` from the key `from` on: first those in the file and then those
    /// in memory, each in key order until `visit` returns `false`.
    pub fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        self.saved.scan(prefix, from, visit)?;
        let bounds = (Bound::Included(from), Bound::Unbounded);
        for (key, value) in self.recent.range::<[u8], _>(bounds) {
            if !key.starts_with(prefix) || !visit(key, value)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns the pattern id of a document, or `None` if the number is stale.
    pub fn pattern(&self, number: u32) -> io::Result<Option<PatternId>> {
        Ok(self.row(number)?.map(|row| row.pattern))
    }

    pub fn row(&self, number: u32) -> io::Result<Option<Row>> {
        if !self.is_live(number) {
            return Ok(None);
        }

        let key = keys::number(number);
        let decode = |row: &[u8]| read(row).map_err(damaged);
        match self.recent.get(key.as_slice()) {
            Some(row) => decode(row).map(Some),
            None => self.saved.get(&key)?.as_deref().map(decode).transpose(),
        }
    }

    /// Returns the documents of large patterns, whose episodes are not indexed.
    pub fn large(&self) -> io::Result<Vec<u32>> {
        self.postings_at(keys::LARGE)
    }

    /// Returns the documents that cite `episode`, apart from [large](Self::large) ones.
    pub fn with_episode(&self, episode: Digest) -> io::Result<Vec<u32>> {
        self.first_with_episode(episode, usize::MAX)
    }

    /// Like [`Self::with_episode`], for up to `count` documents.
    pub fn first_with_episode(&self, episode: Digest, count: usize) -> io::Result<Vec<u32>> {
        let list = self.list_at(&keys::episode(episode))?;
        let mut numbers = Vec::with_capacity(count.min(list.len()));
        numbers.extend(self.live_postings(&list).take(count));
        Ok(numbers)
    }

    /// Returns the documents that have a [term](fields::Field::term).
    pub fn with_metadata_term(&self, term: &str) -> io::Result<Vec<u32>> {
        self.postings_at(&keys::metadata(term))
    }

    /// Returns the `count` documents with the lowest pattern ids, in the order of their ids.
    pub fn first_by_id(&self, numbers: &[u32], count: usize) -> io::Result<Vec<u32>> {
        let count = count.min(numbers.len());
        let live = numbers
            .iter()
            .copied()
            .filter(|number| self.is_live(*number));
        let mut column = lock(&self.ids);
        if numbers.len() * ROWS_PER_LOOKUP < self.lengths.len() - column.end() as usize {
            drop(column);
            let with_ids = live.map(|number| Ok((self.pattern(number)?, number)));
            let with_ids = with_ids.collect::<io::Result<Vec<_>>>()?.into_iter();
            return Ok(with_ids
                .k_smallest(count)
                .map(|(_, number)| number)
                .collect());
        }

        self.scan(
            &[kind::NUMBER],
            &keys::number(column.end()),
            &mut |key, row| {
                let number = keys::as_number(key).ok_or_else(|| damaged("invalid key"))?;
                column.push(number, read::<Row>(row).map_err(damaged)?.pattern.as_str());
                Ok(true)
            },
        )?;
        let first = live
            .map(|number| (column.get(number), number))
            .k_smallest(count);
        Ok(first.map(|(_, number)| number).collect())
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
            vectors.load(&*self.saved, &keys::vectors(dimensions), dimensions)?;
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

fn damaged(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("search index: {what}"))
}
