//! Embedding vectors, their encoding, and deterministic arithmetic on them.
//!
//! An embedding keeps the representation that its writer chose, `f32` or quantized `i8`, because
//! its digest depends on the exact bytes. Similarity and means use fixed-point integers, so all
//! replicas get identical results.

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

use super::ids::Text;
use super::invalid::{DIMENSIONS_MAX, Invalid};
use super::metadata::Metadata;

/// Magnitude bits of an [`Embedding::units`] value, chosen so that sums fit in 128 bits.
const UNIT_BITS: i32 = 30;

/// A pattern's embedding vector. Every replica stores exactly the bytes that the writer produced.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[serde(try_from = "Encoded")]
pub enum Embedding {
    /// 4 bytes for each dimension. Clones share the values.
    F32(Arc<Vec<f32>>),
    /// 1 byte for each dimension: the value is `scale * number`.
    Int8 {
        /// The quantization step.
        scale: f32,
        /// From -127 to 127.
        numbers: Vec<i8>,
    },
}

/// The serialized form of a content blob: an [`Embedding`], a text or metadata.
#[derive(Serialize, Deserialize)]
pub(super) enum Encoded<'a> {
    #[serde(rename = "f")]
    F32(#[serde(with = "serde_bytes", borrow)] Cow<'a, [u8]>),
    #[serde(rename = "i")]
    Int8(f32, #[serde(with = "serde_bytes", borrow)] Cow<'a, [u8]>),
    #[serde(rename = "t")]
    Text(Text),
    #[serde(rename = "m")]
    Metadata(Metadata),
}

impl Embedding {
    /// Creates an unquantized embedding. Fails if a value is not finite or the dimension count is
    /// out of range.
    pub fn f32(values: &[f32]) -> Result<Self, Invalid> {
        Self::from_f32(values.to_vec())
    }

    /// Like [`Embedding::f32`], but takes ownership to avoid a copy.
    pub fn from_f32(values: Vec<f32>) -> Result<Self, Invalid> {
        Self::F32(values.into()).checked()
    }

    /// Quantizes each value to one byte. The error is at most 1/254 of the largest magnitude.
    pub fn int8(values: &[f32]) -> Result<Self, Invalid> {
        Self::f32(values)?;
        // Tiny values would give a scale of 0.
        let scale = (largest(values) / 127.0).max(f32::MIN_POSITIVE);
        #[allow(clippy::cast_possible_truncation)] // -127 to 127
        let round = |value: &f32| (value / scale).round_ties_even().clamp(-127.0, 127.0) as i8;
        Self::Int8 {
            scale,
            numbers: values.iter().map(round).collect(),
        }
        .checked()
    }

    /// Creates an embedding from quantized values, each representing `scale * number`.
    pub fn from_int8(scale: f32, numbers: Vec<i8>) -> Result<Self, Invalid> {
        if numbers.contains(&i8::MIN) || scale <= 0.0 {
            return Err(Invalid::Int8);
        }
        Self::Int8 { scale, numbers }.checked()
    }

    fn checked(self) -> Result<Self, Invalid> {
        let dimensions = self.dimensions();
        if dimensions == 0 || dimensions > DIMENSIONS_MAX {
            return Err(Invalid::Dimensions(dimensions));
        }
        let not_finite = match &self {
            Self::F32(values) => first_not_finite(values),
            Self::Int8 { scale, .. } => (!(127.0 * scale).is_finite()).then_some(0),
        };
        not_finite.map_or(Ok(self), |at| Err(Invalid::Value(at)))
    }

    /// Returns the number of values. The constructors allow 1 to [`DIMENSIONS_MAX`].
    pub fn dimensions(&self) -> usize {
        match self {
            Self::F32(values) => values.len(),
            Self::Int8 { numbers, .. } => numbers.len(),
        }
    }

    /// Copies the values into a new vector, and multiplies quantized values by their scale.
    pub fn to_f32(&self) -> Vec<f32> {
        match self {
            Self::F32(values) => values.to_vec(),
            Self::Int8 { scale, numbers } => numbers
                .iter()
                .map(|number| f32::from(*number) * scale)
                .collect(),
        }
    }

    /// Like [`Embedding::to_f32`], but avoids a copy where possible.
    pub fn into_f32(self) -> Vec<f32> {
        match self {
            Self::F32(values) => Arc::unwrap_or_clone(values),
            Self::Int8 { .. } => self.to_f32(),
        }
    }

    /// Returns the smallest exponent such that all magnitudes are below `2^exponent`.
    fn exponent(&self) -> i32 {
        let largest = f64::from(largest(&self.to_f32()));
        (-149..129).find(|e| largest < exp2(*e)).unwrap_or(129)
    }

    /// Converts the values to fixed point, in units of `2^(exponent - 30)`.
    fn units(&self, exponent: i32) -> impl Iterator<Item = i128> {
        let scale = exp2(UNIT_BITS - exponent);
        #[allow(clippy::cast_possible_truncation)] // at most 2^30: the caller chose the exponent
        let round = move |value| (f64::from(value) * scale).round_ties_even() as i64;
        self.to_f32().into_iter().map(round).map(i128::from)
    }
}

fn first_not_finite(values: &[f32]) -> Option<usize> {
    // Unlike a search with an early exit, this is vectorized.
    if values
        .iter()
        .fold(true, |all, value| all & value.is_finite())
    {
        return None;
    }
    values.iter().position(|value| !value.is_finite())
}

fn largest(values: &[f32]) -> f32 {
    values.iter().fold(0.0, |max, value| max.max(value.abs()))
}

/// Returns exactly `2^exponent`. Callers pass exponents between -200 and 200.
fn exp2(exponent: i32) -> f64 {
    f64::from_bits(u64::from((exponent + 1023).unsigned_abs()) << 52)
}

/// Returns whether the cosine similarity is at least 0.8. Uses integers, so all replicas agree.
pub fn are_similar(a: &Embedding, b: &Embedding) -> bool {
    if a.dimensions() != b.dimensions() {
        return false;
    }
    // Keep 15 of the 30 bits, so that a squared dot product fits in 128 bits.
    let [a, b]: [Vec<i128>; 2] = [a, b].map(|embedding| {
        embedding
            .units(embedding.exponent())
            .map(|unit| unit >> 15)
            .collect()
    });
    let dot = |a: &[i128], b: &[i128]| a.iter().zip(b).map(|(a, b)| a * b).sum::<i128>();
    let product = dot(&a, &b);

    // cosine >= 4/5, squared and cross-multiplied to avoid roots and division.
    product > 0 && 25 * product * product >= 16 * dot(&a, &a) * dot(&b, &b)
}

/// Returns the weighted mean of embeddings of equal dimension, accumulated in fixed point.
pub(super) fn mean(embeddings: &[(&Embedding, u32)]) -> Vec<f32> {
    let exponent = embeddings
        .iter()
        .map(|(embedding, _)| embedding.exponent())
        .max()
        .unwrap_or(0);
    let dimensions = embeddings
        .first()
        .map_or(0, |(first, _)| first.dimensions());

    let mut sums = vec![0_i128; dimensions];
    let mut weights = 0_i128;
    for (embedding, weight) in embeddings {
        let weight = i128::from((*weight).max(1));
        weights += weight;
        let units = embedding.units(exponent);
        for (sum, unit) in sums.iter_mut().zip(units) {
            *sum += weight * unit;
        }
    }

    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation)] // at most 2^30
    let value = |sum: i128| ((sum / weights) as f64 * exp2(exponent - UNIT_BITS)) as f32;
    sums.into_iter().map(value).collect()
}

impl Serialize for Embedding {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoded = match self {
            Self::F32(values) if cfg!(target_endian = "little") => {
                Encoded::F32(Cow::Borrowed(bytemuck::cast_slice(values)))
            }
            Self::F32(values) => {
                let bytes: Vec<_> = values.iter().map(|value| value.to_le_bytes()).collect();
                Encoded::F32(bytes.into_flattened().into())
            }
            Self::Int8 { scale, numbers } => {
                Encoded::Int8(*scale, Cow::Borrowed(bytemuck::cast_slice(numbers)))
            }
        };
        encoded.serialize(serializer)
    }
}

impl TryFrom<Encoded<'_>> for Embedding {
    type Error = Invalid;

    fn try_from(encoded: Encoded<'_>) -> Result<Self, Invalid> {
        match encoded {
            Encoded::F32(bytes) => {
                let (values, []) = bytes.as_chunks() else {
                    return Err(Invalid::Bytes(bytes.len()));
                };
                Self::from_f32(
                    values
                        .iter()
                        .map(|value| f32::from_le_bytes(*value))
                        .collect(),
                )
            }
            Encoded::Int8(scale, bytes) => {
                Self::from_int8(scale, bytes.iter().map(|byte| byte.cast_signed()).collect())
            }
            Encoded::Text(_) | Encoded::Metadata(_) => Err(Invalid::Text(
                "embedding",
                "found a text or metadata instead".into(),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn int8_error_is_at_most_half_a_step() {
        let values = [0.5, -0.25, 0.001, 0.0, -0.5];
        let stored = Embedding::int8(&values).unwrap();
        for (value, read) in values.iter().zip(stored.to_f32()) {
            assert!(
                (value - read).abs() <= 0.5 / 254.0 + 1e-7,
                "{value} was read as {read}"
            );
        }
    }

    /// Normalizing `-0.0` would change the digest that the event refers to.
    #[test]
    fn negative_zero_is_preserved() {
        let Embedding::F32(values) = Embedding::f32(&[-0.0]).unwrap() else {
            panic!()
        };
        assert!(values[0].is_sign_negative());
    }

    #[test]
    fn invalid_embeddings_are_rejected() {
        assert_eq!(Embedding::f32(&[]), Err(Invalid::Dimensions(0)));
        assert_eq!(Embedding::f32(&[0.0, f32::NAN]), Err(Invalid::Value(1)));
        assert_eq!(
            Embedding::f32(&vec![0.0; 4097]),
            Err(Invalid::Dimensions(4097))
        );
        assert_eq!(
            Embedding::try_from(Encoded::F32(vec![0; 5].into())),
            Err(Invalid::Bytes(5))
        );
        assert_eq!(
            Embedding::try_from(Encoded::Int8(1.0, vec![128].into())),
            Err(Invalid::Int8)
        );
    }

    #[test]
    fn similarity_threshold_is_a_cosine_of_0_8() {
        let at = |x: f32, y: f32| Embedding::f32(&[x, y]).unwrap();
        assert!(are_similar(&at(1.0, 0.0), &at(0.81, 0.586)));
        assert!(!are_similar(&at(1.0, 0.0), &at(0.79, 0.613)));
        assert!(!are_similar(&at(1.0, 0.0), &at(-1.0, 0.0)));
        assert!(
            are_similar(&at(1e30, 0.0), &at(1e-30, 0.0)),
            "magnitude must not affect similarity"
        );
        assert!(!are_similar(
            &at(1.0, 0.0),
            &Embedding::f32(&[1.0]).unwrap()
        ));
    }

    #[test]
    fn the_mean_is_weighted_and_exact() {
        let [a, b] = [[1.0, 0.0], [0.0, 1.0]].map(|values| Embedding::f32(&values).unwrap());
        assert_eq!(mean(&[(&a, 3), (&b, 1)]), [0.75, 0.25]);
    }
}
