//! Measures a similarity against what the same model gives unrelated texts of the same kind.
//!
//! A cosine means nothing by itself. Unrelated English sentences get about 0.1 from the default
//! model and 0.7 from E5, and a model finds all texts alike in a language that it does not know.
//! `unrelated.txt` therefore has groups of unrelated sentences, one for each language or style. A
//! text is of the kind of the group whose mean vector is nearest. The sentences are model-written.

use serde::{Deserialize, Serialize};

use super::settings::Role;
use super::vector::Vector;
use crate::error::Result;

/// A line that starts with `# ` names a group, and the lines after it are its sentences.
const SENTENCES: &str = include_str!("unrelated.txt");
/// See [`Evidence::stands_out`].
const NOISE: f32 = 0.14;
/// A model knows a kind of text if it tells those texts apart this well, relative to its best kind.
const KNOWN_CONTRAST: f32 = 0.75;

#[derive(Serialize, Deserialize)]
pub struct Baseline {
    groups: Vec<Group>,
    /// The highest contrast of any group.
    unit: f32,
}

#[derive(Serialize, Deserialize)]
struct Group {
    /// The mean vectors of the sentences as queries, and as passages.
    queries: Vector,
    passages: Vector,
    /// How much more similar a sentence is to itself than to the others.
    contrast: f32,
}

/// The baseline for one query.
pub struct Scale {
    query: Vector,
    group: usize,
    /// The cosine that unrelated texts of the query's kind get.
    floor: f32,
}

/// How far the similarity of a query and a passage can be trusted.
#[derive(Clone, Copy, Debug)]
pub struct Evidence {
    /// About 0 for unrelated texts and up to 1 for equal ones, with any model.
    pub strength: f32,
    /// Whether the model knows such texts, so that a low strength speaks against a match.
    pub is_informed: bool,
}

impl Baseline {
    /// Changes whenever a saved baseline has to be measured again.
    pub fn version() -> u32 {
        crc32fast::hash(SENTENCES.as_bytes())
    }

    /// Embeds about 230 short sentences in both roles.
    #[expect(clippy::cast_precision_loss, reason = "there are few sentences")]
    pub fn measure(mut embed: impl FnMut(&[&str]) -> Result<[Vec<Vector>; 2]>) -> Result<Self> {
        let mut groups = Vec::new();
        for section in SENTENCES.split("# ").skip(1) {
            let sentences: Vec<&str> = section.lines().skip(1).collect();
            let [queries, passages] = embed(&sentences)?;
            let count = sentences.len() as f32;
            let to_itself: f32 = queries.iter().zip(&passages).map(|(a, b)| a.dot(b)).sum();

            let [queries, passages] = [queries, passages].map(|vectors| Vector::mean(&vectors));
            let contrast = (to_itself - count * queries.dot(&passages)) / (count - 1.0);
            groups.push(Group {
                queries,
                passages,
                contrast,
            });
        }

        let unit = groups
            .iter()
            .map(|group| group.contrast)
            .fold(0.0, f32::max);
        // A model with a tiny vocabulary knows none of the sentences. Its cosines count as they
        // are.
        if unit < f32::EPSILON {
            groups.truncate(1);
            groups[0].contrast = 1.0;
            return Ok(Self { groups, unit: 1.0 });
        }
        Ok(Self { groups, unit })
    }

    pub fn scale(&self, query: Vector) -> Scale {
        let group = self.nearest(&query, Role::Query);
        Scale {
            floor: query.dot(&self.groups[group].passages),
            query,
            group,
        }
    }

    /// Maps a cosine to about 0 for unrelated texts and 1 for equal ones. Preserves the order.
    pub fn normalize(&self, scale: &Scale, cosine: f32) -> f32 {
        (cosine - scale.floor) / self.unit
    }

    /// A similarity has to stand out for both texts: from the query's to unrelated passages, and
    /// from the passage's to unrelated queries. It counts less where the model sees little
    /// contrast.
    pub fn evidence(&self, scale: &Scale, passage: &Vector) -> Evidence {
        let of_query = &self.groups[scale.group];
        let of_passage = &self.groups[self.nearest(passage, Role::Passage)];
        let floor = scale
            .query
            .dot(&of_passage.passages)
            .midpoint(passage.dot(&of_query.queries));
        // A few words are easily assigned to the wrong group, so the better of the two counts.
        let contrast = of_query.contrast.max(of_passage.contrast) / self.unit;

        let is_informed = contrast >= KNOWN_CONTRAST;
        let weight = if is_informed { 1.0 } else { contrast };
        Evidence {
            strength: weight * (scale.query.dot(passage) - floor) / self.unit,
            is_informed,
        }
    }

    /// Returns the index of the group whose mean has the least Euclidean distance.
    fn nearest(&self, vector: &Vector, role: Role) -> usize {
        let means = self.groups.iter().map(|group| match role {
            Role::Query => &group.queries,
            Role::Passage => &group.passages,
        });
        let distances = means
            .map(|mean| mean.dot(mean) - 2.0 * mean.dot(vector))
            .enumerate();
        distances
            .min_by(|(_, a), (_, b)| a.total_cmp(b))
            .map_or(0, |(index, _)| index)
    }
}

impl Evidence {
    /// Whether the similarity is above that of nine in ten unrelated texts.
    pub fn stands_out(self) -> bool {
        self.strength >= NOISE
    }
}

impl Scale {
    pub fn query(&self) -> &Vector {
        &self.query
    }
}
