//! Reads all embeddings of a space into one matrix, on all cores.
//!
//! A scan of the index assigns a row to each pattern. The log is then read in its own order, in
//! large blocks, and each embedding is verified and copied to its row.

use std::io;

use consilience_crdt::model::{Content, Digest, Key, PatternId, SpaceName};
use consilience_crdt::replica::{Excerpt, Place};
use itertools::Itertools;

use super::handle::Writer;
use super::reads::key_ranges;
use crate::error::Result;
use crate::platform::threads::{THREADS, map_in_parallel};
use crate::storage::{Detail, Reader};

/// Fewer rows take less time than starting a thread.
const ROWS_PER_THREAD_MIN: usize = 256;

/// Embeddings of one length, from [`Inspector::embeddings`](crate::Inspector::embeddings).
#[derive(Clone, PartialEq, Debug, Default)]
#[non_exhaustive]
pub struct EmbeddingMatrix {
    /// The pattern of each row.
    pub ids: Vec<PatternId>,
    /// The rows, one after the other.
    pub values: Vec<f32>,
    /// The number of embeddings that were left out because they have another length.
    pub skipped: usize,
}

struct Row {
    id: PatternId,
    /// The location of the embedding, or `None` if it is the merge of several.
    source: Option<(Digest, Place)>,
}

/// A row, with its part of the matrix and the length of the embedding that was found for it.
struct Slot<'a> {
    row: &'a Row,
    values: &'a mut [f32],
    length: &'a mut Option<usize>,
}

impl Writer {
    /// Reads the embeddings with this many `dimensions`, which must not be 0, in key order.
    pub fn embeddings(&self, space: &SpaceName, dimensions: usize) -> Result<EmbeddingMatrix> {
        let threads = *THREADS;
        let view = self.existing(space)?;
        let mut rows = self.scan(space, &view, || {
            let reader = self.reader();
            let parts = map_in_parallel(key_ranges(threads).collect(), |(start, end)| {
                locate(&reader, view.number, start, end)
            });
            parts
                .into_iter()
                .flatten_ok()
                .collect::<io::Result<Vec<_>>>()
        })?;
        let total = rows.len();
        rows.retain(|row| row.may_have(dimensions));

        let mut values = vec![0.0; rows.len() * dimensions];
        let mut lengths = vec![None; rows.len()];
        let slots = rows
            .iter()
            .zip(values.chunks_mut(dimensions))
            .zip(&mut lengths);
        let mut slots = slots
            .map(|((row, values), length)| Slot {
                row,
                values,
                length,
            })
            .collect_vec();
        slots.sort_by_cached_key(|slot| slot.row.source.map(|(_, place)| place.record));
        let share = slots.len().div_ceil(threads).max(ROWS_PER_THREAD_MIN);
        let shares = slots.chunks_mut(share).collect();
        for result in map_in_parallel(shares, |slots| self.fill(space, slots)) {
            result?;
        }

        // Close the gaps of the patterns that are damaged, removed or of another length.
        let mut skipped = total - rows.len();
        let mut ids = Vec::with_capacity(rows.len());
        for (index, (row, length)) in rows.into_iter().zip(lengths).enumerate() {
            if length != Some(dimensions) {
                skipped += usize::from(length.is_some());
                continue;
            }
            if index > ids.len() {
                values.copy_within(
                    index * dimensions..(index + 1) * dimensions,
                    ids.len() * dimensions,
                );
            }
            ids.push(row.id);
        }
        values.truncate(ids.len() * dimensions);
        Ok(EmbeddingMatrix {
            ids,
            values,
            skipped,
        })
    }

    fn fill(&self, space: &SpaceName, slots: &mut [Slot<'_>]) -> Result<()> {
        let reader = self.reader();
        let wanted = slots.iter().filter_map(|slot| {
            slot.row
                .source
                .map(|(digest, place)| (&slot.row.id, digest, place))
        });
        let mut contents = reader.contents_in_order(wanted.collect_vec().into_iter());

        for slot in slots {
            let content = slot.row.source.and_then(|_| contents.next()?.ok());
            let embedding = match content.and_then(Content::into_embedding) {
                Some(embedding) => Some(embedding.into_f32()),
                // An ordinary read merges embeddings, follows a compaction and reports errors.
                None => self
                    .get_readable(space, &slot.row.id)?
                    .and_then(|pattern| pattern.embedding),
            };
            *slot.length = embedding.as_ref().map(Vec::len);
            if let Some(values) = embedding.filter(|values| values.len() == slot.values.len()) {
                slot.values.copy_from_slice(&values);
            }
        }
        Ok(())
    }
}

impl Row {
    /// Returns `None` for a pattern without an embedding.
    fn new(excerpt: &Excerpt) -> Option<Self> {
        let mut digests = excerpt
            .entries
            .descriptions()
            .filter_map(|description| description.embedding);
        let digest = digests.next()?;
        let place = excerpt
            .contents
            .get(&digest)
            .filter(|_| digests.next().is_none());
        Some(Self {
            id: excerpt.pattern.clone(),
            source: place.map(|place| (digest, *place)),
        })
    }

    /// The index has only the size of an embedding, with 1 or 4 bytes for each dimension.
    fn may_have(&self, dimensions: usize) -> bool {
        self.source
            .is_none_or(|(_, place)| [dimensions, 4 * dimensions].contains(&(place.size as usize)))
    }
}

/// Returns the rows for a range of keys.
fn locate(reader: &Reader, space: u16, start: Key, end: Option<Key>) -> io::Result<Vec<Row>> {
    let mut rows = Vec::new();
    reader.patterns(space, &start, Detail::Head, |key, excerpt| {
        let is_inside = end.is_none_or(|end| key < end);
        rows.extend(Row::new(&excerpt).filter(|_| is_inside));
        Ok(is_inside)
    })?;
    Ok(rows)
}
