//! Merges the search results of several memories into one ranking.
//!
//! Full-text scores depend on the IDF within each store, so a perfect match in a small memory
//! scores below a poor one in a large memory. The results are therefore scored again on one scale:
//! their meaning, plus the share of the question's keywords that they contain, weighted by IDF
//! among all results. The order within each memory is kept.

use std::collections::BTreeMap;

use consilience::Keywords;

use super::searcher::{ESTIMATED_SIMILARITY, SearchResult, boost_period};
use crate::graph::pattern::{Kind, searchable_text};

/// What containing all keywords adds to the score for meaning. Without a model, the score is then
/// just the share of keywords.
const COVERAGE_WEIGHT: f32 = 1.0 - ESTIMATED_SIMILARITY;

/// Returns the best `count` results of several searches for `question`, each with the index of its
/// list. Ties go to the result that ranks higher in its own list, and then to the earlier list.
///
/// If more than one list has results, their scores are replaced with comparable ones.
pub fn merge_results(
    question: &str,
    mut lists: Vec<Vec<SearchResult>>,
    count: usize,
) -> Vec<(usize, SearchResult)> {
    rescore(question, &mut lists);
    let scored = |list: Vec<SearchResult>| list.into_iter().map(|hit| (hit.score, hit)).collect();
    interleave(lists.into_iter().map(scored))
        .take(count)
        .collect()
}

/// Merges rankings with comparable scores, and returns each item with the index of its list. An
/// item scores at least as much as its successors, and the lists take turns among equal scores.
pub fn interleave<T>(
    lists: impl IntoIterator<Item = Vec<(f32, T)>>,
) -> impl Iterator<Item = (usize, T)> {
    let mut merged = Vec::new();
    for (index, list) in lists.into_iter().enumerate() {
        let mut floor = 0.0;
        for (rank, (score, item)) in list.into_iter().enumerate().rev() {
            floor = score.max(floor);
            merged.push((floor, rank, index, item));
        }
    }
    merged.sort_by(|(a, a_rank, ..), (b, b_rank, ..)| b.total_cmp(a).then(a_rank.cmp(b_rank)));
    merged.into_iter().map(|(_, _, index, item)| (index, item))
}

/// Replaces the scores of several searches with comparable ones, if more than one has results.
pub fn rescore<'a>(question: &str, lists: impl IntoIterator<Item = &'a mut Vec<SearchResult>>) {
    let mut lists: Vec<_> = lists.into_iter().filter(|list| !list.is_empty()).collect();
    if lists.len() < 2 || question.is_empty() {
        return;
    }

    let mut results: Vec<&mut SearchResult> =
        lists.iter_mut().flat_map(|list| list.iter_mut()).collect();
    let has_model = results.iter().any(|result| result.similarity.is_some());
    let texts = results
        .iter()
        .map(|result| searchable_text(&result.pattern));
    let coverages = coverages(question, texts);

    for (result, coverage) in results.iter_mut().zip(coverages) {
        let similarity = match &result.meaning {
            Some(meaning) => meaning.score,
            // As in a single search, an entity ranks below the facts that a model has matched.
            None if has_model && Kind::of(&result.pattern) == Some(Kind::Entity) => 0.0,
            None => ESTIMATED_SIMILARITY * coverage,
        };
        result.score = similarity + COVERAGE_WEIGHT * coverage;
    }
    boost_period(results);

    // Each search has used more evidence than this, so no result may fall behind its successors.
    for list in lists {
        let mut floor = 0.0;
        for result in list.iter_mut().rev() {
            result.score = result.score.max(floor);
            floor = result.score;
        }
    }
}

/// Returns the share of the question's keywords that each text contains, from 0 to 1. Keywords that
/// few of the texts contain weigh more.
fn coverages(question: &str, texts: impl Iterator<Item = String>) -> Vec<f32> {
    let keywords = Keywords::new(question);
    let matches: Vec<Vec<&str>> = texts.map(|text| keywords.found_in(&text)).collect();

    let mut frequencies = BTreeMap::<&str, f32>::new();
    let mut text_count = 0.0;
    for words in &matches {
        text_count += 1.0;
        for word in words {
            *frequencies.entry(word).or_default() += 1.0;
        }
    }
    let idf = |word: &&str| f32::ln_1p(text_count / frequencies[*word]);
    let total = frequencies.keys().map(idf).sum::<f32>().max(f32::EPSILON);

    let coverage = |words: &Vec<&str>| words.iter().map(idf).fold(0.0, |a, b| a + b) / total;
    matches.iter().map(coverage).collect()
}
