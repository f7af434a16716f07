//! The data that all systems store.

use std::ops::Range;

use serde::{Deserialize, Serialize};

const DIMENSIONS: usize = 384;
const EPISODES: usize = 3;

/// The record that each system stores.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Pattern {
    pub id: String,
    pub label: String,
    pub episodes: Vec<String>,
    pub embedding: Vec<f32>,
}

impl Pattern {
    /// Generates the pattern with this number. Each version has a different embedding.
    fn new(number: usize, version: usize) -> Self {
        let mut random = fastrand::Rng::with_seed((number * 1000 + version) as u64);
        Self {
            id: format!("pattern-{number:05}"),
            label: format!("what pattern {number:05} is about"),
            episodes: (0..EPISODES)
                .map(|at| format!("episode-{:06}", number * 7 + at))
                .collect(),
            embedding: (0..DIMENSIONS).map(|_| random.f32() * 2.0 - 1.0).collect(),
        }
    }

    /// The payload size in bytes.
    fn size(&self) -> usize {
        let episodes = self.episodes.iter().map(String::len).sum::<usize>();
        self.id.len() + self.label.len() + episodes + self.embedding.len() * size_of::<f32>()
    }
}

/// Consecutive patterns of one version. Both nodes can generate them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Patterns {
    pub numbers: Range<usize>,
    pub version: usize,
}

impl Patterns {
    pub fn iter(&self) -> impl Iterator<Item = Pattern> + use<> {
        self.every(1)
    }

    /// Generates only one in `step` patterns.
    pub fn every(&self, step: usize) -> impl Iterator<Item = Pattern> + use<> {
        let version = self.version;
        self.numbers
            .clone()
            .step_by(step)
            .map(move |number| Pattern::new(number, version))
    }

    /// The sum of the sizes of all patterns.
    pub fn size(&self) -> usize {
        self.iter().map(|pattern| pattern.size()).sum()
    }
}
