//! The quantized form of rows and queries, and upper bounds on their cosine.
//!
//! Each value of a row's residual is one byte, split into an upper and a lower nibble. A bound is
//! the estimate from the quantized values, plus the most that the quantization errors of both sides
//! can add to it by the Cauchy-Schwarz inequality.

// Only inlined code is compiled with the SIMD features that `dispatch!` selects.
#![allow(clippy::inline_always)]

use std::array;

use fearless_simd::prelude::*;
use fearless_simd::{i16x32, u16x32};

use super::centers::{Split, dot};

/// The largest quantized value for which both nibbles stay within -8..=7, with the upper nibble
/// rounded to nearest.
const ROW_MAX: f32 = 119.0;
/// The rounded query has 12 bits, so that a sum over 4,096 dimensions fits in 32 bits.
const QUERY_MAX: f32 = 2047.0;
/// Nibbles multiplied per SIMD operation.
const LANES: usize = 32;
/// An upper bound on the floating-point error of the computation itself.
const SLACK: f32 = 1e-5;

/// The scale and error bounds of a quantized row.
#[derive(Clone, Copy)]
pub struct Row {
    /// The number of the center that the row was split with.
    pub center: u8,
    /// The component along that center.
    pub along: f32,
    /// The size of one quantization step of the residual.
    pub step: f32,
    /// The length of the residual.
    pub length: f32,
    /// The length of the quantization error with both nibbles.
    pub error: f32,
    /// The length of the quantization error with only the upper nibbles.
    pub upper_error: f32,
}

/// A query, split with one center and quantized.
pub struct Query {
    quantized: Vec<i16>,
    /// The bias that a dot product gains because nibbles are stored unsigned, with 8 added.
    offset: i32,
    /// The query values, rearranged to match the packed rows in [`Self::dot_coarse`].
    chunks: Vec<[[i16; LANES]; 4]>,
    /// Initial accumulator values, which cancel the bias of each lane.
    start: [i16; LANES],
    /// The bias of the trailing values that do not fill a chunk.
    rest_offset: i32,
    // These are defined as in `Row`.
    along: f32,
    step: f32,
    length: f32,
    error: f32,
}

impl Row {
    /// Quantizes a row, and appends its packed nibbles to `upper` and `lower`.
    pub fn quantize(center: u8, split: &Split, upper: &mut Vec<u16>, lower: &mut Vec<u16>) -> Self {
        let residual = &split.residual;
        let (quantized, step) = quantize(residual, ROW_MAX);
        let high: Vec<i16> = quantized.iter().map(|value| (value + 8) >> 4).collect();
        let low = quantized
            .iter()
            .zip(&high)
            .map(|(value, high)| value - high * 16);
        pack(&low.collect::<Vec<_>>(), lower);
        pack(&high, upper);

        Self {
            center,
            along: split.along,
            step,
            length: length(residual),
            error: quantization_error(residual, &quantized, step),
            upper_error: quantization_error(residual, &high, 16.0 * step),
        }
    }
}

impl Query {
    /// Quantizes a query for [`Self::fine_bound`].
    pub fn fine(split: &Split) -> Self {
        Self::new(split, QUERY_MAX)
    }

    /// Quantizes a query to the range `-max..=max`. `max` must not exceed [`QUERY_MAX`].
    fn new(split: &Split, max: f32) -> Self {
        let query = &split.residual;
        let (mut quantized, step) = quantize(query, max);
        let error = quantization_error(query, &quantized, step);
        quantized.resize(query.len().next_multiple_of(4), 0);
        let offset_of =
            |quantized: &[i16]| quantized.iter().map(|n| 8 * i32::from(*n)).sum::<i32>();
        let width = quantized.len() / 4;
        let chunk_at = |at: usize| {
            array::from_fn(|quarter| {
                array::from_fn(|lane| quantized[quarter * width + at * LANES + lane])
            })
        };
        let chunks: Vec<[[i16; LANES]; 4]> = (0..width / LANES).map(chunk_at).collect();
        let mut start = [0_i16; LANES];
        for quantized in chunks.as_flattened() {
            for (start, value) in start.iter_mut().zip(quantized) {
                *start = start.wrapping_sub(8 * value);
            }
        }

        let offset = offset_of(&quantized);
        let rest_offset = offset - offset_of(chunks.as_flattened().as_flattened());
        Self {
            quantized,
            offset,
            chunks,
            start,
            rest_offset,
            along: split.along,
            step,
            length: length(query),
            error,
        }
    }

    /// Quantizes a query for [`Self::coarse_bound`], coarsely enough for its 16-bit sums.
    pub fn coarse(split: &Split) -> Self {
        let query = &split.residual;
        let width = query.len().div_ceil(4);
        let largest = query
            .iter()
            .fold(f32::MIN_POSITIVE, |max, value| max.max(value.abs()));
        let mut squares = [0.0_f32; LANES];
        for (at, value) in query.iter().enumerate() {
            squares[at % width % LANES] += (value / largest).powi(2);
        }
        let longest = squares.into_iter().fold(1.0, f32::max).sqrt();
        // By the Cauchy-Schwarz inequality, this norm keeps every lane's dot product with values in
        // -8..=8 within 16 bits, even after rounding.
        #[allow(clippy::cast_precision_loss)] // at most 128
        let values_per_lane = (4 * width.div_ceil(LANES)) as f32;
        let length = f32::from(i16::MAX) / 8.0 / values_per_lane.sqrt() - values_per_lane.sqrt();
        Self::new(split, length / longest)
    }

    /// Returns an upper bound on the cosine with a row, from its upper nibbles alone.
    #[inline(always)]
    pub fn coarse_bound<S: Simd>(&self, simd: S, row: &Row, upper: &[u16]) -> f32 {
        self.bound(row, 16 * self.dot_coarse(simd, upper), row.upper_error)
    }

    /// Returns a tighter bound, from both nibbles.
    #[inline(always)]
    pub fn fine_bound(&self, row: &Row, upper: &[u16], lower: &[u16]) -> f32 {
        let product = 16 * self.dot_nibbles(upper) + self.dot_nibbles(lower);
        self.bound(row, product, row.error)
    }

    /// Converts the dot product of the quantized residuals to an upper bound on the cosine.
    #[inline(always)]
    #[allow(clippy::cast_precision_loss)] // covered by SLACK
    fn bound(&self, row: &Row, product: i32, row_error: f32) -> f32 {
        let estimate = self.along * row.along + product as f32 * self.step * row.step;
        estimate + self.length * row_error + (row.length + row_error) * self.error + SLACK
    }

    /// The number of `u16` words in a packed row.
    fn width(&self) -> usize {
        self.quantized.len() / 4
    }

    /// The dot product with the upper or the lower nibbles of a row.
    #[inline(always)]
    fn dot_nibbles(&self, nibbles: &[u16]) -> i32 {
        self.dot_from(0, nibbles) - self.offset
    }

    /// The dot product with the packed words from index `start` on, without bias correction. The
    /// compiler vectorizes this loop to 16 products at once.
    #[inline(always)]
    fn dot_from(&self, start: usize, nibbles: &[u16]) -> i32 {
        let quarter = |number| &self.quantized[number * self.width() + start..][..nibbles.len()];
        // `array::map` is not inlined here, and a call would spill all SIMD registers.
        let [a, b, c, d] = [quarter(0), quarter(1), quarter(2), quarter(3)];
        let mut sum = 0;
        for ((((nibble, a), b), c), d) in nibbles.iter().zip(a).zip(b).zip(c).zip(d) {
            sum += i32::from(nibble & 15) * i32::from(*a)
                + i32::from(nibble >> 4 & 15) * i32::from(*b)
                + i32::from(nibble >> 8 & 15) * i32::from(*c)
                + i32::from(nibble >> 12) * i32::from(*d);
        }
        sum
    }

    /// Like [`Self::dot_nibbles`], but with 16-bit accumulators, for a query from [`Self::coarse`].
    /// Intermediate sums may wrap, but the final sums fit.
    #[inline(always)]
    fn dot_coarse<S: Simd>(&self, simd: S, nibbles: &[u16]) -> i32 {
        let (chunks, rest) = nibbles.as_chunks::<LANES>();
        let mut sums = i16x32::simd_from(simd, self.start);
        for (nibbles, [a, b, c, d]) in chunks.iter().zip(&self.chunks) {
            let nibbles = u16x32::simd_from(simd, *nibbles);
            for (nibble, quantized) in [
                (nibbles & 15, a),
                (nibbles >> 4 & 15, b),
                (nibbles >> 8 & 15, c),
                (nibbles >> 12, d),
            ] {
                let nibble: i16x32<S> = nibble.bitcast();
                sums += nibble * i16x32::simd_from(simd, *quantized);
            }
        }
        let sums: [i16; LANES] = sums.into();
        let sum: i32 = sums.into_iter().map(i32::from).sum();
        if rest.is_empty() {
            return sum;
        }
        sum + self.dot_from(chunks.len() * LANES, rest) - self.rest_offset
    }
}

/// Appends words of four nibbles each. Word `i` holds element `i` of each quarter of the vector.
fn pack(nibbles: &[i16], words: &mut Vec<u16>) {
    let width = nibbles.len().div_ceil(4);
    let start = words.len();
    words.resize(start + width, 0);
    for (quarter, nibbles) in nibbles.chunks(width.max(1)).enumerate() {
        for (word, nibble) in words[start..].iter_mut().zip(nibbles) {
            *word |= (nibble + 8).cast_unsigned() << (4 * quarter);
        }
    }
}

/// Quantizes `vector` to `-max..=max`. Also returns the size of one step.
fn quantize(vector: &[f32], max: f32) -> (Vec<i16>, f32) {
    let largest = vector
        .iter()
        .fold(0.0_f32, |max, value| max.max(value.abs()));
    let step = (largest / max).max(f32::MIN_POSITIVE);

    // The cast truncates, so this rounds to nearest. `f32::round` would be a library call.
    #[allow(clippy::cast_possible_truncation)] // from -max to max
    let round = |value: f32| (value + 0.5_f32.copysign(value)).clamp(-max, max) as i16;
    (
        vector.iter().map(|value| round(value / step)).collect(),
        step,
    )
}

fn quantization_error(vector: &[f32], quantized: &[i16], step: f32) -> f32 {
    let pairs = vector.iter().zip(quantized);
    let errors = pairs.map(|(value, quantized)| value - f32::from(*quantized) * step);
    length(&errors.collect::<Vec<_>>())
}

#[allow(clippy::cast_possible_truncation)] // covered by SLACK
fn length(vector: &[f32]) -> f32 {
    dot(vector, vector).sqrt() as f32
}
