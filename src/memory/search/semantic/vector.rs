//! Embeddings quantized to one byte per dimension.

use serde::{Deserialize, Serialize};

/// A vector, stored as 8-bit components and a factor. An embedding has length 1.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Vector {
    scale: f32,
    components: Box<[i8]>,
}

impl Vector {
    /// Quantizes a vector of any length. A zero or non-finite vector is similar to nothing.
    #[expect(clippy::cast_possible_truncation, reason = "the values are in range")]
    pub fn quantize(values: &[f32]) -> Self {
        let largest = values.iter().map(|value| value.abs()).fold(0.0, f32::max);
        let components: Box<[i8]> = values
            .iter()
            .map(|value| (value / largest * 127.0).round() as i8)
            .collect();

        let norm = dot(&components, &components).sqrt();
        let scale = if norm > 0.0 { norm.recip() } else { 0.0 };
        Self { scale, components }
    }

    /// Returns the mean of at least one vector. Its dot product is the mean of their dot products.
    #[expect(clippy::cast_precision_loss, reason = "there are few vectors")]
    pub fn mean(vectors: &[Self]) -> Self {
        let mut values = vec![0.0; vectors[0].components.len()];
        for vector in vectors {
            for (value, component) in values.iter_mut().zip(&vector.components) {
                *value += f32::from(*component) * vector.scale / vectors.len() as f32;
            }
        }
        let mut mean = Self::quantize(&values);
        mean.scale *= values.iter().map(|value| value * value).sum::<f32>().sqrt();
        mean
    }

    /// Returns the dot product, which for two embeddings is their cosine similarity.
    pub fn dot(&self, other: &Self) -> f32 {
        (dot(&self.components, &other.components) * self.scale * other.scale).clamp(-1.0, 1.0)
    }

    /// Like [`Self::dot`], for a vector that has not been decoded.
    pub fn dot_encoded(&self, other: &[u8]) -> f32 {
        other
            .split_first_chunk()
            .map_or(0.0, |(scale, components)| {
                dot(&self.components, bytemuck::cast_slice(components))
                    * self.scale
                    * f32::from_le_bytes(*scale)
            })
    }

    /// The number of bytes that [`Self::encode`] appends.
    pub fn encoded_len(dimensions: usize) -> usize {
        size_of::<f32>() + dimensions
    }

    pub fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.scale.to_le_bytes());
        bytes.extend(self.components.iter().map(|value| value.cast_unsigned()));
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (scale, components) = bytes.split_first_chunk()?;
        Some(Self {
            scale: Some(f32::from_le_bytes(*scale)).filter(|scale| scale.is_finite())?,
            components: components.iter().map(|byte| byte.cast_signed()).collect(),
        })
    }
}

#[expect(clippy::cast_precision_loss, reason = "quantization loses more")]
fn dot(a: &[i8], b: &[i8]) -> f32 {
    let products = a.iter().zip(b).map(|(a, b)| i32::from(*a) * i32::from(*b));
    products.sum::<i32>() as f32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantization_preserves_the_cosine() {
        let a = Vector::quantize(&[3.0, 4.0, 0.0]);
        let b = Vector::quantize(&[0.0, -0.08, 0.06]);
        assert!((a.dot(&b) + 0.64).abs() < 0.005);
        assert!(a.dot(&a) > 0.9999);
    }

    #[test]
    fn degenerate_vectors_are_similar_to_nothing() {
        let other = Vector::quantize(&[1.0, 1.0]);
        for values in [[0.0, 0.0], [f32::NAN, f32::NAN], [f32::INFINITY, 1.0]] {
            assert!(Vector::quantize(&values).dot(&other).abs() < f32::EPSILON);
        }
    }
}
