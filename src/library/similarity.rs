//! The similarity of embeddings in integer arithmetic, which gives every replica the same result.

// Only inlined code is compiled with the SIMD features that `dispatch!` selects.
#![allow(clippy::inline_always)]

use consilience_crdt::model::PatternId;
use fearless_simd::{Level, dispatch};

/// The norm of a quantized vector, chosen so that a dot product fits in 32 bits.
pub const NORM: f64 = 32_767.0;

/// A neighbor of an embedding: its similarity (higher is closer) and its id.
pub type Neighbor = (i32, PatternId);

/// Scales `embedding` to a fixed norm and rounds it to 16-bit integers.
pub fn quantize(embedding: &[f32]) -> Vec<i16> {
    let mut values = vec![0; embedding.len()];
    // These operations are bit-for-bit reproducible across machines.
    let square: f64 = embedding
        .iter()
        .map(|value| f64::from(*value).powi(2))
        .sum();
    let factor = if square > 0.0 {
        NORM / square.sqrt()
    } else {
        0.0
    };
    dispatch!(Level::new(), _simd => for (number, value) in values.iter_mut().zip(embedding) {
        #[allow(clippy::cast_possible_truncation)] // at most NORM
        let quantized = (f64::from(*value) * factor).round_ties_even() as i16;
        *number = quantized;
    });
    values
}

/// Returns the dot product of two quantized vectors, or `None` if their cosine is below `cosine` or
/// their dimensions differ.
pub fn similarity(a: &[i16], b: &[i16], cosine: f64) -> Option<i32> {
    Some(dot(a, b)).filter(|value| a.len() == b.len() && *value >= cosine_to_dot(cosine))
}

/// Converts a cosine to the dot product of two quantized vectors.
#[allow(clippy::cast_possible_truncation)] // at most NORM * NORM
pub fn cosine_to_dot(cosine: f64) -> i32 {
    (cosine * NORM * NORM) as i32
}

/// The dot product of two quantized vectors.
#[inline(always)]
pub fn dot(a: &[i16], b: &[i16]) -> i32 {
    a.iter()
        .zip(b)
        .map(|(a, b)| i32::from(*a) * i32::from(*b))
        .sum()
}
