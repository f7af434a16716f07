//! Reads and tokenizes the patterns of a space on all cores.
//!
//! Documents are delivered in a fixed order, so their numbers do not depend on scheduling. A full
//! scan splits the key space into ranges of a few pages. Keys are hashes, so the width of one page
//! predicts that of the next ones.

use std::iter;
use std::sync::atomic::{AtomicU64, Ordering};

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{Key, PatternId, SpaceName};

use super::document::Document;
use crate::error::Result;
use crate::search::threads::flatten_in_parallel;
use crate::storage::Detail;
use crate::writer::Writer;

/// The number of batches in the job of one thread. A range of keys ends in the middle of a page,
/// whose rest is read in vain, so smaller jobs waste time. Larger ones need more memory.
const BATCHES_PER_JOB: usize = 8;
/// The size of a batch of patterns that are read by id.
const IDS_PER_BATCH: usize = 64;

/// Consecutive documents of a scan.
pub struct Batch {
    pub documents: Vec<Document>,
    /// The fraction of the scan that is done after this batch.
    pub fraction: f32,
}

/// A scan of all patterns in a space.
struct FullScan<'a> {
    writer: &'a Writer,
    space: &'a SpaceName,
    /// The difference between the [`position`] of the latest page and that of its successor.
    page_width: AtomicU64,
}

/// Passes all readable patterns to `consume`, in key order.
pub fn read_all(
    writer: &Writer,
    space: &SpaceName,
    mut consume: impl FnMut(Batch) -> Result<()>,
) -> Result<()> {
    let scan = &FullScan {
        writer,
        space,
        page_width: AtomicU64::new(1),
    };
    let (first, mut next) = scan.page(Key::default(), None)?;
    consume(first)?;
    if next.is_none() {
        return Ok(());
    }

    let ranges = iter::from_fn(|| {
        let start = next?;
        let width = scan.page_width.load(Ordering::Relaxed);
        let width = width.checked_mul(BATCHES_PER_JOB as u64);
        next = width
            .and_then(|width| position(start).checked_add(width))
            .map(first_key_at);
        Some(scan.range(start, next))
    });
    flatten_in_parallel(ranges, BATCHES_PER_JOB, consume)
}

/// Passes the readable patterns among `ids` to `consume`, in the order of `ids`.
pub fn read_by_id(
    writer: &Writer,
    space: &SpaceName,
    ids: &[PatternId],
    mut consume: impl FnMut(Batch) -> Result<()>,
) -> Result<()> {
    let batches: Vec<_> = ids.chunks(IDS_PER_BATCH).enumerate().collect();
    let read = |(number, ids): &(usize, &[PatternId])| {
        let mut documents = Vec::new();
        for id in *ids {
            documents.extend(
                writer
                    .get_readable_with(space, id, Detail::FewEpisodes)?
                    .map(Document::new),
            );
        }
        Ok(Batch {
            documents,
            fraction: ratio(*number as u64 + 1, batches.len() as u64),
        })
    };

    if batches.len() <= BATCHES_PER_JOB {
        return batches.iter().try_for_each(|batch| consume(read(batch)?));
    }
    let jobs = batches.chunks(BATCHES_PER_JOB);
    let jobs = jobs.map(|job| job.iter().map(&read));
    flatten_in_parallel(jobs, BATCHES_PER_JOB, consume)
}

impl FullScan<'_> {
    /// Lazily reads the patterns from `start` up to, but excluding, `end`.
    fn range(&self, start: Key, end: Option<Key>) -> impl Iterator<Item = Result<Batch>> {
        let mut next = Some(start);
        iter::from_fn(move || {
            Some(self.page(next.take()?, end).map(|(batch, rest)| {
                next = rest;
                batch
            }))
        })
    }

    /// Reads one page without the keys from `end` on. Also returns the start of the next page, if
    /// that is before `end`.
    fn page(&self, start: Key, end: Option<Key>) -> Result<(Batch, Option<Key>)> {
        let (mut patterns, mut next) =
            self.writer
                .page_with(self.space, start, Detail::FewEpisodes)?;
        if let Some(next) = next {
            let width = position(next).saturating_sub(position(start));
            self.page_width.store(width.max(1), Ordering::Relaxed);
        }

        if let Some(end) = end {
            let space = self.space.as_str();
            patterns.truncate(patterns.partition_point(|pattern| key(space, &pattern.id) < end));
            next = next.filter(|next| *next < end);
        }
        let batch = Batch {
            documents: patterns.into_iter().map(Document::new).collect(),
            fraction: ratio(next.or(end).map_or(u64::MAX, position), u64::MAX),
        };
        Ok((batch, next))
    }
}

/// The first 8 bytes of a key, as a number.
fn position(key: Key) -> u64 {
    u64::from_be_bytes(key.0.as_chunks().0[0])
}

fn first_key_at(position: u64) -> Key {
    let mut key = Key::default();
    key.0.as_chunks_mut().0[0] = position.to_be_bytes();
    key
}

#[allow(clippy::cast_precision_loss)] // an approximation is enough
fn ratio(part: u64, whole: u64) -> f32 {
    part as f32 / whole as f32
}
