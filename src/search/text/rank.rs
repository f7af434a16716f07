//! Relevance ranking for full-text search.
//!
//! A pattern's score is its BM25 score, in which an inflected form counts for less than the word
//! itself. Patterns learned together tend to be related, so a matching pattern also receives a
//! share of the score of the best other match that cites the same episode. Every tie is broken by
//! id, so equal replicas return equal results.
//!
//! Stop words affect the order, but are not enough for a match: such a pattern is only returned if
//! it receives that share, or if the query has no other words.

use std::collections::HashMap;
use std::io;

use fixedbitset::FixedBitSet;

use super::words::parse_query;
use crate::model::{Digest, PatternId};
use crate::search::index::SearchIndex;

/// BM25's `k1`: the frequency at which a term has half of its weight, in a text of average length.
/// Lengths are fully normalized, which is `b` = 1.
const SATURATION: f32 = 0.9;
/// Exponent applied to the inverse document frequency, because questions have many common words.
const IDF_EXPONENT: f32 = 1.5;
/// Share of the score that a pattern receives from the best other match with a common episode.
const EPISODE_BOOST: f32 = 0.6;
/// Episodes cited by more patterns than a long conversation has, such as imports, give no boost.
const EPISODE_SIZE_MAX: usize = 200;
/// Only this many top matches boost other patterns.
const BOOST_SOURCES: usize = 100;

/// How each document matches a query, indexed by document number.
struct Scores {
    scores: Vec<f32>,
    /// Whether the document matches more than stop words.
    has_keyword: Vec<bool>,
}

impl SearchIndex {
    /// Returns the top `count` matches for `question`, ordered by descending score and then by id.
    /// Only the documents in `sources` boost others, and only those in `among` are returned.
    pub fn top_matches(
        &self,
        question: &str,
        count: usize,
        sources: Option<&FixedBitSet>,
        among: Option<&FixedBitSet>,
    ) -> io::Result<Vec<(PatternId, f32)>> {
        let mut scores = self.scores(question)?;
        for (number, boost) in self.boosts(scores.matches(sources))? {
            let number = number as usize;
            if scores.scores[number] > 0.0 {
                scores.scores[number] += EPISODE_BOOST * boost;
                scores.has_keyword[number] = true;
            }
        }

        let mut results = Vec::new();
        for (number, score) in self.top_k(scores.matches(among), count)? {
            results.extend(self.pattern(number)?.map(|id| (id, score)));
        }
        results.sort_by(|(a, a_score), (b, b_score)| b_score.total_cmp(a_score).then(a.cmp(b)));
        Ok(results)
    }

    /// Returns, for each document, the best score of another match that shares an episode with it.
    fn boosts(&self, matches: Vec<(u32, f32)>) -> io::Result<HashMap<u32, f32>> {
        let mut by_episode = HashMap::<Digest, Vec<(u32, f32)>>::new();
        for (number, score) in self.top_k(matches, BOOST_SOURCES)? {
            for episode in self.row(number)?.into_iter().flat_map(|row| row.episodes) {
                by_episode.entry(episode).or_default().push((number, score));
            }
        }

        let mut boosts = HashMap::<u32, f32>::new();
        for (episode, best_first) in by_episode {
            let citing = self.with_episode(episode)?;
            if citing.len() > EPISODE_SIZE_MAX {
                continue;
            }
            for number in citing {
                if let Some((_, score)) = best_first.iter().find(|(other, _)| *other != number) {
                    let boost = boosts.entry(number).or_default();
                    *boost = boost.max(*score);
                }
            }
        }
        Ok(boosts)
    }

    /// Scores every document against `question`.
    #[allow(clippy::cast_precision_loss)] // an approximation of the counts is enough
    fn scores(&self, question: &str) -> io::Result<Scores> {
        let terms = parse_query(question);
        let total = self.count as f32;
        let average_length = self.total_length as f32 / total;
        let mut scores = vec![0.0; self.lengths.len()];
        let mut has_keyword = vec![terms.iter().all(|term| term.is_stop_word); scores.len()];

        // For the current term: the highest and the total strength of its occurrences in each
        // document, and the documents that have any.
        let mut strengths = vec![(0.0_f32, 0.0_f32); scores.len()];
        let mut matches = Vec::new();
        for query_term in terms {
            for (factor, term) in &query_term.spellings {
                self.visit(term, |strength, number, occurrences| {
                    let (highest, sum) = &mut strengths[number as usize];
                    if *highest == 0.0 {
                        matches.push(number as usize);
                    }
                    *highest = highest.max(strength * factor);
                    *sum += strength * factor * occurrences as f32;
                })?;
            }
            let with_term = matches.len() as f32;
            let idf = ((total - with_term + 0.5) / (with_term + 0.5)).ln_1p();
            let weight = query_term.weight * idf.powf(IDF_EXPONENT) * (SATURATION + 1.0);

            for number in matches.drain(..) {
                let (highest, sum) = std::mem::take(&mut strengths[number]);
                let frequency = sum / highest;
                let length = f32::from(self.lengths[number]) / average_length;
                scores[number] += weight * highest * frequency / (frequency + SATURATION * length);
                has_keyword[number] |= !query_term.is_stop_word;
            }
        }
        Ok(Scores {
            scores,
            has_keyword,
        })
    }

    /// Returns the top `count` documents by descending score. Ids decide a tie for the last places.
    fn top_k(&self, mut matches: Vec<(u32, f32)>, count: usize) -> io::Result<Vec<(u32, f32)>> {
        let order = |a: &(u32, f32), b: &(u32, f32)| b.1.total_cmp(&a.1);
        if count < matches.len() {
            let (_, cutoff) = *matches.select_nth_unstable_by(count, order).1;
            let tied = matches
                .iter()
                .filter(|(_, score)| score.total_cmp(&cutoff).is_eq());
            let tied: Vec<u32> = tied.map(|(number, _)| *number).collect();

            matches.retain(|(_, score)| *score > cutoff);
            if matches.len() < count {
                let winners = self.first_by_id(&tied, count - matches.len())?;
                matches.extend(winners.into_iter().map(|number| (number, cutoff)));
            }
        }
        matches.sort_unstable_by(order);
        Ok(matches)
    }
}

impl Scores {
    /// Returns the number and score of each match, among all documents or the given ones.
    fn matches(&self, among: Option<&FixedBitSet>) -> Vec<(u32, f32)> {
        let is_match = |(number, score): &(u32, f32)| {
            let number = *number as usize;
            *score > 0.0
                && self.has_keyword[number]
                && among.is_none_or(|among| among.contains(number))
        };
        (0..)
            .zip(self.scores.iter().copied())
            .filter(is_match)
            .collect()
    }
}
