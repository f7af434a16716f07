//! Compares the ranking with an exhaustive one, which scores every text and reads no posting list.

#![allow(clippy::cast_precision_loss)]

#[path = "../../../../../tests/support/seeds.rs"]
mod seeds;

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::SpaceName;
use fastrand::Rng;
use itertools::Itertools;

use super::*;
use crate::search::index::document::Document;
use crate::search::index::runs::Sorter;
use crate::search::index::update::end_of;
use crate::search::text::bm25::{IDF_EXPONENT, SATURATION};
use crate::search::text::words::{QueryTerm, Term, TermKind, parse_query, terms};
use crate::storage::SortedWriter;
use crate::{Observation, Store};

/// Stop words, inflections, prefixes, spellings, pairs and bigrams. Earlier ones are more frequent.
const WORDS: [&str; 24] = [
    "the", "a", "walk", "of", "then", "rain", "walks", "theme", "you", "walking", "rainbow", "dog",
    "müller", "mueller", "tax.go", "tax", "dogs", "東京", "東", "x1", "harbor", "was", "zebra",
    "quay",
];

struct Text {
    id: PatternId,
    episodes: BTreeSet<usize>,
    terms: BTreeMap<Term, usize>,
    length: usize,
}

/// The live texts, by document number.
type Texts = BTreeMap<usize, Text>;

/// Returns up to `most` words. A higher `skew` favors the frequent ones.
fn words(random: &mut Rng, most: usize, skew: usize) -> String {
    (0..=random.usize(..most))
        .map(|_| WORDS[(0..skew).fold(WORDS.len() - 1, |last, _| random.usize(..=last))])
        .join(" ")
}

/// Returns no filter, or some document numbers, including stale ones.
fn filter(random: &mut Rng, numbers: usize) -> Option<FixedBitSet> {
    let percent = random.choice([None, None, Some(3), Some(70)]).unwrap()?;
    Some(
        (0..numbers)
            .filter(|_| random.usize(..100) < percent)
            .collect(),
    )
}

impl Text {
    /// Returns the highest and the total strength of the occurrences of `term`, if there are any.
    fn strengths(&self, term: &QueryTerm) -> Option<(f32, f32)> {
        let (mut highest, mut sum) = (0.0_f32, 0.0);
        for (factor, spelling) in &term.spellings {
            for (word, count) in self
                .terms
                .iter()
                .filter(|(word, _)| word.kind == spelling.kind)
            {
                let strength = spelling.match_strength(&word.text) * factor;
                highest = highest.max(strength);
                sum += strength * *count as f32;
            }
        }
        (highest > 0.0).then_some((highest, sum))
    }
}

/// Returns the score of each text that has a term of `question`, and whether it has a keyword.
fn exhaustive_scores(texts: &Texts, question: &str) -> BTreeMap<usize, (f32, bool)> {
    let query = parse_query(question);
    let total = texts.len() as f32;
    let average_length = texts.values().map(|text| text.length).sum::<usize>() as f32 / total;

    let mut scores = BTreeMap::<_, (f32, bool)>::new();
    for term in &query {
        let matches = texts
            .iter()
            .filter_map(|(number, text)| Some((number, text.strengths(term)?)));
        let matches = matches.collect_vec();
        let with_term = matches.len() as f32;
        let idf = ((total - with_term + 0.5) / (with_term + 0.5)).ln_1p();
        let weight = term.weight * idf.powf(IDF_EXPONENT) * (SATURATION + 1.0);

        for (number, (highest, sum)) in matches {
            let frequency = sum / highest;
            let length = texts[number].length as f32 / average_length;
            let (score, has_keyword) = scores.entry(*number).or_default();
            *score += weight * highest * frequency / (frequency + SATURATION * length);
            *has_keyword |= !term.is_stop_word || query.iter().all(|term| term.is_stop_word);
        }
    }
    scores
}

fn exhaustive_ranking(
    texts: &Texts,
    question: &str,
    sources: Option<&FixedBitSet>,
    among: Option<&FixedBitSet>,
) -> Vec<(PatternId, f32)> {
    let ranked = |scores: &BTreeMap<usize, (f32, bool)>, filter: Option<&FixedBitSet>| {
        scores
            .iter()
            .filter(|(_, (_, has_keyword))| *has_keyword)
            .filter(|(number, _)| filter.is_none_or(|filter| filter.contains(**number)))
            .map(|(number, (score, _))| (&texts[number], *score))
            .sorted_by(|a, b| b.1.total_cmp(&a.1).then(a.0.id.cmp(&b.0.id)))
    };
    let mut scores = exhaustive_scores(texts, question);
    let sources = ranked(&scores, sources).take(BOOST_SOURCES).collect_vec();

    let citations = texts.values().flat_map(|text| &text.episodes).sorted();
    let sizes: BTreeMap<_, _> = citations
        .dedup_with_count()
        .map(|(size, id)| (id, size))
        .collect();
    for (number, (score, has_keyword)) in &mut scores {
        let text = &texts[number];
        let best = sources.iter().find(|(source, _)| {
            let mut common = source.episodes.intersection(&text.episodes);
            source.id != text.id && common.any(|episode| sizes[episode] <= EPISODE_SIZE_MAX)
        });
        if let Some((_, boost)) = best {
            *score += EPISODE_BOOST * boost;
            *has_keyword = true;
        }
    }
    ranked(&scores, among)
        .map(|(text, score)| (text.id.clone(), score))
        .collect()
}

/// Changes an index in several rounds, in memory or in its file, and searches it after each.
fn check(seed: u64) {
    let random = &mut Rng::with_seed(seed);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("index");

    // A saved index needs a position in a log.
    let store = Store::in_memory().unwrap();
    let space = store.space("s").unwrap();
    space
        .observe(Observation::new("p").episodes(["e"]))
        .unwrap();
    let mut pattern = space.get("p").unwrap().unwrap();
    let writer = store.local().unwrap().writer.clone();
    let cursor = end_of(&writer, &SpaceName::new("s").unwrap()).unwrap();
    let fingerprint = writer.reader().fingerprint(cursor.position()).unwrap();

    let mut index = SearchIndex::default();
    index.cursor = Some(cursor);
    let mut texts = Texts::new();
    // Short texts tie, and few episodes exceed the size limit.
    let words_max = random.choice([2, 6, 30]).unwrap();
    let episodes = random.choice([3, 60, 2000]).unwrap();
    for changes in [900, 30, 300] {
        let mut sorter = Sorter::new(None, usize::MAX);
        let ids: BTreeSet<_> = (0..changes).map(|_| random.usize(..1500)).collect();
        for id in ids {
            pattern.id = PatternId::new(&id.to_string()).unwrap();
            index.remove(&pattern.id).unwrap();
            texts.retain(|_, text| text.id != pattern.id);
            if random.usize(..10) == 0 {
                continue;
            }

            let words = words(random, words_max, 2);
            let terms = terms(&format!("{id} {words}"));
            let text = Text {
                id: pattern.id.clone(),
                episodes: (0..random.usize(..3))
                    .map(|_| random.usize(..episodes))
                    .collect(),
                length: 1 + terms
                    .iter()
                    .filter(|term| term.kind == TermKind::Word)
                    .count(),
                terms: (terms.into_iter().sorted().dedup_with_count())
                    .map(|(count, term)| (term, count))
                    .collect(),
            };
            pattern.text = Some(consilience_crdt::model::Text::new(&words).unwrap());
            let names = text.episodes.iter().map(ToString::to_string);
            pattern.episodes = names
                .map(|name| consilience_crdt::model::EpisodeId::new(&name).unwrap())
                .collect();
            texts.insert(index.lengths.len(), text);
            index
                .add(&Document::new(pattern.clone()), &mut sorter)
                .unwrap();
        }

        if random.usize(..3) == 0 {
            index.keep_in_memory(&sorter.finish()).unwrap();
        } else {
            let file = SortedWriter::new(directory.path()).unwrap();
            index
                .save(&sorter.finish(), file, &path, &fingerprint, |_| Ok(()))
                .unwrap();
            index = SearchIndex::open(&path, &writer.reader()).unwrap();
        }

        for _ in 0..8 {
            let skew = random.choice([1, 2, 3]).unwrap();
            let question = words(random, 7, skew);
            let filters = [(); 2].map(|()| filter(random, index.lengths.len()));
            let (sources, among) = (filters[0].as_ref(), filters[random.usize(..2)].as_ref());
            let all = exhaustive_ranking(&texts, &question, sources, among);
            for count in [0, 1, 10, 130, usize::MAX] {
                assert_eq!(
                    index.top_matches(&question, count, sources, among).unwrap(),
                    all[..count.min(all.len())],
                    "CONSILIENCE_SEED={seed}: the best {count} for {question:?}"
                );
            }
        }
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn results_and_scores_equal_those_of_an_exhaustive_ranking() {
    seeds::seeds(8, 8).for_each(check);
}
