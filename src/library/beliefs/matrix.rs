//! Threshold similarity search over all pairs of embeddings.
//!
//! Quantized sketches give an upper bound on each cosine, which prunes most pairs. The remaining
//! pairs are compared with an integer dot product, so results do not depend on the sketches or on
//! the machine.
//!
//! A *row group* is [`LANES`] consecutive rows that are processed together with SIMD. A *leader* is
//! the row that represents a cluster in leader clustering. [`EmbeddingMatrix::near`] shares that
//! code, and passes its query rows as the leaders.

// Only inlined code is compiled with the SIMD features that `dispatch!` selects.
#![allow(clippy::inline_always)]

use std::collections::BTreeMap;

use fearless_simd::prelude::*;
use fearless_simd::{Level, dispatch};

use super::sketches::{
    DOT_TO_COSINE, LANES, LEADER_BATCH, OFFSET, Projection, SLACK, SketchGroup, products,
    to_unit_vector,
};
use crate::platform::threads::{THREADS, in_parallel};
use crate::similarity::{NORM, cosine_to_dot, dot, quantize};

/// Row groups per block in [`EmbeddingMatrix::leaders`]. Each block spawns threads to compare its
/// rows with all earlier leaders, but leaders within a block are found sequentially.
const BLOCK: usize = 32;
/// Row groups per parallel work item: as many as fit in the L1 cache.
const GROUPS_PER_TASK: usize = 4;
/// The projection is refitted whenever the row count grows by this factor, so all earlier fits
/// together cost less than the last.
const GROWTH: usize = 4;
/// The minimum number of comparisons for which spawning threads pays off.
const PARALLEL_MIN: usize = 1 << 22;

/// A matrix of embeddings with the same number of dimensions, one per row.
///
/// A belief needs a high cosine, which few pairs have. Each row therefore has a sketch: its
/// component along the mean direction, its projection onto a subspace, and the norm of the
/// residual. By the Cauchy-Schwarz inequality, two sketches bound the cosine from above, which
/// prunes almost all pairs.
pub struct EmbeddingMatrix {
    dimensions: usize,
    similarity: f64,
    /// The quantized rows, all scaled to the same norm. Exact comparisons use these values.
    values: Vec<i16>,
    projection: Projection,
    /// The row count when the projection was last fitted.
    fitted_rows: usize,
    /// The sketches of each row group, ordered by pair of dimensions. Each `i16` packs two
    /// dimensions of one row, one per byte.
    sketches: Vec<[i16; LANES]>,
    groups: Vec<SketchGroup>,
}

/// The best leader found so far for each row of a group.
#[derive(Clone)]
struct Best {
    similarities: [i32; LANES],
    /// A leader whose upper bound does not exceed this limit cannot be a better match.
    limits: [f32; LANES],
    leaders: [Option<usize>; LANES],
}

/// A batch of leaders that is compared with a row group at once. The values are copied from their
/// [`SketchGroup`]s, so the inner loop needs no lookups.
struct LeaderBatch {
    rows: [usize; LEADER_BATCH],
    /// Sketches with [`OFFSET`] added, so that every byte is unsigned.
    sketches: Vec<[i16; LEADER_BATCH]>,
    common: [f32; LEADER_BATCH],
    scales: [f32; LEADER_BATCH],
    residuals: [f32; LEADER_BATCH],
    norms: [f32; LEADER_BATCH],
    errors: [f32; LEADER_BATCH],
}

impl EmbeddingMatrix {
    /// Builds a matrix from concatenated outputs of [`quantize`]. `similarity` is the minimum
    /// cosine that queries report.
    pub fn new(dimensions: usize, values: Vec<i16>, similarity: f64) -> Self {
        let mut new = Self {
            dimensions,
            similarity,
            values,
            projection: Projection::default(),
            fitted_rows: 0,
            sketches: Vec::new(),
            groups: Vec::new(),
        };
        new.fit_projection();
        new
    }

    /// Fits the projection to the current rows and recomputes all sketches.
    fn fit_projection(&mut self) {
        let dimensions = self.dimensions;
        let level = Level::new();
        self.projection = Projection::new(&self.values, dimensions, self.similarity);
        self.fitted_rows = self.len();

        let size = LANES * dimensions;
        let pairs = self.pairs();
        let projection = &self.projection;
        self.groups = self
            .values
            .chunks(size)
            .map(|_| SketchGroup::default())
            .collect();
        self.sketches = vec![[0; LANES]; self.groups.len() * pairs];
        let rows = self.values.chunks(size);
        let parts = self
            .groups
            .iter_mut()
            .zip(self.sketches.chunks_mut(pairs))
            .zip(rows);
        in_parallel(parts.collect(), |((group, sketches), rows)| {
            dispatch!(level, _simd => for (lane, row) in rows.chunks(dimensions).enumerate() {
                group.set_sketch(lane, &to_unit_vector(row), projection, sketches);
            });
        });
    }

    /// The number of rows.
    pub fn len(&self) -> usize {
        self.values.len() / self.dimensions
    }

    /// The number of dimension pairs in a sketch.
    fn pairs(&self) -> usize {
        self.projection.width.div_ceil(2)
    }

    /// Appends or replaces a row. `None` zeroes the row, so that it matches nothing.
    pub fn set(&mut self, row: usize, embedding: Option<&[f32]>) {
        let dimensions = self.dimensions;
        let start = row * dimensions;
        self.values
            .resize(self.values.len().max(start + dimensions), 0);
        let values = embedding.map_or_else(|| vec![0; dimensions], quantize);
        self.values[start..][..dimensions].copy_from_slice(&values);
        if self.len() > GROWTH * self.fitted_rows {
            return self.fit_projection();
        }

        let group = row / LANES;
        let pairs = self.pairs();
        if group == self.groups.len() {
            self.groups.push(SketchGroup::default());
            self.sketches
                .resize(self.sketches.len() + pairs, [0; LANES]);
        }
        let unit = to_unit_vector(self.row(row));
        let sketches = &mut self.sketches[group * pairs..][..pairs];
        let group = &mut self.groups[group];
        let projection = &self.projection;
        dispatch!(Level::new(), _simd => group.set_sketch(row % LANES, &unit, projection, sketches));
    }

    /// Returns the neighbors of each of `rows` within the threshold, as `(dot product, row)`.
    pub fn near(&self, rows: &[usize]) -> Vec<Vec<(i32, usize)>> {
        let leaders: Vec<_> = rows
            .chunks(LEADER_BATCH)
            .map(|rows| self.gather_leaders(rows))
            .collect();
        let threshold = cosine_to_dot(self.similarity);
        let level = Level::new();
        let limits = [limit(threshold - 1); LANES];

        let threads = if rows.len() * self.len() < PARALLEL_MIN {
            1
        } else {
            *THREADS
        };
        let size = self.groups.len().div_ceil(threads);
        let mut matches = vec![Vec::new(); threads];
        in_parallel(
            matches.iter_mut().enumerate().collect(),
            |(part, matches)| {
                dispatch!(level, simd => for group in (0..self.groups.len()).skip(part * size).take(size) {
                    for leaders in &leaders {
                        let candidates = self.candidates(simd, leaders, group, &limits);
                        self.compare(leaders, group, &candidates, |row, other, similarity| {
                            if similarity >= threshold {
                                matches.push((row, similarity, other));
                            }
                        });
                    }
                });
            },
        );

        let mut by_row: BTreeMap<usize, Vec<(i32, usize)>> = BTreeMap::new();
        for (row, similarity, other) in matches.into_iter().flatten() {
            by_row.entry(row).or_default().push((similarity, other));
        }
        rows.iter()
            .map(|row| by_row.get(row).cloned().unwrap_or_default())
            .collect()
    }

    /// The dot product of two rows, on the same scale as in [`EmbeddingMatrix::near`].
    #[inline(always)]
    pub fn similarity(&self, a: usize, b: usize) -> i32 {
        dot(self.row(a), self.row(b))
    }

    pub fn row(&self, row: usize) -> &[i16] {
        &self.values[row * self.dimensions..][..self.dimensions]
    }

    /// Gathers the sketches of up to [`LEADER_BATCH`] rows.
    fn gather_leaders(&self, rows: &[usize]) -> LeaderBatch {
        let mut leaders = LeaderBatch {
            rows: [0; LEADER_BATCH],
            sketches: vec![[0; LEADER_BATCH]; self.pairs()],
            common: [0.0; LEADER_BATCH],
            scales: [0.0; LEADER_BATCH],
            // An unused slot never becomes a candidate.
            residuals: [f32::NEG_INFINITY; LEADER_BATCH],
            norms: [0.0; LEADER_BATCH],
            errors: [0.0; LEADER_BATCH],
        };
        for (slot, row) in rows.iter().enumerate() {
            let group = row / LANES;
            let lane = row % LANES;
            leaders.rows[slot] = *row;
            leaders.common[slot] = self.groups[group].common[lane];
            leaders.scales[slot] = self.groups[group].scales[lane];
            leaders.residuals[slot] = self.groups[group].residuals[lane];
            leaders.norms[slot] = self.groups[group].norms[lane];
            leaders.errors[slot] = self.groups[group].errors[lane];
            let values = &self.sketches[group * self.pairs()..][..self.pairs()];
            for (packed, values) in leaders.sketches.iter_mut().zip(values) {
                let bytes = values[lane].to_le_bytes();
                let with_offset = |byte: u8| byte.wrapping_add(OFFSET.cast_unsigned());
                packed[slot] = i16::from_le_bytes(bytes.map(with_offset));
            }
        }
        leaders
    }

    /// Returns a bit mask for each row of a group, marking the leaders whose cosine with that row
    /// may exceed its limit.
    #[inline(always)]
    fn candidates<S: Simd>(
        &self,
        simd: S,
        leaders: &LeaderBatch,
        group_index: usize,
        limits: &[f32; LANES],
    ) -> [u32; LANES] {
        let group = &self.groups[group_index];
        let pairs = self.pairs();
        let sketches = &self.sketches[group_index * pairs..][..pairs];
        let products = products(simd, &leaders.sketches, sketches, &group.start);

        let mut candidates = [0_u32; LANES];
        for (slot, products) in products.iter().enumerate() {
            let scale = leaders.scales[slot];
            let residual = leaders.residuals[slot];
            let common = leaders.common[slot];
            let norm = leaders.norms[slot];
            let error = leaders.errors[slot];
            for (lane, candidates) in candidates.iter_mut().enumerate() {
                let product = f32::from(products[lane]) * (scale * group.scales[lane]);
                let estimate = common * group.common[lane] + product;
                let errors = error * group.norms[lane] + norm * group.errors[lane];
                let upper_bound = estimate + errors + residual * group.residuals[lane];
                *candidates |= u32::from(upper_bound > limits[lane]) << slot;
            }
        }
        candidates
    }

    /// Compares the candidates of a group exactly, and calls `on_pair` with the leader, the row and
    /// their dot product.
    #[inline(always)]
    fn compare(
        &self,
        leaders: &LeaderBatch,
        group_index: usize,
        candidates: &[u32; LANES],
        mut on_pair: impl FnMut(usize, usize, i32),
    ) {
        if *candidates == [0; LANES] {
            return;
        }
        let rows = (group_index * LANES..self.len()).zip(candidates);
        for (row, candidates) in rows.filter(|(_, candidates)| **candidates != 0) {
            for (slot, leader) in leaders.rows.into_iter().enumerate() {
                if candidates & 1 << slot != 0 && leader != row {
                    on_pair(leader, row, self.similarity(leader, row));
                }
            }
        }
    }

    /// Updates `best` wherever one of `leaders` precedes a row and is its closest leader so far.
    #[inline(always)]
    fn update_best<S: Simd>(
        &self,
        simd: S,
        leaders: &LeaderBatch,
        group_index: usize,
        best: &mut Best,
    ) {
        let candidates = self.candidates(simd, leaders, group_index, &best.limits);
        self.compare(
            leaders,
            group_index,
            &candidates,
            |leader, row, similarity| {
                let lane = row % LANES;
                if leader < row && similarity > best.similarities[lane] {
                    best.similarities[lane] = similarity;
                    best.limits[lane] = limit(similarity);
                    best.leaders[lane] = Some(leader);
                }
            },
        );
    }

    /// Returns the leader of each row. A row that is similar to no earlier leader leads itself.
    pub fn leaders(&self) -> Vec<usize> {
        // Quantization can shrink a vector, but identical vectors must still match.
        let dimensions = f64::from(u32::try_from(self.dimensions).unwrap_or(u32::MAX));
        let identical = cosine_to_dot((1.0 - dimensions.sqrt() / (2.0 * NORM)).powi(2));
        let threshold = cosine_to_dot(self.similarity).min(identical);
        let unassigned = Best {
            similarities: [threshold - 1; LANES],
            limits: [limit(threshold - 1); LANES],
            leaders: [None; LANES],
        };
        let mut best_by_group = vec![unassigned; self.groups.len()];
        let level = Level::new();
        let count = self.len();
        let mut leaders: Vec<LeaderBatch> = Vec::new();

        for (block, groups) in best_by_group.chunks_mut(BLOCK).enumerate() {
            let start = block * BLOCK;
            let parts = (start..)
                .step_by(GROUPS_PER_TASK)
                .zip(groups.chunks_mut(GROUPS_PER_TASK));
            in_parallel(parts.collect(), |(start, groups)| {
                dispatch!(level, simd => for leaders in &leaders {
                    for (group, best) in (start..).zip(&mut *groups) {
                        self.update_best(simd, leaders, group, best);
                    }
                });
            });

            // Within a block, each leader depends on the earlier ones, so this is sequential.
            let mut added = Vec::new();
            for row in start * LANES..count.min((start + groups.len()) * LANES) {
                let group = row / LANES;
                if groups[group - start].leaders[row % LANES].is_none() {
                    let leader = self.gather_leaders(&[row]);
                    let later = (group..).zip(&mut groups[group - start..]);
                    dispatch!(level, simd => for (group, best) in later {
                        self.update_best(simd, &leader, group, best);
                    });
                    added.push(row);
                }
            }
            leaders.extend(
                added
                    .chunks(LEADER_BATCH)
                    .map(|rows| self.gather_leaders(rows)),
            );
        }
        let leaders = best_by_group
            .iter()
            .flat_map(|best| best.leaders)
            .take(count)
            .enumerate();
        leaders.map(|(row, leader)| leader.unwrap_or(row)).collect()
    }
}

/// Converts a dot product to a pruning limit. A pair whose upper bound is at most the limit cannot
/// exceed `product`.
#[allow(clippy::cast_precision_loss)] // covered by SLACK
fn limit(product: i32) -> f32 {
    product as f32 * DOT_TO_COSINE - SLACK
}
