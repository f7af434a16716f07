//! BM25 scores, and the `MaxScore` algorithm for finding the best ones.
//!
//! A term adds less than its weight to any score. Once enough matches are known, the lightest terms
//! together cannot reach the lowest of their scores. A document is then only scored if it has one
//! of the other, essential terms. Its terms are scored from the heaviest to the lightest, and it is
//! dropped as soon as the remaining ones cannot make up the difference.
//!
//! Skipping never changes a score, not even by rounding: the final sum is in the query's order.

use std::io;

use fixedbitset::FixedBitSet;

use super::window::{Postings, WINDOW, Window};
use super::words::parse_query;
use crate::search::index::SearchIndex;

/// BM25's `k1`: the frequency at which a term has half of its weight, in a text of average length.
/// Lengths are fully normalized, which is `b` = 1.
pub const SATURATION: f32 = 0.9;
/// Exponent applied to the inverse document frequency, because questions have many common words.
pub const IDF_EXPONENT: f32 = 1.5;
/// More than the relative rounding error in the score of the longest query.
const ROUNDING_MARGIN: f32 = 0.001;

/// A document number and its score.
pub type Scored = (u32, f32);

/// Scores documents against one query.
pub struct Scorer<'a> {
    index: &'a SearchIndex,
    /// Heaviest first.
    terms: Vec<WeightedTerm>,
}

/// A term of the query, as found in the index.
struct WeightedTerm {
    /// All strengths are at most 1, and all of `documents` are live.
    postings: Postings,
    /// The position of the term in the query.
    position: usize,
    weight: f32,
    /// The sum of the weights of this term and all lighter ones.
    bound: f32,
    /// Whether the term is enough for a match.
    is_keyword: bool,
}

/// The buffers for scoring one window, by offset. They are zero or empty between windows.
struct Accumulators {
    scores: Vec<f32>,
    /// The highest and the total strength of the current term's occurrences.
    strengths: Vec<(f32, f32)>,
    /// For each position in the query, the offsets that have the term, with its score.
    by_term: Vec<Vec<(usize, f32)>>,
}

#[allow(clippy::cast_precision_loss)] // an approximation of the counts is enough
impl<'a> Scorer<'a> {
    /// Reads the posting lists that `question` needs.
    pub fn new(index: &'a SearchIndex, question: &str) -> io::Result<Self> {
        let query = parse_query(question);
        let has_only_stop_words = query.iter().all(|term| term.is_stop_word);

        let mut terms = Vec::new();
        for term in query {
            let mut postings = Postings::new(index.live.len());
            for (factor, spelling) in &term.spellings {
                index.visit_forms(spelling, |strength, list| {
                    postings.add(strength * factor, list);
                })?;
            }
            let documents = &mut postings.documents;
            documents.intersect_with(&index.live);
            if documents.is_clear() {
                continue;
            }

            let counts = documents.as_slice().iter().map(|word| word.count_ones());
            let with_term = counts.sum::<u32>() as f32;
            let idf = ((index.count as f32 - with_term + 0.5) / (with_term + 0.5)).ln_1p();
            terms.push(WeightedTerm {
                postings,
                position: terms.len(),
                bound: 0.0,
                weight: term.weight * idf.powf(IDF_EXPONENT) * (SATURATION + 1.0),
                is_keyword: has_only_stop_words || !term.is_stop_word,
            });
        }

        terms.sort_by(|a, b| b.weight.total_cmp(&a.weight));
        let mut bound = 0.0;
        for term in terms.iter_mut().rev() {
            bound += term.weight;
            term.bound = bound;
        }
        Ok(Self { index, terms })
    }

    /// Returns the best `count` documents with a keyword, and all that tie with the last of them,
    /// in any order. `among` restricts the documents.
    pub fn best(&self, count: usize, among: Option<&FixedBitSet>) -> Vec<Scored> {
        let mut accumulators = Accumulators::new(self.terms.len());
        let mut best = Vec::new();
        let mut threshold = 0.0;
        let mut prune_at = count;

        for mut window in Window::split(among.unwrap_or(&self.index.live)) {
            let keywords = self.terms.iter().filter(|term| term.is_keyword);
            window.retain_any(keywords.map(|term| &term.postings.documents));
            self.score(window, threshold, &mut accumulators, &mut best);

            if best.len() >= prune_at {
                threshold = keep_best(&mut best, count);
                // With many ties, pruning after each window would take quadratic time.
                prune_at = best.len() + best.len() / 4;
            }
        }
        keep_best(&mut best, count);
        best
    }

    /// Returns the `documents` that have any term and score at least `threshold`, in the order of
    /// their numbers.
    pub fn at_least(&self, threshold: f32, documents: &FixedBitSet) -> Vec<Scored> {
        let mut accumulators = Accumulators::new(self.terms.len());
        let mut scored = Vec::new();
        for window in Window::split(documents) {
            self.score(window, threshold, &mut accumulators, &mut scored);
        }
        scored
    }

    /// Appends the documents of `window` that have any term and reach `threshold` to `scored`.
    fn score(
        &self,
        mut window: Window,
        threshold: f32,
        accumulators: &mut Accumulators,
        scored: &mut Vec<Scored>,
    ) {
        let needed = threshold * (1.0 - ROUNDING_MARGIN);
        let essential = self.terms.iter().take_while(|term| term.bound >= needed);
        window.retain_any(essential.map(|term| &term.postings.documents));

        for term in &self.terms {
            if term.bound < needed && window.intersects(&term.postings.documents) {
                window.retain(|offset| accumulators.scores[offset] + term.bound >= needed);
            }
            if window.intersects(&term.postings.documents) {
                self.add_term(term, &window, accumulators);
            }
        }
        window.retain(|offset| accumulators.scores[offset] >= needed);

        // Sum the remaining documents again, in the order of the query.
        let Accumulators {
            scores, by_term, ..
        } = accumulators;
        for &(offset, _) in by_term.iter().flatten() {
            scores[offset] = 0.0;
        }
        for term_scores in by_term {
            for (offset, score) in term_scores.drain(..) {
                if window.contains(offset) {
                    scores[offset] += score;
                }
            }
        }

        window.offsets().for_each(|offset| {
            let score = std::mem::take(&mut scores[offset]);
            if score >= threshold {
                let number = u32::try_from(window.start + offset).expect("a document number");
                scored.push((number, score));
            }
        });
    }

    /// Adds the score of one term to the documents of `window`.
    fn add_term(&self, term: &WeightedTerm, window: &Window, accumulators: &mut Accumulators) {
        let scores = &mut accumulators.scores[..WINDOW];
        let strengths = &mut accumulators.strengths[..WINDOW];
        let term_scores = &mut accumulators.by_term[term.position];
        window.visit(&term.postings, |offset, strength, occurrences| {
            let (highest, sum) = &mut strengths[offset];
            if *highest == 0.0 {
                term_scores.push((offset, 0.0));
            }
            *highest = highest.max(strength);
            *sum += strength * occurrences as f32;
        });

        let lengths = &self.index.lengths[window.start..];
        let average_length = self.index.total_length as f32 / self.index.count as f32;
        for (offset, score) in term_scores {
            let (highest, sum) = std::mem::take(&mut strengths[*offset]);
            let frequency = sum / highest;
            let length = f32::from(lengths[*offset]) / average_length;
            *score = term.weight * highest * frequency / (frequency + SATURATION * length);
            scores[*offset] += *score;
        }
    }
}

impl Accumulators {
    fn new(terms: usize) -> Self {
        Self {
            scores: vec![0.0; WINDOW],
            strengths: vec![(0.0, 0.0); WINDOW],
            by_term: vec![Vec::new(); terms],
        }
    }
}

/// Keeps the best `count` documents and all that tie with the last of them. Returns the score that
/// another document would need to be kept.
pub fn keep_best(scored: &mut Vec<Scored>, count: usize) -> f32 {
    let threshold = match count {
        0 => f32::INFINITY,
        _ if count > scored.len() => 0.0,
        _ => {
            let (_, last, _) = scored.select_nth_unstable_by(count - 1, |a, b| b.1.total_cmp(&a.1));
            last.1
        }
    };
    scored.retain(|(_, score)| *score >= threshold);
    threshold
}
