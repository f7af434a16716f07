//! Ranks memories for a question by words, meaning and time.
//!
//! The full-text score comes from the store. If a [model](crate::semantic) is installed, it is
//! added to the cosine similarity. Memories from the period that the question names get a boost,
//! and of two similar facts about one entity, the newer one goes first. Without a model, a period
//! or such facts, the results and scores are those of the store's full-text search.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use consilience::{Filter, Keywords, Pattern, PatternId, Snapshot, Space};
use jiff::Zoned;

use super::period::Period;
use crate::error::Result;
use crate::graph::matcher::Phrase;
use crate::graph::provenance::date;
use crate::graph::view::{Kind, entity_name, searchable_text, text};
use crate::semantic::{Embeddings, MAX_PATTERNS};
use crate::support::sync::lock;

/// How long a search that a user or an assistant has asked for may embed new memories first.
pub const CATCH_UP_TIME: Duration = Duration::from_secs(2);
/// The minimum number of full-text results that are ranked again.
const TEXT_CANDIDATES: usize = 100;
/// The weight of a full-text score, relative to the cosine similarity.
const TEXT_WEIGHT: f32 = 0.04;
/// Below this cosine similarity, a memory that shares no word with the question is no result.
const MIN_SIMILARITY: f32 = 0.2;
/// The similarity that is assumed for the best full-text match if it has no embedding.
pub const ESTIMATED_SIMILARITY: f32 = 0.7;
/// A memory from the period that the question names gains this fraction of the best score. It thus
/// overtakes comparable matches, but not a clear answer from another time.
pub const PERIOD_BOOST: f32 = 0.5;
/// The least that such a memory gains, which decides if nothing matches well.
pub const MIN_PERIOD_BOOST: f32 = 0.25;
/// Words that make a search an open question.
const QUESTION_WORDS: &str = "anything everything happened how notes what where which who";
/// Only this many top results are checked for newer versions of a fact.
const NEWER_FIRST_WINDOW: usize = 20;
/// A newer fact only overtakes an older one if it has at least this fraction of its score.
const NEWER_MIN_RELATIVE_SCORE: f32 = 0.75;
/// Two facts are similar if they share this fraction of the keywords of the shorter one.
const SIMILAR_MIN_OVERLAP: f32 = 0.4;

/// Searches the memories of one space.
pub struct Searcher {
    space: Space,
    /// Opened on first use. While no model is installed, every search looks for one again.
    embeddings: Mutex<Option<Arc<Embeddings>>>,
}

/// A result of [`Searcher::search`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SearchResult {
    /// The memory, or a pattern that another program wrote.
    pub pattern: Arc<Pattern>,
    /// How well it matches; higher is better. Only comparable within one search.
    pub score: f32,
    /// The cosine similarity to the question, or `None` if the pattern has not been embedded.
    pub similarity: Option<f32>,
    /// Whether full-text search found the pattern.
    pub has_keyword: bool,
}

/// The results of one search, before they are sorted.
#[derive(Default)]
struct Candidates(BTreeMap<PatternId, SearchResult>);

impl Searcher {
    /// Creates a searcher. The model is only loaded when it is needed.
    pub fn new(space: Space) -> Self {
        Self {
            space,
            embeddings: Mutex::default(),
        }
    }

    /// Embeds the memories that have no embedding yet, for at most about `time_limit`, and calls
    /// `progress` with the number done and the total. Does nothing without a model.
    ///
    /// Fails if the model or the space cannot be read. Searches then still match words.
    pub fn embed_missing(
        &self,
        time_limit: Option<Duration>,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<()> {
        match self.embeddings()? {
            Some(embeddings) => embeddings.update(&self.space.snapshot()?, time_limit, progress),
            None => Ok(()),
        }
    }

    /// Loads the model, if there is one. The search handles any error when it tries again.
    pub(crate) fn preload(&self) {
        if let Ok(Some(embeddings)) = self.embeddings() {
            let _ = embeddings.preload();
        }
    }

    /// Embeds new memories for at most about `time_limit`, and returns how many are still missing.
    /// Errors are ignored, because the search still matches words.
    pub(crate) fn catch_up(&self, time_limit: Duration) -> usize {
        let mut missing = 0;
        let progress = &mut |done, total: usize| missing = total.saturating_sub(done);
        let _ = self.embed_missing(Some(time_limit), progress);
        missing
    }

    /// Returns the best `count` patterns for `question` among those that match `filter`.
    ///
    /// Fails if the space cannot be read or the filter is invalid.
    pub fn search(
        &self,
        question: &str,
        count: usize,
        filter: Option<&Filter>,
    ) -> Result<Vec<SearchResult>> {
        let query = || match filter {
            Some(filter) => self.space.query().filter(filter.clone()),
            None => self.space.query(),
        };
        let period = Period::find(question, Zoned::now().date());
        let in_period = match &period {
            Some(period) => self.memories_from(period)?,
            None => Snapshot::default(),
        };
        let topic = match &period {
            Some(period) if !in_period.is_empty() => &period.topic,
            _ => question,
        };

        // The rest of a question such as "where was I in March?" has nothing to match.
        let is_only_time = !in_period.is_empty() && Keywords::new(topic).iter().len() == 0;
        // A question such as "what broke last week?" is answered from that period, whatever the
        // words. A list of keywords still has to match.
        let is_open = is_only_time || is_question(topic);
        let topic = if is_only_time { "" } else { topic };

        let similarities = self.similarities(topic).unwrap_or_default();
        let has_model = !similarities.is_empty();
        let text_weight = if has_model { TEXT_WEIGHT } else { 1.0 };
        let mut candidates = Candidates::default();
        let limit = count.max(TEXT_CANDIDATES);
        let hits = if is_only_time {
            Vec::new()
        } else {
            query().text(topic).limit(limit).run()?
        };
        for hit in hits {
            let result = candidates.entry(Arc::new(hit.pattern));
            result.score = text_weight * hit.score;
            result.has_keyword = true;
        }

        let has_other_sources = has_model || !in_period.is_empty();
        let selected: Option<BTreeSet<PatternId>> = match filter {
            Some(_) if has_other_sources => Some(query().ids()?.into_iter().collect()),
            _ => None,
        };
        let is_selected = |pattern: &Pattern| {
            selected
                .as_ref()
                .is_none_or(|ids| ids.contains(&pattern.id))
        };

        for (pattern, similarity) in similarities {
            let is_match = similarity >= MIN_SIMILARITY
                || candidates.0.contains_key(&pattern.id)
                || is_open && in_period.contains_key(&pattern.id);
            // An entity is only a name and a type, which say less than any of its facts.
            if is_match && is_selected(&pattern) && Kind::of(&pattern) != Some(Kind::Entity) {
                let result = candidates.entry(pattern);
                result.score += similarity.max(0.0);
                result.similarity = Some(similarity);
            }
        }
        if has_model {
            candidates.estimate_missing_similarities();
        }
        let boosted = in_period.values().filter(|pattern| {
            is_selected(pattern) && (is_open || candidates.0.contains_key(&pattern.id))
        });
        let boosted: Vec<&Arc<Pattern>> = boosted.collect();
        candidates.boost(&boosted);

        let mut results: Vec<SearchResult> = candidates.0.into_values().collect();
        results.sort_by(|a, b| b.score.total_cmp(&a.score));
        put_newer_facts_first(&mut results);
        results.truncate(count);
        Ok(results)
    }

    /// Returns the cosine similarity of `text` to each embedded memory. Empty without a model.
    pub(crate) fn similarities(&self, text: &str) -> Result<Vec<(Arc<Pattern>, f32)>> {
        match self.embeddings()? {
            Some(embeddings) if text.contains(char::is_alphanumeric) => {
                embeddings.similarities(&self.space.snapshot()?, text)
            }
            _ => Ok(Vec::new()),
        }
    }

    fn embeddings(&self) -> Result<Option<Arc<Embeddings>>> {
        let mut embeddings = lock(&self.embeddings);
        if embeddings.is_none() {
            *embeddings = Embeddings::open(&self.space)?.map(Arc::new);
        }
        Ok(embeddings.clone())
    }

    /// Returns the facts and relations that are from a period or mention it. Empty if the space is
    /// too large to scan.
    fn memories_from(&self, period: &Period) -> Result<Snapshot> {
        if self.space.len()? > MAX_PATTERNS {
            return Ok(Snapshot::default());
        }
        let mention = period.calendar_words.as_deref().map(Phrase::new);
        let is_from_period = |pattern: &Pattern| {
            // An entity is rewritten whenever a fact is added to it, so its own date means nothing.
            matches!(Kind::of(pattern), Some(Kind::Observation | Kind::Relation))
                && (date(pattern).is_some_and(|date| period.days.contains(&date))
                    || mention
                        .as_ref()
                        .is_some_and(|words| words.occurs_in(&searchable_text(pattern))))
        };

        let mut patterns = self.space.snapshot()?;
        Arc::make_mut(&mut patterns).retain(|_, pattern| is_from_period(pattern));
        Ok(patterns)
    }
}

impl Candidates {
    fn entry(&mut self, pattern: Arc<Pattern>) -> &mut SearchResult {
        self.0.entry(pattern.id.clone()).or_insert(SearchResult {
            pattern,
            score: 0.0,
            similarity: None,
            has_keyword: false,
        })
    }

    /// Lets patterns without an embedding compete, such as those that only have an id. They count
    /// as similar to the question in proportion to their full-text score.
    fn estimate_missing_similarities(&mut self) {
        let text_score =
            |result: &SearchResult| result.score - result.similarity.unwrap_or_default().max(0.0);
        let best = self.0.values().map(text_score).fold(f32::EPSILON, f32::max);
        for result in self.0.values_mut() {
            if result.similarity.is_none() && Kind::of(&result.pattern) != Some(Kind::Entity) {
                result.score += ESTIMATED_SIMILARITY * result.score / best;
            }
        }
    }

    /// Raises the scores of the memories from a period, and adds those that are missing.
    fn boost(&mut self, memories: &[&Arc<Pattern>]) {
        let scores = self.0.values().map(|result| PERIOD_BOOST * result.score);
        let boost = scores.fold(MIN_PERIOD_BOOST, f32::max);
        for pattern in memories {
            self.entry(Arc::clone(pattern)).score += boost;
        }
    }
}

/// Returns whether `text` is an English question or asks for a summary.
fn is_question(text: &str) -> bool {
    let text = text.to_lowercase();
    let mut words = text.split(|c: char| !c.is_alphanumeric());
    words.any(|word| QUESTION_WORDS.split(' ').any(|known| known == word))
}

/// Moves a fact ahead of an older, similar fact about the same entity, which it probably outdates.
fn put_newer_facts_first(results: &mut [SearchResult]) {
    let window = results.len().min(NEWER_FIRST_WINDOW);
    let results = &mut results[..window];
    let age = |pattern: &Pattern| (date(pattern), pattern.last_observed());

    for index in 0..results.len() {
        let SearchResult { pattern, score, .. } = &results[index];
        let score = *score;
        let is_newer_version = |other: &SearchResult| {
            other.score >= NEWER_MIN_RELATIVE_SCORE * score
                && [pattern, &other.pattern].map(|fact| Kind::of(fact))
                    == [Some(Kind::Observation); 2]
                && entity_name(pattern) == entity_name(&other.pattern)
                && age(&other.pattern) > age(pattern)
                && keyword_overlap(text(pattern), text(&other.pattern)) >= SIMILAR_MIN_OVERLAP
        };
        let newest = (index + 1..results.len())
            .filter(|other| is_newer_version(&results[*other]))
            .max_by_key(|other| age(&results[*other].pattern));

        if let Some(newest) = newest {
            results[index..=newest].rotate_right(1);
            results[index].score = score;
        }
    }
}

/// Returns the fraction of the shorter text's keywords that the other text contains.
pub(crate) fn keyword_overlap(a: &str, b: &str) -> f32 {
    let (shorter, longer) = if a.len() <= b.len() { (a, b) } else { (b, a) };
    let keywords = Keywords::new(shorter);
    let to_float = |count: usize| f32::from(u16::try_from(count).unwrap_or(u16::MAX));
    to_float(keywords.found_in(longer).len()) / to_float(keywords.iter().len().max(1))
}
