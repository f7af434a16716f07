//! Relevance ranking for full-text search.
//!
//! A pattern's score is its BM25 score, in which an inflected form counts for less than the word
//! itself. Patterns learned together tend to be related, so a matching pattern also receives a
//! share of the score of the best other match that cites the same episode. Large patterns neither
//! give nor receive such a share. Every tie is broken by id, so equal replicas return equal
//! results.
//!
//! Stop words affect the order, but are not enough for a match: such a pattern is only returned if
//! it receives that share, or if the query has no other words.

#[cfg(test)]
mod tests;

use std::io;

use consilience_crdt::model::PatternId;
use fixedbitset::FixedBitSet;

use super::bm25::{Scored, Scorer, keep_best};
use crate::search::index::SearchIndex;

/// Share of the score that a pattern receives from the best other match with a common episode.
const EPISODE_BOOST: f32 = 0.6;
/// Episodes cited by more patterns than a long conversation has, such as imports, give no boost.
const EPISODE_SIZE_MAX: usize = 200;
/// Only this many top matches boost other patterns.
const BOOST_SOURCES: usize = 100;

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
        let scorer = Scorer::new(self, question)?;
        let (best_sources, mut matches) = if sources == among {
            let best = scorer.best(count.max(BOOST_SOURCES), among);
            (best.clone(), best)
        } else {
            (
                scorer.best(BOOST_SOURCES, sources),
                scorer.best(count, among),
            )
        };

        // Boosts only raise scores, so any other result needs one that lifts it to this threshold.
        let threshold = keep_best(&mut matches, count);
        let mut boosts = self.boosts(&self.top_k(best_sources, BOOST_SOURCES)?)?;
        if let Some(among) = among {
            boosts.retain(|(number, _)| among.contains(*number as usize));
        }
        let boosted = self.apply_boosts(&scorer, &boosts, threshold);
        matches.retain(|(number, _)| position(&boosted, *number).is_none());
        matches.extend(boosted);

        let mut results = Vec::new();
        for (number, score) in self.top_k(matches, count)? {
            results.extend(self.pattern(number)?.map(|id| (id, score)));
        }
        results.sort_by(|(a, a_score), (b, b_score)| b_score.total_cmp(a_score).then(a.cmp(b)));
        Ok(results)
    }

    /// Returns the boost of each document by the best other source, for each episode they share.
    fn boosts(&self, sources: &[Scored]) -> io::Result<Vec<Scored>> {
        let mut citations = Vec::new();
        for &(source, score) in sources {
            let episodes = self.row(source)?.into_iter().flat_map(|row| row.episodes);
            citations.extend(episodes.map(|episode| (episode, source, score)));
        }
        citations.sort_unstable_by(|a, b| a.0.cmp(&b.0).then(b.2.total_cmp(&a.2)));

        let mut boosts = Vec::new();
        for best_first in citations.chunk_by(|a, b| a.0 == b.0) {
            let citing = self.first_with_episode(best_first[0].0, EPISODE_SIZE_MAX + 1)?;
            if citing.len() > EPISODE_SIZE_MAX {
                continue;
            }
            for number in citing {
                let other = best_first.iter().find(|(_, source, _)| *source != number);
                boosts.extend(other.map(|(_, _, score)| (number, EPISODE_BOOST * score)));
            }
        }
        Ok(boosts)
    }

    /// Adds the highest boost of each document to its score. Returns the documents in the order of
    /// their numbers, without those that have no term of the query, and most below `threshold`.
    fn apply_boosts(&self, scorer: &Scorer, boosts: &[Scored], threshold: f32) -> Vec<Scored> {
        let highest = boosts.iter().map(|(_, boost)| *boost).fold(0.0, f32::max);
        // A sum can be rounded up to the threshold.
        let plain = scorer.at_least(threshold.next_down() - highest, &self.set_of(boosts));

        // Most documents are ruled out, and a set tells that faster than a binary search.
        let remaining = self.set_of(&plain);
        let mut boosted = plain.clone();
        for &(number, boost) in boosts {
            if remaining.contains(number as usize)
                && let Some(index) = position(&plain, number)
            {
                boosted[index].1 = boosted[index].1.max(plain[index].1 + boost);
            }
        }
        boosted
    }

    fn set_of(&self, documents: &[Scored]) -> FixedBitSet {
        let mut set = FixedBitSet::with_capacity(self.lengths.len());
        set.extend(documents.iter().map(|(number, _)| *number as usize));
        set
    }

    /// Returns the top `count` documents, in any order. Ids decide a tie for the last places.
    fn top_k(&self, mut matches: Vec<Scored>, count: usize) -> io::Result<Vec<Scored>> {
        let lowest = keep_best(&mut matches, count);
        if matches.len() > count {
            let tied = matches.extract_if(.., |(_, score)| *score <= lowest);
            let tied: Vec<u32> = tied.map(|(number, _)| number).collect();
            let winners = self.first_by_id(&tied, count - matches.len())?;
            matches.extend(winners.into_iter().map(|number| (number, lowest)));
        }
        Ok(matches)
    }
}

/// Finds a document in a list that is ordered by number.
fn position(documents: &[Scored], number: u32) -> Option<usize> {
    documents
        .binary_search_by_key(&number, |(other, _)| *other)
        .ok()
}
