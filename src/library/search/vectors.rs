//! Exact top-k vector search over embeddings quantized to 8 bits per dimension.
//!
//! A search scans 4 bits per dimension of every candidate to get an upper bound on its similarity.
//! It then tightens the bounds of the promising ones with all 8 bits, and reads their stored
//! embeddings, best first. It stops when no bound can beat the current results, so it returns the
//! same results as a brute-force scan. Of many copies of one embedding, it reads only those with
//! the lowest ids.
//!
//! The embeddings of many models all point in nearly the same direction. Only the part that is
//! orthogonal to that direction is quantized, which keeps the bounds tight: see [`centers`].

mod centers;
mod file;
mod quantized;

use std::collections::{BinaryHeap, HashMap};

use consilience_crdt::model::Pattern;
use consilience_crdt::model::codec::digest;
use fearless_simd::{Level, dispatch};

use self::centers::{Centers, Split, unit};
use self::quantized::{Query, Row};
use super::over_fetch::over_fetch;
use crate::error::Result;
use crate::platform::threads::{THREADS, from_queue};

/// Seeds are chosen by the best bound in each block of this many candidates, which is much faster
/// than selecting among all of them.
const BLOCK: usize = 16;
/// The number of seeds per requested result. With too few, the seeds miss some of the results, and
/// reading the worse ones is wasted.
const SEEDS_PER_RESULT: usize = 16;
/// After this many copies of an embedding, a pass over the candidates to find the rest pays off.
const TIED_READS_MAX: usize = 16;
/// Fixed-point scale of the similarity bounds.
const FIXED_POINT_SCALE: f32 = 16_777_216.0;
/// The minimum number of bytes per thread for which spawning it pays off.
const THREAD_BYTES_MIN: usize = 2 << 20;
/// The number of candidates that a thread takes at a time: tens of microseconds of work.
const CHUNK: usize = 4096;

/// A search result: a pattern and the cosine similarity of its embedding to the query.
pub type SearchHit = (Pattern, f32);

/// Embeddings with the same number of dimensions, quantized to one byte per dimension.
#[derive(Default)]
pub struct Vectors {
    centers: Centers,
    rows: Vec<Row>,
    /// The packed upper nibbles of all rows.
    upper: Vec<u16>,
    /// The packed lower nibbles of all rows.
    lower: Vec<u16>,
    /// The document number of each row, in ascending order.
    pub numbers: Vec<u32>,
    /// A hash of each row's exact embedding.
    hashes: Vec<u64>,
}

/// The document attributes that a search needs, by number.
pub struct Documents<'a> {
    /// Reads a pattern, or returns `None` to skip it.
    pub get: &'a dyn Fn(u32) -> Result<Option<Pattern>>,
    pub first_by_id: &'a FirstById<'a>,
}

/// Returns up to the given count of these documents, in the order of their ids.
type FirstById<'a> = dyn Fn(&[u32], usize) -> Result<Vec<u32>> + 'a;

/// A row, with an upper bound on its similarity in fixed point.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    bound: i32,
    row: u32,
}

/// The best patterns so far, ordered by descending cosine and then by id.
struct Results<'a> {
    query: &'a [f32],
    count: usize,
    best: Vec<(f64, Pattern)>,
}

impl Vectors {
    /// Estimates the memory that the embeddings use, in bytes.
    pub fn bytes(&self) -> usize {
        let nibbles = (self.upper.capacity() + self.lower.capacity()) * size_of::<u16>();
        let per_row = size_of::<Row>() + size_of::<u32>() + size_of::<u64>();
        nibbles + self.rows.capacity() * per_row + self.centers.bytes()
    }

    /// Appends an embedding. `number` must be greater than those of all other rows.
    pub fn add(&mut self, number: u32, embedding: &[f32]) {
        let vector = unit(embedding);
        let (center, split) = self.centers.split_new(&vector);
        let row = Row::quantize(center, &split, &mut self.upper, &mut self.lower);
        self.rows.push(row);
        self.numbers.push(number);

        let bytes: Vec<[u8; 4]> = embedding.iter().map(|value| value.to_le_bytes()).collect();
        let hash = digest(bytes.as_flattened()).0;
        self.hashes
            .push(u64::from_le_bytes(std::array::from_fn(|at| hash[at])));
    }

    pub fn retain(&mut self, is_live: impl Fn(u32) -> bool) {
        let width = self.width();
        let mut kept = 0;
        for row in 0..self.rows.len() {
            if is_live(self.numbers[row]) {
                self.numbers[kept] = self.numbers[row];
                self.rows[kept] = self.rows[row];
                self.hashes[kept] = self.hashes[row];
                for nibbles in [&mut self.upper, &mut self.lower] {
                    nibbles.copy_within(row * width..(row + 1) * width, kept * width);
                }
                kept += 1;
            }
        }

        self.numbers.truncate(kept);
        self.rows.truncate(kept);
        self.hashes.truncate(kept);
        self.upper.truncate(kept * width);
        self.lower.truncate(kept * width);
    }

    /// Returns the `count` patterns most similar to `query`, ordered by descending cosine and then
    /// by id.
    ///
    /// `among` limits the search to these document numbers, in ascending order.
    pub fn similar(
        &self,
        query: &[f32],
        count: usize,
        among: Option<&[u32]>,
        documents: &Documents,
    ) -> Result<Vec<SearchHit>> {
        if count == 0 {
            return Ok(Vec::new());
        }

        let splits = self.centers.split_with_each(&unit(query));
        let mut candidates = self.candidates(among);
        let seeds = count.saturating_mul(SEEDS_PER_RESULT);
        let mut cutoff = i32::MIN;
        if candidates.len() / BLOCK > seeds {
            self.set_coarse_bounds(&mut candidates, &splits);
            cutoff = seed_cutoff(&candidates, seeds);
        }

        let queries: Vec<Query> = splits.iter().map(Query::fine).collect();
        let mut results = Results {
            query,
            count,
            best: Vec::new(),
        };
        let refine = |is_selected: &dyn Fn(i32) -> bool, results: &mut Results| {
            let selected = candidates.iter().filter(|entry| is_selected(entry.bound));
            let mut selected: Vec<Candidate> = selected.copied().collect();
            self.set_fine_bounds(&mut selected, &queries);
            results.read_best_first(selected, self, documents)
        };

        // The best results among the seeds set a threshold that rules out most other candidates.
        refine(&|bound| bound >= cutoff, &mut results)?;
        let threshold = results.threshold();
        if threshold < cutoff {
            refine(&|bound| (threshold..cutoff).contains(&bound), &mut results)?;
        }
        Ok(results.into_hits())
    }

    /// Returns the rows of the given document numbers, or all rows, without a bound.
    fn candidates(&self, among: Option<&[u32]>) -> Vec<Candidate> {
        let candidate = |row| Candidate {
            bound: i32::MAX,
            row,
        };
        let Some(among) = among else {
            return (0..).take(self.rows.len()).map(candidate).collect();
        };

        let mut candidates = Vec::with_capacity(among.len());
        let mut start = 0;
        for number in among {
            let rest = &self.numbers[start..];
            let Some(distance) = rest.first().and_then(|first| number.checked_sub(*first)) else {
                continue;
            };
            // Numbers are distinct, so the row is at most this far, and exactly there without gaps.
            let last = (distance as usize).min(rest.len() - 1);
            let position = if rest[last] == *number {
                Ok(last)
            } else {
                rest[..=last].binary_search(number)
            };

            start += position.unwrap_or_else(|next| next);
            if position.is_ok() {
                #[allow(clippy::cast_possible_truncation)] // at most the document number
                candidates.push(candidate(start as u32));
            }
        }
        candidates
    }

    /// Bounds each candidate by its upper nibbles alone.
    fn set_coarse_bounds(&self, candidates: &mut [Candidate], splits: &[Split]) {
        let queries: Vec<Query> = splits.iter().map(Query::coarse).collect();
        let width = self.width();
        let level = Level::new();
        in_chunks(candidates, width * size_of::<u16>(), |chunk| {
            dispatch!(level, simd => for candidate in chunk {
                let index = candidate.row as usize;
                let row = &self.rows[index];
                let upper = &self.upper[index * width..][..width];
                let bound = queries[usize::from(row.center)].coarse_bound(simd, row, upper);
                candidate.bound = to_fixed_point(bound);
            });
        });
    }

    /// Bounds each candidate by both of its nibbles.
    fn set_fine_bounds(&self, candidates: &mut [Candidate], queries: &[Query]) {
        let width = self.width();
        let level = Level::new();
        in_chunks(candidates, 2 * width * size_of::<u16>(), |chunk| {
            dispatch!(level, _simd => for candidate in chunk {
                let index = candidate.row as usize;
                let row = &self.rows[index];
                let upper = &self.upper[index * width..][..width];
                let lower = &self.lower[index * width..][..width];
                let bound = queries[usize::from(row.center)].fine_bound(row, upper, lower);
                candidate.bound = to_fixed_point(bound);
            });
        });
    }

    /// The number of `u16` words in a packed row.
    fn width(&self) -> usize {
        self.upper.len() / self.rows.len().max(1)
    }
}

impl Results<'_> {
    /// The lowest bound with which a candidate can still become a result.
    #[allow(clippy::cast_possible_truncation)] // a cosine is at most 1
    fn threshold(&self) -> i32 {
        match self.best.get(self.count - 1) {
            Some((cosine, _)) => (cosine * f64::from(FIXED_POINT_SCALE)).floor() as i32,
            None => i32::MIN,
        }
    }

    /// Reads candidates in the order of their bounds, until none can become a result.
    fn read_best_first(
        &mut self,
        mut candidates: Vec<Candidate>,
        vectors: &Vectors,
        documents: &Documents,
    ) -> Result<()> {
        let threshold = self.threshold();
        candidates.retain(|candidate| candidate.bound >= threshold);

        // Candidates of one group are certain to tie. With a zero query, all of them do.
        let is_zero = self.query.iter().all(|value| *value == 0.0);
        let group = |row: u32| (!is_zero).then(|| vectors.hashes[row as usize]);
        let mut reads_by_group = HashMap::<_, usize>::new();

        let mut heap = BinaryHeap::from(candidates);
        while let Some(Candidate { row, .. }) =
            heap.pop().filter(|next| next.bound >= self.threshold())
        {
            let Some(pattern) = (documents.get)(vectors.numbers[row as usize])? else {
                continue;
            };
            self.insert(pattern);

            let reads = reads_by_group.entry(group(row)).or_default();
            *reads += 1;
            if *reads > self.count.max(TIED_READS_MAX) {
                let mut tied = Vec::new();
                heap.retain(|other| {
                    let is_tied = group(other.row) == group(row);
                    if is_tied {
                        tied.push(vectors.numbers[other.row as usize]);
                    }
                    !is_tied
                });
                let first = |count| (documents.first_by_id)(&tied, count);
                for pattern in over_fetch(self.count, first, documents.get)? {
                    self.insert(pattern);
                }
            }
        }
        Ok(())
    }

    fn insert(&mut self, pattern: Pattern) {
        let embedding = pattern.embedding.as_ref();
        let Some(exact) = embedding.and_then(|embedding| cosine(embedding, self.query)) else {
            return;
        };
        let position = self.best.partition_point(|(other, ranked)| {
            let order = other.total_cmp(&exact).then(pattern.id.cmp(&ranked.id));
            order.is_gt()
        });
        self.best.insert(position, (exact, pattern));
        self.best.truncate(self.count);
    }

    #[allow(clippy::cast_possible_truncation)] // from -1 to 1
    fn into_hits(self) -> Vec<SearchHit> {
        let hits = self.best.into_iter();
        hits.map(|(exact, pattern)| (pattern, exact as f32))
            .collect()
    }
}

/// Returns a bound that at least `seeds` candidates reach. There must be more blocks than seeds.
fn seed_cutoff(candidates: &[Candidate], seeds: usize) -> i32 {
    let best_bound = |block: &[Candidate]| block.iter().map(|entry| entry.bound).max();
    let mut maxima: Vec<i32> = candidates.chunks(BLOCK).filter_map(best_bound).collect();
    let position = maxima.len() - seeds;
    *maxima.select_nth_unstable(position).1
}

/// Runs `work` on the candidates, split across as many cores as their rows can keep busy.
fn in_chunks(
    candidates: &mut [Candidate],
    row_bytes: usize,
    work: impl Fn(&mut [Candidate]) + Sync,
) {
    let threads = (candidates.len() * row_bytes / THREAD_BYTES_MIN).clamp(1, *THREADS);
    from_queue(threads, candidates.chunks_mut(CHUNK), work);
}

#[allow(clippy::cast_possible_truncation)] // bounds are less than 128, and have slack for rounding
#[inline]
fn to_fixed_point(bound: f32) -> i32 {
    (bound * FIXED_POINT_SCALE) as i32
}

/// Returns the cosine similarity: 0 if either vector is zero, and `None` if their dimensions
/// differ.
fn cosine(a: &[f32], b: &[f32]) -> Option<f64> {
    let dot = |a: &[f32], b: &[f32]| -> f64 {
        let products = a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b));
        products.sum()
    };
    let length = (dot(a, a) * dot(b, b)).sqrt();
    (a.len() == b.len()).then(|| {
        if length == 0.0 {
            0.0
        } else {
            dot(a, b) / length
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_coarse_pass_rules_out_most_rows_that_share_a_direction() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut noise = |weight: f32| -> Vec<f32> {
            let value = |number: u8| f32::from(number) / 100.0 - 1.0;
            (0..128)
                .map(|_| weight * value(random.u8(..=200)))
                .collect()
        };
        let common = noise(1.0);
        let mut embed =
            || -> Vec<f32> { noise(0.5).iter().zip(&common).map(|(a, b)| a + b).collect() };

        let query = embed();
        let mut vectors = Vectors::default();
        let mut cosines = Vec::new();
        for number in 0..4_000 {
            let embedding = embed();
            vectors.add(number, &embedding);
            cosines.push(cosine(&embedding, &query).unwrap());
        }
        let mut candidates = vectors.candidates(None);
        let splits = vectors.centers.split_with_each(&unit(&query));
        vectors.set_coarse_bounds(&mut candidates, &splits);

        let bounds = candidates.iter();
        let bounds: Vec<f64> = bounds
            .map(|candidate| f64::from(candidate.bound) / f64::from(FIXED_POINT_SCALE))
            .collect();
        assert!(
            bounds
                .iter()
                .zip(&cosines)
                .all(|(bound, cosine)| bound >= cosine)
        );
        let best = cosines.iter().copied().fold(0.0, f64::max);
        let survivors = bounds.iter().filter(|bound| **bound >= best).count();
        assert!(survivors < 400, "{survivors}");
    }
}
