//! Relevance ranking for full-text search.
//!
//! A pattern's score is the sum of the IDF weights of the query terms that it matches. Term
//! frequency is ignored and length normalization is weak, because memories are short. Patterns
//! learned together tend to be related, so a matching pattern also receives a share of the score of
//! the best other match that cites the same episode.
//!
//! Stop words affect the order, but are not enough for a match: such a pattern is only returned if
//! it receives that share, or if the query has no other words.

use std::collections::HashMap;
use std::io;

use super::words::parse_query;
use crate::model::PatternId;
use crate::search::index::SearchIndex;

/// Exponent applied to the inverse document frequency of a term.
const IDF_EXPONENT: f32 = 1.5;
/// Exponent applied to the document length, by which the score is divided.
const LENGTH_EXPONENT: f32 = 0.1;
/// Share of the score that a pattern receives from the best other match with a common episode.
const EPISODE_BOOST: f32 = 0.6;
/// Episodes cited by more patterns than this, such as imports, give no boost.
const EPISODE_SIZE_MAX: usize = 50;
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
    /// `among` restricts the search to the given document numbers, in ascending order.
    pub fn top_matches(
        &self,
        question: &str,
        count: usize,
        among: Option<&[u32]>,
    ) -> io::Result<Vec<(PatternId, f32)>> {
        let Scores {
            mut scores,
            has_keyword,
        } = self.scores(question)?;
        if let Some(among) = among {
            let mut among = among.iter().peekable();
            for (number, score) in (0..).zip(&mut scores) {
                if among.next_if_eq(&&number).is_none() {
                    *score = 0.0;
                }
            }
        }

        let direct_matches = (0..)
            .zip(scores.iter().copied())
            .filter(|(number, score)| *score > 0.0 && has_keyword[*number as usize])
            .collect();

        let mut ranked = HashMap::new();
        let mut boosts = HashMap::new();
        for (rank, (number, score)) in top_k(direct_matches, count.max(BOOST_SOURCES))
            .into_iter()
            .enumerate()
        {
            ranked.insert(number, score);
            let row = if rank < BOOST_SOURCES {
                self.row(number)?
            } else {
                None
            };
            for episode in row.into_iter().flat_map(|row| row.episodes) {
                let mut others = self.with_episode(episode)?;
                if others.len() <= EPISODE_SIZE_MAX {
                    others.retain(|other| *other != number && scores[*other as usize] > 0.0);
                    // Sources are visited best first, so the first boost is the highest.
                    for other in others {
                        boosts.entry(other).or_insert(score);
                    }
                }
            }
        }
        for (number, other) in boosts {
            *ranked.entry(number).or_insert(scores[number as usize]) += EPISODE_BOOST * other;
        }
        let ranked = top_k(ranked.into_iter().collect(), usize::MAX);

        // Ties are broken by id, so keep everything that ties with the last result.
        let cutoff = count
            .checked_sub(1)
            .and_then(|last| ranked.get(last))
            .map_or(0.0, |last| last.1);
        let mut results = Vec::new();
        for (number, score) in ranked.into_iter().take_while(|(_, score)| *score >= cutoff) {
            results.extend(self.pattern(number)?.map(|id| (id, score)));
        }
        results.sort_by(|(a, a_score), (b, b_score)| b_score.total_cmp(a_score).then(a.cmp(b)));
        results.truncate(count);
        Ok(results)
    }

    /// Scores every document against `question`.
    fn scores(&self, question: &str) -> io::Result<Scores> {
        let terms = parse_query(question);
        let mut scores = vec![0.0; self.lengths.len()];
        let mut has_keyword = vec![terms.iter().all(|term| term.is_stop_word); scores.len()];
        // For the current term: each document's match strength, and the documents that match.
        let mut match_strength = vec![0.0_f32; scores.len()];
        let mut matches = Vec::new();
        for query_term in terms {
            for (factor, term) in &query_term.spellings {
                self.visit(term, &mut |strength, number| {
                    let strongest = &mut match_strength[number as usize];
                    if *strongest == 0.0 {
                        matches.push(number);
                    }
                    *strongest = strongest.max(strength * factor);
                })?;
            }
            // Inverse document frequency, smoothed as in BM25.
            #[allow(clippy::cast_precision_loss)] // an approximation is enough
            let total = self.count as f32;
            #[allow(clippy::cast_precision_loss)]
            let with_term = matches.len() as f32;
            let idf = (1.0 + (total - with_term + 0.5) / (with_term + 0.5))
                .ln()
                .powf(IDF_EXPONENT);

            for number in matches.drain(..) {
                let strength = std::mem::take(&mut match_strength[number as usize]);
                scores[number as usize] += query_term.weight * idf * strength;
                has_keyword[number as usize] |= !query_term.is_stop_word;
            }
        }

        for (score, length) in scores.iter_mut().zip(&self.lengths) {
            if *score > 0.0 {
                *score /= f32::from(*length).powf(LENGTH_EXPONENT);
            }
        }
        Ok(Scores {
            scores,
            has_keyword,
        })
    }
}

/// Returns the top `count` documents, ordered by descending score and then by number.
fn top_k(mut matches: Vec<(u32, f32)>, count: usize) -> Vec<(u32, f32)> {
    let order = |a: &(u32, f32), b: &(u32, f32)| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0));
    if count < matches.len() {
        // Partial selection avoids sorting documents that are then discarded.
        matches.select_nth_unstable_by(count, order);
        matches.truncate(count);
    }
    matches.sort_unstable_by(order);
    matches
}
