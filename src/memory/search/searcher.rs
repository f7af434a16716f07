//! Ranks facts for a question by words, meaning and time.
//!
//! The full-text score comes from the store. If a [model](crate::semantic) is installed, the score
//! for meaning is added to it, after both are mapped to a range from 0 to about 1. Facts from the
//! period that the question names get a boost, and of two similar facts about one entity, the newer
//! one goes first. Without a model, a period or such facts, the results and scores are those of the
//! store's full-text search.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use consilience::{Filter, Keywords, Pattern, PatternId, Space};
use foldhash::{HashMap, HashSet};
use itertools::Itertools;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

use super::period::Period;
use crate::error::Result;
use crate::graph::group::{fact_key, merge};
use crate::graph::matcher::Phrase;
use crate::graph::pattern::{
    Kind, entity_name, is_memory, is_statement, searchable_text, statement, text,
};
use crate::graph::provenance::fact_date;
use crate::search::catalog::{Catalog, ContentKey, Entry, Table, content_key, group_by_key};
use crate::search::semantic::{Caller, Comparison, Embeddings, Meaning, ModelDirectory};
use crate::support::lead_in::{excerpt, restore};

/// How long a search that a user or an assistant has asked for may embed new facts first.
pub const CATCH_UP_TIME: Duration = Duration::from_secs(2);
/// The minimum number of candidates that are taken by words, by meaning and by time.
const CANDIDATES: usize = 100;
/// The score of the best full-text match if it has all keywords. An equal meaning scores 1.
const TEXT_WEIGHT: f32 = 1.5;
/// The share of a match that has only a stop word or the start of a word.
const MIN_SHARE: f32 = 0.1;
/// The score for meaning that is assumed for a full match of the words without an embedding.
pub const ESTIMATED_SIMILARITY: f32 = 0.7;
/// Nearly all passages fit into this many characters.
const PASSAGE_CHARS: usize = 400;
/// A fact from the period that the question names gains this fraction of the best score. It thus
/// overtakes comparable matches, but not a clear answer from another time.
const PERIOD_BOOST: f32 = 0.5;
/// The least that such a fact gains, which decides if nothing matches well.
const MIN_PERIOD_BOOST: f32 = 0.25;
/// Words that make a search an open question.
const QUESTION_WORDS: &str = "anything everything happened how notes what where which who";
/// Only this many top results are checked for newer versions of a fact.
const NEWER_FIRST_WINDOW: usize = 20;
/// A newer fact only overtakes an older one if it has at least this fraction of its score.
const NEWER_MIN_RELATIVE_SCORE: f32 = 0.75;
/// Two facts are similar if they share this fraction of the keywords of the shorter one.
const SIMILAR_MIN_OVERLAP: f32 = 0.4;

/// Searches the facts of one space.
pub struct Searcher {
    catalog: Arc<Catalog>,
    /// `None` if the user has no model directory.
    embeddings: Option<Embeddings>,
}

impl fmt::Debug for Searcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Searcher").finish_non_exhaustive()
    }
}

/// A result of [`Searcher::search`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SearchResult {
    /// The fact, or a pattern that another program wrote.
    pub pattern: Arc<Pattern>,
    /// How well it matches; higher is better. Only comparable within one search.
    pub score: f32,
    /// The cosine similarity to the question, or `None` if the pattern has not been embedded.
    pub similarity: Option<f32>,
    /// Whether full-text search found the pattern.
    pub has_keyword: bool,
    pub(crate) meaning: Option<Meaning>,
    passage: Option<Range<usize>>,
    /// Whether the fact is from the period that the question names, or mentions it.
    is_in_period: bool,
}

impl SearchResult {
    pub(crate) fn unranked(pattern: Arc<Pattern>) -> Self {
        Self {
            pattern,
            score: 0.0,
            similarity: None,
            has_keyword: false,
            meaning: None,
            passage: None,
            is_in_period: false,
        }
    }

    /// Returns the passage of a long text that has matched by its meaning, on one line, with an
    /// ellipsis where the text goes on.
    pub fn passage(&self) -> Option<String> {
        let range = self.passage.clone()?;
        let whole = statement(&self.pattern);
        let before = if range.start > 0 { "…" } else { "" };
        let after = if range.end < whole.len() { "…" } else { "" };
        let passage = whole
            .get(range)
            .filter(|passage| passage.len() < whole.len())?;
        let part =
            consilience::excerpt(&[before, passage.trim(), after].concat(), "", PASSAGE_CHARS);
        Some(restore(&whole, &part, PASSAGE_CHARS))
    }

    /// Returns the statement if it has at most `length` characters, and else the part that matches.
    pub fn excerpt(&self, question: &str, length: usize) -> String {
        let whole = statement(&self.pattern);
        let passage = self.passage().filter(|_| whole.chars().count() > length);
        passage.unwrap_or_else(|| excerpt(&whole, question, length))
    }
}

/// Turns patterns into facts: merges duplicates at the position of the first, and drops facts that
/// have lost their text. Conditions on sources, projects and times must be applied before.
pub(crate) fn into_facts(results: impl IntoIterator<Item = SearchResult>) -> Vec<SearchResult> {
    let results = results.into_iter().filter(|result| {
        Kind::of(&result.pattern) != Some(Kind::Observation) || is_memory(&result.pattern)
    });
    let groups = group_by_key(results, |result| {
        fact_key(&result.pattern).map(|(name, text)| [name, text].map(String::from))
    });
    let merged = groups.into_iter().filter_map(|mut group| {
        group[0].pattern = merge(group.iter().map(|result| &result.pattern))?;
        group.into_iter().next()
    });
    merged.collect()
}

/// The results of one search, before they are sorted.
#[derive(Default)]
struct Candidates(BTreeMap<PatternId, SearchResult>);

impl Searcher {
    /// Creates a searcher. The model is only loaded when it is needed.
    pub fn new(space: Space) -> Self {
        let catalog = Arc::new(Catalog::new(space));
        let embeddings =
            ModelDirectory::for_user().map(|models| Embeddings::new(catalog.clone(), models));
        Self {
            catalog,
            embeddings,
        }
    }

    /// Like [`Searcher::search`], but leaves out the entities, which are only a name and a type.
    pub fn search_statements(&self, question: &str, count: usize) -> Result<Vec<SearchResult>> {
        let results = self.search_facts(question, count, None, is_statement)?;
        self.catalog.space().check_complete()?;
        Ok(results)
    }

    /// Returns the best `count` patterns for `question` among those that match `filter`. Patterns
    /// that state the same fact are one result, with the oldest id and all their episodes.
    ///
    /// Fails if the space cannot be read or has lost patterns, or if the filter is invalid.
    pub fn search(
        &self,
        question: &str,
        count: usize,
        filter: Option<&Filter>,
    ) -> Result<Vec<SearchResult>> {
        let results = self.search_readable(question, count, filter)?;
        self.catalog.space().check_complete()?;
        Ok(results)
    }

    /// Like [`Searcher::search`], for callers that show the results before they report a loss.
    #[doc(hidden)]
    pub fn search_readable(
        &self,
        question: &str,
        count: usize,
        filter: Option<&Filter>,
    ) -> Result<Vec<SearchResult>> {
        self.search_facts(question, count, filter, |_| true)
    }

    fn search_facts(
        &self,
        question: &str,
        count: usize,
        filter: Option<&Filter>,
        is_wanted: fn(&Pattern) -> bool,
    ) -> Result<Vec<SearchResult>> {
        let mut limit = count.max(CANDIDATES);
        loop {
            let patterns = self.search_patterns(question, limit, filter)?.into_iter();
            let is_complete = patterns.len() < limit;
            let mut results = into_facts(patterns.filter(|result| is_wanted(&result.pattern)));
            if is_complete || results.len() >= count {
                results.truncate(count);
                return Ok(results);
            }
            limit = limit.saturating_mul(2);
        }
    }

    pub(crate) fn space(&self) -> &Space {
        self.catalog.space()
    }

    /// Returns the current catalog of the space.
    pub(crate) fn table(&self) -> Result<Arc<Table>> {
        self.catalog.current()
    }

    /// Embeds the facts that have no embedding yet, for at most about `time_limit`, and calls
    /// `progress` with the number done and the total. Does nothing without a model.
    ///
    /// Fails if the model or the space cannot be read. Searches then still match words.
    pub fn embed_missing(
        &self,
        time_limit: Option<Duration>,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<()> {
        let Some(embeddings) = &self.embeddings else {
            return Ok(());
        };
        embeddings.update_all(time_limit, Caller::Foreground, progress)?;
        embeddings.preload()
    }

    /// Embeds new facts for at most about `time_limit`. Returns a warning if the next search will
    /// match any facts only by their words, although a model is installed.
    pub(crate) fn catch_up(&self, time_limit: Duration) -> Option<String> {
        let mut missing = 0;
        let progress = &mut |done, total: usize| missing = total.saturating_sub(done);
        match self.embed_missing(Some(time_limit), progress) {
            Err(error) => Some(format!("searching by words only: {error}")),
            Ok(()) => (missing > 0).then(|| format!("some facts ({missing}) are still being indexed, and only matched by their words")),
        }
    }

    /// Like [`Searcher::search`], for callers that filter the patterns before [`into_facts`].
    pub(crate) fn search_patterns(
        &self,
        question: &str,
        count: usize,
        filter: Option<&Filter>,
    ) -> Result<Vec<SearchResult>> {
        let space = self.catalog.space().readable();
        let query = space.query();
        let query = match filter {
            Some(filter) => query.filter(filter.clone()),
            None => query,
        };
        let period = Period::find(question, ZonedDateTime::now().date());
        let table = period.as_ref().map(|_| self.table()).transpose()?;
        let in_period = period
            .as_ref()
            .zip(table.as_ref())
            .map(|(period, table)| from_period(table, period));
        let in_period = in_period.unwrap_or_default();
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

        let mut candidates = Candidates::default();
        let limit = count.max(CANDIDATES);
        if !is_only_time {
            for hit in query.clone().text(topic).limit(limit).run()? {
                let result = candidates.entry(Arc::new(hit.pattern));
                result.score = hit.score;
                result.has_keyword = true;
            }
        }

        let comparison = self.compare(topic);
        let scores = comparison.as_ref().map_or_default(Comparison::scores);
        let comparison = comparison.filter(|_| !scores.is_empty());
        let has_other_sources = comparison.is_some() || !in_period.is_empty();
        let selected = filter
            .filter(|_| has_other_sources)
            .map(|_| query.ids())
            .transpose()?;
        let is_selected = |entry: &Entry| {
            let contains = |ids: &Vec<PatternId>| {
                ids.binary_search_by_key(&entry.id(), PatternId::as_str)
                    .is_ok()
            };
            selected.as_ref().is_none_or(contains)
        };
        let stands_out = |entry: &Entry| {
            let meaning = comparison
                .as_ref()
                .and_then(|comparison| comparison.meaning(entry.key()));
            meaning.is_some_and(|meaning| meaning.evidence.stands_out())
        };

        let dated = most_similar(
            in_period.iter().copied().filter(is_selected),
            &scores,
            limit,
        );
        candidates.add(dated.filter(|entry| is_open || stands_out(entry)))?;
        if let Some(comparison) = &comparison {
            let table = self.table()?;
            let similar = most_similar(table.statements().filter(is_selected), &scores, limit);
            candidates.add(similar.filter(stands_out))?;
            candidates.fuse(topic, comparison);
        }
        candidates.boost(&in_period);

        let mut results: Vec<SearchResult> = candidates.0.into_values().collect();
        results.sort_by(|a, b| b.score.total_cmp(&a.score));
        put_newer_facts_first(&mut results);
        results.truncate(count);
        Ok(results)
    }

    /// Embeds `text` as a query. Returns `None` without a usable model: see [`Self::catch_up`].
    pub(crate) fn compare(&self, text: &str) -> Option<Comparison> {
        let embeddings = self
            .embeddings
            .as_ref()
            .filter(|_| text.contains(char::is_alphanumeric))?;
        embeddings.compare(text).ok()?
    }
}

impl Candidates {
    fn entry(&mut self, pattern: Arc<Pattern>) -> &mut SearchResult {
        self.0
            .entry(pattern.id.clone())
            .or_insert(SearchResult::unranked(pattern))
    }

    fn add<'a>(&mut self, entries: impl Iterator<Item = Entry<'a>>) -> Result<()> {
        for entry in entries {
            if !self.0.contains_key(entry.id())
                && let Some(pattern) = entry.read()?
            {
                self.entry(pattern);
            }
        }
        Ok(())
    }

    /// Rescales the full-text scores, and adds the scores for meaning.
    ///
    /// The best full-text match gets the share of the keywords that it contains, so one common word
    /// does not outweigh the meaning just because no fact has more.
    fn fuse(&mut self, question: &str, comparison: &Comparison) {
        let keywords = Keywords::new(question);
        let by_words = self.0.values().filter(|result| result.has_keyword);
        let factor = by_words
            .max_by(|a, b| a.score.total_cmp(&b.score))
            .map_or(0.0, |best| {
                let words = format!("{} {}", best.pattern.id, searchable_text(&best.pattern));
                share(keywords.found_in(&words).len(), &keywords).max(MIN_SHARE) / best.score
            });

        for result in self.0.values_mut() {
            let words = factor * result.score;
            result.score = TEXT_WEIGHT * words;
            // An entity is only a name and a type, which say less than any of its facts.
            if Kind::of(&result.pattern) == Some(Kind::Entity) {
                continue;
            }
            let Some(meaning) = comparison.meaning(content_key(&result.pattern)) else {
                result.score += ESTIMATED_SIMILARITY * words;
                continue;
            };

            let is_by_meaning = meaning.evidence.stands_out() && meaning.evidence.strength >= words;
            result.passage = is_by_meaning.then(|| meaning.passage.clone());
            result.score += meaning.score;
            result.similarity = Some(meaning.cosine);
            result.meaning = Some(meaning);
        }
    }

    /// Raises the scores of the candidates from a period.
    fn boost(&mut self, in_period: &[Entry]) {
        let ids: HashSet<&str> = in_period.iter().map(|entry| entry.id()).collect();
        for (id, result) in &mut self.0 {
            result.is_in_period = ids.contains(id.as_str());
        }
        boost_period(self.0.values_mut().collect());
    }
}

/// Raises the scores of the results that are from the period that the question names.
pub(super) fn boost_period(results: Vec<&mut SearchResult>) {
    let boosts = results.iter().map(|result| PERIOD_BOOST * result.score);
    let boost = boosts.fold(MIN_PERIOD_BOOST, f32::max);
    for result in results.into_iter().filter(|result| result.is_in_period) {
        result.score += boost;
    }
}

/// Returns the `count` entries with the highest scores. Ties go to the lowest id.
fn most_similar<'a>(
    entries: impl Iterator<Item = Entry<'a>>,
    scores: &HashMap<ContentKey, f32>,
    count: usize,
) -> impl Iterator<Item = Entry<'a>> {
    let ranked = entries.map(|entry| (scores.get(&entry.key()).copied().unwrap_or(0.0), entry));
    let best = ranked.k_smallest_by(count, |(a, first), (b, second)| {
        b.total_cmp(a).then_with(|| first.id().cmp(second.id()))
    });
    best.map(|(_, entry)| entry)
}

/// Returns the facts and relations that are from a period or mention it.
fn from_period<'a>(table: &'a Table, period: &Period) -> Vec<Entry<'a>> {
    let zone = TimeZone::system();
    let words = period.calendar_words.as_deref().unwrap_or_default();
    let phrase = Phrase::new(words);
    // Looking for the longest word first spares tokenizing most texts.
    let longest = words
        .split_whitespace()
        .max_by_key(|word| word.len())
        .map(str::to_ascii_lowercase);
    let mentions = |entry: &Entry| {
        longest.as_ref().is_some_and(|word| {
            let text = [entry.name(), " ", &entry.text()].concat();
            text.to_ascii_lowercase().contains(word) && phrase.occurs_in(&text)
        })
    };

    // An entity is rewritten whenever a fact is added to it, so its own date means nothing.
    let statements = table.statements().filter(|entry| entry.kind().is_some());
    statements
        .filter(|entry| {
            entry
                .date(&zone)
                .is_some_and(|date| period.days.contains(&date))
                || mentions(entry)
        })
        .collect()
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
    let age = |pattern: &Pattern| (fact_date(pattern), pattern.last_observed());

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
    share(keywords.found_in(longer).len(), &keywords)
}

/// Returns `count` as a fraction of the number of keywords.
fn share(count: usize, keywords: &Keywords) -> f32 {
    let to_float = |count: usize| f32::from(u16::try_from(count).unwrap_or(u16::MAX));
    to_float(count) / to_float(keywords.iter().len().max(1))
}
