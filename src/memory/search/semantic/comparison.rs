//! [`Comparison`]: compares one query to the cached vectors of facts.
//!
//! The cache holds one value for each fact, which is a list of passages:
//!
//! ```text
//! passage   start and end in the statement (4 bytes each), vector (4 + dimensions)
//! ```

use std::ops::Range;
use std::sync::{Arc, Mutex};

use consilience::lock;
use foldhash::{HashMap, HashMapExt};

use super::baseline::{Evidence, Scale};
use super::cache::Cache;
use super::embedder::Embedder;
use super::vector::Vector;
use crate::search::catalog::ContentKey;

const RANGE_LEN: usize = 8;
/// A short fact has this many vectors, with and without the name of its entity.
const SHORT_FACT_VECTORS: f32 = 2.0;

pub struct Comparison {
    pub(super) embedder: Arc<Embedder>,
    pub(super) cache: Arc<Mutex<Cache>>,
    pub(super) scale: Scale,
    pub(super) dimensions: usize,
}

/// How the best passage of a fact matches a query.
#[derive(Clone, Debug)]
pub struct Meaning {
    pub cosine: f32,
    /// For ranking: from 0 to about 1, with any model.
    pub score: f32,
    pub evidence: Evidence,
    /// The bytes of the passage in the fact's statement.
    pub passage: Range<usize>,
}

/// Appends a passage to a value of the cache.
pub fn encode_passage(range: &Range<usize>, vector: &Vector, value: &mut Vec<u8>) {
    for offset in [range.start, range.end] {
        value.extend(u32::try_from(offset).unwrap_or(u32::MAX).to_le_bytes());
    }
    vector.encode(value);
}

impl Comparison {
    /// Returns the [`Meaning::score`] of every cached fact. Reads all vectors.
    pub fn scores(&self) -> HashMap<ContentKey, f32> {
        let cache = lock(&self.cache);
        let mut scores = HashMap::with_capacity(cache.len());
        cache.scan(|key, value| scores.extend(self.best(value).map(|(score, _)| (key, score))));
        scores
    }

    /// Returns `None` if the fact has not been embedded.
    pub fn meaning(&self, key: ContentKey) -> Option<Meaning> {
        let value = lock(&self.cache).get(key)?;
        let (score, passage) = self.best(&value)?;
        let offset = |index: usize| u32::from_le_bytes(passage.as_chunks().0[index]) as usize;
        let vector = Vector::decode(&passage[RANGE_LEN..])?;
        Some(Meaning {
            cosine: self.scale.query().dot(&vector),
            score,
            evidence: self.embedder.baseline.evidence(&self.scale, &vector),
            passage: offset(0)..offset(1),
        })
    }

    /// Returns the score of a value, and its best passage.
    #[expect(clippy::cast_precision_loss, reason = "there are few passages")]
    fn best<'a>(&self, value: &'a [u8]) -> Option<(f32, &'a [u8])> {
        let passages = value.chunks_exact(RANGE_LEN + Vector::encoded_len(self.dimensions));
        let length = passages.len() as f32 / SHORT_FACT_VECTORS;
        let cosines = passages.map(|passage| {
            (
                self.scale.query().dot_encoded(&passage[RANGE_LEN..]),
                passage,
            )
        });
        let (cosine, passage) = cosines.max_by(|(a, _), (b, _)| a.total_cmp(b))?;

        let score = self
            .embedder
            .baseline
            .normalize(&self.scale, cosine)
            .max(0.0);
        // Among many passages, one is similar by chance, so length counts against a fact as in
        // BM25.
        Some((score / length.max(1.0).sqrt(), passage))
    }
}
