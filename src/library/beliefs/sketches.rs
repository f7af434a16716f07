//! Quantized sketches of embeddings, used to prune dissimilar pairs.
//!
//! A vector is split into its component along the mean direction, an 8-bit projection onto a
//! subspace, and a residual. The subspace is either the leading dimensions or approximate principal
//! components, whichever a cost model prefers on a sample. Sketches only provide upper bounds, so a
//! poor projection costs time but never changes a result.
//!
//! Principal components make sketches about a third as wide, but fitting them has a fixed cost. On
//! sentence embeddings of all-MiniLM-L6-v2 at the default threshold, clustering with them takes 1.5
//! times as long for 10,000 patterns, and 0.57 times as long for 30,000. The gain grows with the
//! number of patterns, because the number of pairs is quadratic.

// Only inlined code is compiled with the SIMD features that `dispatch!` selects.
#![allow(clippy::inline_always)]

use fearless_simd::prelude::*;
use fearless_simd::{Level, dispatch, i16x32};

use crate::platform::threads::in_parallel;

/// The maximum width of a sketch. With many more dimensions, a dot product would overflow 16 bits.
const WIDTH_MAX: usize = 2048;
/// A fitted subspace has at most a quarter of the dimensions (or [`WIDTH_MIN`], if that is more),
/// because fitting time is quadratic in its width.
const WIDTH_RATIO: usize = 4;
const WIDTH_MIN: usize = 64;
/// The norm of a quantized sketch, chosen so that a dot product fits in 16 bits after rounding.
const SKETCH_NORM: f32 = 150.0;
/// The largest magnitude of a sketch value, chosen so that the sum of two products fits in 16 bits.
/// It is added to one operand of the dot product (the leader; see [`super::matrix`]), because the
/// AVX2 instruction multiplies unsigned by signed bytes.
pub const OFFSET: i8 = 90;
/// Rounds of subspace iteration. Approximate axes are enough.
const ROUNDS: usize = 4;
/// Sample vectors per axis. With too few, the subspace overfits the sample.
const SAMPLES_PER_AXIS: usize = 16;
/// The cost of comparing one pair exactly, where comparing one dimension of two sketches costs 1.
/// It is high because two whole vectors must be read for a single pair.
const EXACT_COST: usize = 10_000;
/// The number of vectors used to estimate the cost of a width. They form 8,128 pairs, close to
/// [`EXACT_COST`], so each unpruned pair adds about 1 to the estimate.
const EVALUATION_ROWS: usize = 128;
/// The number of candidate widths to evaluate, each with one pass over those pairs.
const WIDTHS: usize = 48;
/// Rows per SIMD operation.
pub const LANES: usize = 32;
/// Leaders compared with a row group at once, to reduce memory traffic.
pub const LEADER_BATCH: usize = 4;
/// An upper bound on the accumulated `f32` rounding error.
pub const SLACK: f32 = 0.0005;
/// Converts the dot product of two quantized vectors to a cosine.
pub const DOT_TO_COSINE: f32 = 1.0 / (32_767.0 * 32_767.0);

/// The projection that maps a vector to its sketch.
#[derive(Default)]
pub struct Projection {
    /// The mean direction of the vectors.
    center: Vec<f32>,
    /// The subspace basis, with one row per input dimension and one column per axis. If empty, the
    /// first `width` dimensions are used unchanged.
    basis: Vec<f32>,
    /// Dimensions of the subspace.
    pub width: usize,
}

/// The scalar parts of the sketches of [`LANES`] rows.
#[derive(Default)]
pub struct SketchGroup {
    /// The component along the mean direction.
    pub common: [f32; LANES],
    /// The initial accumulator value, which cancels the [`OFFSET`] of the leaders.
    pub start: [i16; LANES],
    /// The dequantization factor.
    pub scales: [f32; LANES],
    /// The norm of the part outside the subspace.
    pub residuals: [f32; LANES],
    /// The norm of the part inside the subspace, plus the quantization error.
    pub norms: [f32; LANES],
    /// The norm of the quantization error.
    pub errors: [f32; LANES],
}

impl SketchGroup {
    /// Computes the sketch of `row` and stores it in `lane`.
    #[inline(always)]
    pub fn set_sketch(
        &mut self,
        lane: usize,
        row: &[f32],
        projection: &Projection,
        sketches: &mut [[i16; LANES]],
    ) {
        let (common, row) = projection.split(row);
        let projected = projection.project(&row);
        let square = dot_f32(&projected, &projected);
        self.common[lane] = common;
        self.residuals[lane] = (dot_f32(&row, &row) - square).max(0.0).sqrt() + SLACK;
        let largest = projected
            .iter()
            .fold(0.0_f32, |largest, value| largest.max(value.abs()));
        let scale = (square.sqrt() / SKETCH_NORM).max(largest / f32::from(OFFSET));
        self.scales[lane] = scale;

        let factor = if square > 0.0 { 1.0 / scale } else { 0.0 };
        let mut sum = 0;
        let mut errors = 0.0_f32;
        for (packed, values) in sketches.iter_mut().zip(projected.chunks(2)) {
            let mut bytes = [0; 2];
            for (byte, value) in bytes.iter_mut().zip(values) {
                #[allow(clippy::cast_possible_truncation)] // at most OFFSET
                let number = (value * factor).round() as i8;
                sum += i32::from(number);
                errors += (value - f32::from(number) * scale).powi(2);
                *byte = number.cast_unsigned();
            }
            packed[lane] = i16::from_le_bytes(bytes);
        }

        self.errors[lane] = errors.sqrt();
        self.norms[lane] = square.sqrt() + errors.sqrt();
        #[allow(clippy::cast_possible_truncation)] // wraps like the sums in `products`
        let start = (-sum * i32::from(OFFSET)) as i16;
        self.start[lane] = start;
    }
}

/// Returns the dot products of each leader's sketch with each sketch of a group, added to `start`.
/// Intermediate sums may wrap, but the sketch norms guarantee that the results fit.
#[inline(always)]
pub fn products<S: Simd>(
    simd: S,
    leaders: &[[i16; LEADER_BATCH]],
    group: &[[i16; LANES]],
    start: &[i16; LANES],
) -> [[i16; LANES]; LEADER_BATCH] {
    #[cfg(target_arch = "x86_64")]
    if let Some(avx2) = simd.level().as_avx2() {
        return products_avx2(avx2, leaders, group, start);
    }
    products_portable(simd, leaders, group, start)
}

#[inline(always)]
fn products_portable<S: Simd>(
    simd: S,
    leaders: &[[i16; LEADER_BATCH]],
    group: &[[i16; LANES]],
    start: &[i16; LANES],
) -> [[i16; LANES]; LEADER_BATCH] {
    let mut sums = [i16x32::simd_from(simd, *start); LEADER_BATCH];
    for (leaders, rows) in leaders.iter().zip(group) {
        let rows = i16x32::simd_from(simd, *rows);
        let first = rows << 8 >> 8;
        let second = rows >> 8;
        for (sum, leader) in sums.iter_mut().zip(leaders) {
            let [a, b] = leader.to_le_bytes().map(i16::from);
            *sum += first * a;
            *sum += second * b;
        }
    }
    sums.map(Into::into)
}

#[cfg(target_arch = "x86_64")]
fearless_simd::kernel!(
    /// AVX2 version, using `vpmaddubsw` to multiply 32 bytes and add adjacent products.
    #[inline(always)]
    fn products_avx2(
        avx2: Avx2,
        leaders: &[[i16; LEADER_BATCH]],
        group: &[[i16; LANES]],
        start: &[i16; LANES],
    ) -> [[i16; LANES]; LEADER_BATCH] {
        use fearless_simd::i16x16;
        use std::arch::x86_64::{_mm256_maddubs_epi16 as multiply, _mm256_set1_epi16 as repeat};

        let mut sums = [i16x32::simd_from(avx2, *start).split(); LEADER_BATCH];
        for (leaders, rows) in leaders.iter().zip(group) {
            let (low, high) = i16x32::simd_from(avx2, *rows).split();
            for ((low_sum, high_sum), leader) in sums.iter_mut().zip(leaders) {
                let leader = repeat(*leader);
                *low_sum += i16x16::simd_from(avx2, multiply(leader, low.into()));
                *high_sum += i16x16::simd_from(avx2, multiply(leader, high.into()));
            }
        }
        sums.map(|(low, high)| low.combine(high).into())
    }
);

impl Projection {
    /// Fits the projection with the lowest estimated comparison cost for these vectors.
    pub fn new(numbers: &[i16], dimensions: usize, similarity: f64) -> Self {
        dispatch!(Level::new(), _simd => Self::choose(numbers, dimensions, similarity))
    }

    #[inline(always)]
    fn choose(numbers: &[i16], dimensions: usize, similarity: f64) -> Self {
        let count = numbers.len() / dimensions;
        let rows = |first: usize, limit: usize| -> Vec<Vec<f32>> {
            let step = (count / (2 * limit)).max(1) * 2;
            numbers
                .chunks(dimensions)
                .skip(first)
                .step_by(step)
                .take(limit)
                .map(to_unit_vector)
                .collect()
        };

        let mut center = vec![0.0; dimensions];
        for row in &rows(0, EVALUATION_ROWS) {
            add(&mut center, row, 1.0);
        }
        let length = dot_f32(&center, &center).sqrt();
        for value in &mut center {
            *value = if length < 1.0 { 0.0 } else { *value / length };
        }

        let mut axis_aligned = Self {
            center,
            basis: Vec::new(),
            width: dimensions.min(WIDTH_MAX),
        };
        let held_out = rows(1, EVALUATION_ROWS);
        let (axis_aligned_cost, width) = axis_aligned.cost(&held_out, similarity);
        axis_aligned.width = width;

        // Fitting a subspace does not pay off for few vectors or for nearly isotropic ones.
        let width_max = (dimensions / WIDTH_RATIO).max(WIDTH_MIN).min(dimensions);
        if count < 2 * SAMPLES_PER_AXIS * width_max
            || axis_aligned.effective_dimensions(&held_out) >= 2 * width_max
        {
            return axis_aligned;
        }

        let samples = rows(0, SAMPLES_PER_AXIS * width_max);
        let samples: Vec<_> = samples
            .iter()
            .map(|row| axis_aligned.split(row).1)
            .collect();
        let axes = principal_axes(&samples);
        let subspace = |axes: &[Vec<f32>]| {
            let basis = (0..dimensions).flat_map(|at| axes.iter().map(move |axis| axis[at]));
            Self {
                center: axis_aligned.center.clone(),
                basis: basis.collect(),
                width: axes.len(),
            }
        };
        // The axes are biased toward the training samples, so evaluate them on held-out vectors.
        let (cost, width) = subspace(&axes).cost(&held_out, similarity);
        if cost < axis_aligned_cost {
            subspace(&axes[..width])
        } else {
            axis_aligned
        }
    }

    /// Splits `row` into its component along the mean direction and the centered remainder.
    #[inline(always)]
    fn split(&self, row: &[f32]) -> (f32, Vec<f32>) {
        let common = dot_f32(row, &self.center);
        let mut residual = row.to_vec();
        add(&mut residual, &self.center, -common);
        (common, residual)
    }

    /// Projects a centered vector onto the subspace.
    #[inline(always)]
    fn project(&self, row: &[f32]) -> Vec<f32> {
        if self.basis.is_empty() {
            return row[..self.width].to_vec();
        }
        let mut projected = vec![0.0; self.width];
        for (value, axes) in row.iter().zip(self.basis.chunks(self.width)) {
            add(&mut projected, axes, *value);
        }
        projected
    }

    /// Returns the lowest estimated cost per pair of `vectors`, and the width that achieves it.
    #[inline(always)]
    fn cost(&self, vectors: &[Vec<f32>], similarity: f64) -> (usize, usize) {
        #[allow(clippy::cast_possible_truncation)] // an estimate
        let limit = similarity as f32 - SLACK;
        let split: Vec<_> = vectors.iter().map(|row| self.split(row)).collect();
        let parts: Vec<_> = split
            .iter()
            .map(|(_, residual)| self.project(residual))
            .collect();
        let all_pairs = (0..vectors.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
        let pairs: Vec<_> = all_pairs
            .filter(|(a, b)| dot_f32(&vectors[*a], &vectors[*b]) < limit)
            .collect();

        // The partial dot product of each pair, and the squared residual norm of each vector.
        let mut partial_dot: Vec<f32> = pairs
            .iter()
            .map(|(a, b)| split[*a].0 * split[*b].0)
            .collect();
        let mut residuals: Vec<f32> = split
            .iter()
            .map(|(_, residual)| dot_f32(residual, residual))
            .collect();
        let totals = residuals.clone();

        let step = self.width.div_ceil(WIDTHS).next_multiple_of(4);
        let mut best = (usize::MAX, self.width);
        for start in (0..self.width).step_by(step) {
            let width = self.width.min(start + step);
            let next = |row: usize| &parts[row][start..width];
            for (row, residual) in residuals.iter_mut().enumerate() {
                *residual = (*residual - dot_f32(next(row), next(row))).max(0.0);
            }
            // Uniform rounding error has a variance of 1/12.
            #[allow(clippy::cast_precision_loss)] // an estimate
            let rounding_error = 2.0 * (width as f32 / 12.0).sqrt() / SKETCH_NORM;
            let mut unpruned = 0;
            for ((a, b), partial_dot) in pairs.iter().zip(&mut partial_dot) {
                *partial_dot += dot_f32(next(*a), next(*b));
                let projected_norms = ((totals[*a] - residuals[*a]) * (totals[*b] - residuals[*b]))
                    .max(0.0)
                    .sqrt();
                let upper_bound = *partial_dot
                    + (residuals[*a] * residuals[*b]).sqrt()
                    + rounding_error * projected_norms;
                unpruned += usize::from(upper_bound > limit);
            }
            best = best.min((width + EXACT_COST * unpruned / pairs.len().max(1), width));
        }
        best
    }

    /// Estimates the effective dimensionality of `vectors` after centering.
    #[inline(always)]
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // an estimate
    fn effective_dimensions(&self, vectors: &[Vec<f32>]) -> usize {
        let residuals: Vec<_> = vectors.iter().map(|row| self.split(row).1).collect();
        let mut squares = 0.0_f32;
        let mut count = 0.0;
        for (at, a) in residuals.iter().enumerate() {
            for b in &residuals[..at] {
                let norms = dot_f32(a, a) * dot_f32(b, b);
                squares += dot_f32(a, b).powi(2) / norms.max(f32::MIN_POSITIVE);
                count += 1.0;
            }
        }
        (count / squares.max(f32::MIN_POSITIVE)) as usize
    }
}

/// Returns an orthonormal basis that approximates the principal components of `samples`, found by
/// subspace iteration.
fn principal_axes(samples: &[Vec<f32>]) -> Vec<Vec<f32>> {
    let mut axes: Vec<Vec<f32>> = samples.iter().step_by(SAMPLES_PER_AXIS).cloned().collect();
    let level = Level::new();
    for _ in 0..ROUNDS {
        dispatch!(level, _simd => orthonormalize(&mut axes));
        let mut next = vec![vec![0.0; samples[0].len()]; axes.len()];
        in_parallel(axes.iter().zip(&mut next).collect(), |(axis, next)| {
            dispatch!(level, _simd => for sample in samples {
                add(next, sample, dot_f32(axis, sample));
            });
        });
        // Gram-Schmidt favors earlier axes, so sort the dominant axis first.
        axes = next;
        axes.sort_by(|a, b| dot_f32(b, b).total_cmp(&dot_f32(a, a)));
    }
    dispatch!(level, _simd => orthonormalize(&mut axes));
    axes
}

/// Gram-Schmidt orthonormalization. A linearly dependent axis becomes zero.
#[inline(always)]
fn orthonormalize(axes: &mut [Vec<f32>]) {
    for at in 0..axes.len() {
        let (previous, [next, ..]) = axes.split_at_mut(at) else {
            return;
        };
        // The second pass removes the rounding errors of the first.
        for _ in 0..2 {
            let before = dot_f32(next, next).sqrt();
            for other in &*previous {
                let shared = dot_f32(next, other);
                add(next, other, -shared);
            }
            let length = dot_f32(next, next).sqrt();
            let factor = if length > before * SLACK {
                1.0 / length
            } else {
                0.0
            };
            for value in next.iter_mut() {
                *value *= factor;
            }
        }
    }
}

#[inline(always)]
fn add(sum: &mut [f32], vector: &[f32], factor: f32) {
    sum.iter_mut()
        .zip(vector)
        .for_each(|(sum, value)| *sum += value * factor);
}

/// Dot product with independent accumulators, so that the compiler can vectorize it.
#[inline(always)]
fn dot_f32(a: &[f32], b: &[f32]) -> f32 {
    let (a, a_rest) = a.as_chunks::<LANES>();
    let (b, b_rest) = b.as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for (a, b) in a.iter().zip(b) {
        sums.iter_mut()
            .zip(a)
            .zip(b)
            .for_each(|((sum, a), b)| *sum += a * b);
    }
    sums.iter().sum::<f32>() + a_rest.iter().zip(b_rest).map(|(a, b)| a * b).sum::<f32>()
}

/// Converts a quantized vector back to a unit vector.
pub fn to_unit_vector(numbers: &[i16]) -> Vec<f32> {
    numbers
        .iter()
        .map(|number| f32::from(*number) * DOT_TO_COSINE.sqrt())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sketch_dot_products_fit_in_16_bits() {
        let width = WIDTH_MAX;
        #[allow(clippy::cast_precision_loss)]
        let length = SKETCH_NORM + (width as f32).sqrt() / 2.0;
        assert!(length * length < f32::from(i16::MAX));
        assert!(2 * 2 * i32::from(OFFSET) * i32::from(OFFSET) <= i32::from(i16::MAX));
    }

    /// Uses extreme values, to detect a sum of two products that overflows 16 bits.
    #[test]
    fn simd_dot_products_match_scalar_ones() {
        let number = |at: usize| [-OFFSET, OFFSET, OFFSET - 1, 0, 7][at * at % 5];
        let pack = |a: i8, b: i8| i16::from_le_bytes([a, b].map(i8::cast_unsigned));
        let group: [[i16; LANES]; 5] = std::array::from_fn(|pair| {
            std::array::from_fn(|lane| pack(number(pair + lane), number(2 * pair + lane)))
        });
        let leader = |at: usize| number(at).wrapping_add(OFFSET);
        let leaders: [[i16; LEADER_BATCH]; 5] = std::array::from_fn(|pair| {
            std::array::from_fn(|slot| pack(leader(pair * slot), leader(pair + slot)))
        });
        let start = std::array::from_fn(|lane| 31 * i16::from(number(lane)));
        let mut expected = [start; LEADER_BATCH];
        for (pair, rows) in group.iter().enumerate() {
            for (slot, sums) in expected.iter_mut().enumerate() {
                let leader = leaders[pair][slot].to_le_bytes();
                for (sum, row) in sums.iter_mut().zip(rows) {
                    for (a, b) in leader.iter().zip(row.to_le_bytes()) {
                        *sum = sum.wrapping_add(i16::from(*a) * i16::from(b.cast_signed()));
                    }
                }
            }
        }
        dispatch!(Level::new(), simd => {
            assert_eq!(products(simd, &leaders, &group, &start), expected);
            assert_eq!(products_portable(simd, &leaders, &group, &start), expected);
        });
    }
}
