//! [`QueryBuilder`]: full-text, vector and hybrid search, and lookups by filter or episode.
//!
//! The `search` module owns the indexes. This module forwards queries to it, and fuses the two
//! rankings of a hybrid query.

mod beliefs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consilience_crdt::model::{Pattern, PatternId};
use itertools::Itertools;

use self::beliefs::{Keep, beliefs_of_hits, nearest_beliefs, sampled_citing, text_digests};
use super::space::Space;
use super::space::parse_ids;
use crate::beliefs::{BeliefSummary, Member};
use crate::deletion::Shows;
use crate::error::{Error, ErrorKind, Result};
use crate::process::{Call, Local};
use crate::search::{Filter, PatternSelection, SearchHit, TextMatch};

/// The minimum number of candidates that a hybrid query requests from each of the two searches.
const CANDIDATES: usize = 100;

/// A query under construction, returned by [`Space::query`].
///
/// [`text`](Self::text) and [`vector`](Self::vector) rank the patterns. With both, the query is a
/// hybrid search that adds the two scores. With neither, the results are ordered by id.
/// [`filter`](Self::filter) and [`citing`](Self::citing) select the patterns, before the
/// [`limit`](Self::limit) applies.
///
/// Blank text and an empty vector are ignored, unless the query has no other criteria: then it
/// returns nothing instead of all patterns.
///
/// While patterns of the space are lost, a query fails with [`ErrorKind::Damaged`], because any of
/// them could be a match. [`Space::iter`] then still yields the others.
#[derive(Clone, Debug)]
#[must_use = "a query does nothing until you call `run`, `ids` or `beliefs`"]
pub struct QueryBuilder<'a> {
    space: &'a Space,
    text: Option<String>,
    vector: Option<Vec<f32>>,
    filters: Vec<Filter>,
    episodes: Vec<String>,
    limit: usize,
}

/// A result of a query. It serializes as `{"pattern": …, "score": …}`, with a
/// [`PlainPattern`](crate::PlainPattern).
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Hit {
    /// The pattern that was found.
    pub pattern: Pattern,
    /// How well it matches; higher is better. This is the cosine similarity in a vector search, and
    /// 0 without text or a vector. Text and hybrid scores are only comparable within one query.
    pub score: f32,
}

/// A result of [`QueryBuilder::beliefs`]. It serializes as `{"belief": …, "score": …}`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BeliefHit {
    /// The belief that was found.
    pub belief: Arc<BeliefSummary>,
    /// The [score](Hit::score) of its best member.
    pub score: f32,
}

/// One of the two rankings of a query.
#[derive(Clone, Copy)]
enum Ranking<'a> {
    Text(&'a str),
    Vector(&'a [f32]),
}

/// Returns this many of the best results of a ranking.
type Search<'a> = &'a dyn Fn(Ranking<'_>, usize) -> Result<Vec<SearchHit>>;

impl Space {
    /// Starts a query. Without further criteria, it returns all patterns.
    ///
    /// ```
    /// # use consilience::{Filter, Metadata, Observation, Store};
    /// # let space = Store::in_memory()?.space("default")?;
    /// let metadata = Metadata::from_json(r#"{"user": "ada"}"#)?;
    /// space.observe(Observation::new("tea").text("Likes green tea.").metadata(&metadata))?;
    ///
    /// let hits = space.query().text("tea").filter(Filter::equals("user", "ada")).limit(10).run()?;
    /// assert_eq!(hits[0].pattern.id, "tea");
    /// # Ok::<(), consilience::Error>(())
    /// ```
    pub fn query(&self) -> QueryBuilder<'_> {
        QueryBuilder {
            space: self,
            text: None,
            vector: None,
            filters: Vec::new(),
            episodes: Vec::new(),
            limit: usize::MAX,
        }
    }
}

impl QueryBuilder<'_> {
    /// Full-text search: ranks the patterns whose label, text or id contains a word of `text`.
    ///
    /// The ranking is BM25.
    /// Case and accents are ignored. Inflected forms of a word score lower than exact matches, and
    /// stop words such as "the", in many languages, carry little weight. They are no match on their
    /// own, unless `text` has no other words. Matches that share an episode raise each other's
    /// score.
    ///
    /// The first search builds an index, which later processes reuse and update.
    pub fn text(mut self, text: impl Into<String>) -> Self {
        self.text = Some(text.into());
        self
    }

    /// Vector search: ranks the patterns by the cosine similarity of their embedding to `vector`.
    ///
    /// The search is exact. It skips embeddings with a different number of dimensions, and fails if
    /// those are all that the space has; see
    /// [`Inspector::dimensions`](crate::Inspector::dimensions). The first search builds or loads an
    /// index, which takes about one byte of memory per dimension for each embedding.
    pub fn vector(mut self, vector: &[f32]) -> Self {
        self.vector = Some(vector.to_vec());
        self
    }

    /// Selects the patterns that cite `episode`. If called again, they must cite every episode.
    pub fn citing(mut self, episode: impl AsRef<str>) -> Self {
        self.episodes.push(episode.as_ref().into());
        self
    }

    /// Selects the patterns that match `filter`. If called again, they must match every filter.
    ///
    /// All conditions use the search index.
    pub fn filter(mut self, filter: Filter) -> Self {
        self.filters.push(filter);
        self
    }

    /// Returns at most `limit` results. By default there is no limit.
    pub fn limit(mut self, limit: usize) -> Self {
        self.limit = limit;
        self
    }

    /// Runs the query and returns the results, best first.
    ///
    /// Fails with [`ErrorKind::Invalid`] if a filter or episode id is invalid, or if the vector
    /// contains a value that is not finite or has another length than all embeddings.
    pub fn run(&self) -> Result<Vec<Hit>> {
        let selection = self.selection()?;
        let hits = if self.is_ranked() {
            self.rank(&|ranking, count| self.search(ranking, count, &selection))?
        } else {
            let patterns = self.list(&selection)?.into_iter();
            patterns.map(|pattern| (pattern, 0.0)).collect()
        };
        let hits = hits.into_iter();
        let hits = hits.map(|(pattern, score)| Hit { pattern, score });
        self.space.if_complete(hits.collect())
    }

    /// Like [`run`](Self::run), but returns only ids. No patterns are read if the query consists of
    /// episodes and equality conditions.
    pub fn ids(&self) -> Result<Vec<PatternId>> {
        let selection = self.selection()?;
        if self.is_ranked() || !selection.filter.indexed_part().is_exact {
            return Ok(self.run()?.into_iter().map(|hit| hit.pattern.id).collect());
        }

        let ids = match self.candidates(&selection)? {
            Some(ids) => ids,
            None => self.space.inspect().ids()?.into_iter().collect(),
        };
        self.space
            .if_complete(ids.into_iter().take(self.limit).collect())
    }

    /// Like [`run`](Self::run), but returns each visible belief once instead of the stored
    /// patterns. Loads the [summaries](crate::Inspector::belief_summaries) of the space.
    pub fn beliefs(&self) -> Result<Vec<BeliefHit>> {
        self.beliefs_where(&|_| true)
    }

    /// Like [`beliefs`](Self::beliefs), for the beliefs that pass `keep`. The limit applies last.
    pub(crate) fn beliefs_where(&self, keep: Keep<'_>) -> Result<Vec<BeliefHit>> {
        let selection = self.selection()?;
        let beliefs = self.space.inspect().belief_summaries()?;
        let citing = sampled_citing(&beliefs, &selection.episodes, self.space)?;
        let is_selected = |member: &Member| {
            selection.includes(member)
                || citing.contains(&member.id) && selection.filter.matches(member)
        };
        if !self.is_ranked() {
            let selected = beliefs
                .iter()
                .filter(|belief| keep(belief) && belief.members.iter().any(is_selected));
            let hits = selected
                .cloned()
                .map(|belief| BeliefHit { belief, score: 0.0 });
            return Ok(hits.take(self.limit).collect());
        }

        let hits = self.rank(&|ranking, count| match ranking {
            Ranking::Text(text) => {
                let top = |count| self.text_matches(text, count, &selection);
                beliefs_of_hits(&beliefs, count, &is_selected, keep, top)
            }
            Ranking::Vector(vector) => {
                let members = beliefs.iter().flat_map(|belief| &belief.members);
                let embeddings = members.filter_map(|member| member.embedding.as_ref());
                check_dimensions(vector, embeddings.map(Vec::len))?;
                nearest_beliefs(&beliefs, vector, count, &is_selected, keep)
            }
        })?;
        let hits = hits.into_iter().filter_map(|(pattern, score)| {
            let belief = beliefs.get(pattern.id.as_str())?.clone();
            Some(BeliefHit { belief, score })
        });
        self.space.if_complete(hits.collect())
    }

    fn selection(&self) -> Result<PatternSelection> {
        let filter = Filter::all(self.filters.iter().cloned());
        filter.check()?;
        Ok(PatternSelection {
            filter,
            episodes: parse_ids(&self.episodes)?,
        })
    }

    /// Whether the query is a search, as opposed to a listing by id.
    fn is_ranked(&self) -> bool {
        let text = self.text.as_deref();
        let vector = self.vector.as_deref();
        if self.filters.is_empty() && self.episodes.is_empty() {
            return text.is_some() || vector.is_some();
        }
        text.is_some_and(|text| !text.trim().is_empty())
            || vector.is_some_and(|vector| !vector.is_empty())
    }

    fn rank(&self, search: Search<'_>) -> Result<Vec<SearchHit>> {
        let text = self.text.as_deref().unwrap_or_default();
        let vector = self.vector.as_deref().unwrap_or_default();
        if vector.is_empty() {
            return search(Ranking::Text(text), self.limit);
        }
        if text.trim().is_empty() {
            return search(Ranking::Vector(vector), self.limit);
        }

        let count = self.limit.max(CANDIDATES);
        let text_hits = search(Ranking::Text(text), count)?;
        let vector_hits = search(Ranking::Vector(vector), count)?;
        let mut hits = fuse(text_hits, vector_hits);
        hits.truncate(self.limit);
        Ok(hits)
    }

    /// Returns the best `count` selected patterns of one ranking.
    fn search(
        &self,
        ranking: Ranking<'_>,
        count: usize,
        selection: &PatternSelection,
    ) -> Result<Vec<SearchHit>> {
        let hits = self.space.call(|space| match ranking {
            Ranking::Text(text) => Call::search(space, text.into(), count, selection.clone()),
            Ranking::Vector(vector) => {
                Call::similar(space, vector.to_vec(), count, selection.clone())
            }
        })?;
        if let Ranking::Vector(vector) = ranking
            && hits.is_empty()
        {
            check_dimensions(vector, self.space.inspect().dimensions()?.into_keys())?;
        }
        Ok(hits)
    }

    /// Like [`Self::search`] by text, without reading the patterns if that is possible.
    fn text_matches(
        &self,
        text: &str,
        count: usize,
        selection: &PatternSelection,
    ) -> Result<Vec<TextMatch>> {
        let read = |local: &Local| {
            local
                .search
                .text_matches(&self.space.name, text, count, selection)
        };
        if let Some(matches) = self.space.read_locally(Shows::state, read) {
            return matches;
        }

        let hits = self
            .search(Ranking::Text(text), count, selection)?
            .into_iter();
        let matches = hits.map(|(pattern, score)| TextMatch {
            texts: text_digests(&pattern),
            id: pattern.id,
            score,
        });
        Ok(matches.collect())
    }

    /// Returns the selected patterns with the lowest ids, in order.
    fn list(&self, selection: &PatternSelection) -> Result<Vec<Pattern>> {
        let Some(candidates) = self.candidates(selection)? else {
            return self.scan(selection);
        };

        let mut patterns = Vec::new();
        for id in candidates {
            if patterns.len() == self.limit {
                break;
            }
            match self.space.find(&id) {
                Ok(pattern) => {
                    patterns.extend(pattern.filter(|pattern| selection.includes(pattern)));
                }
                Err(error) if error.kind() == ErrorKind::Damaged => {}
                Err(error) => return Err(error),
            }
        }
        Ok(patterns)
    }

    /// Like [`Self::list`], but scans the whole space, because iteration is not in id order.
    fn scan(&self, selection: &PatternSelection) -> Result<Vec<Pattern>> {
        let mut patterns = BTreeMap::new();
        for pattern in &self.space.readable() {
            let pattern = pattern?;
            if selection.includes(&pattern) {
                patterns.insert(pattern.id.clone(), pattern);
            }
            if patterns.len() > self.limit {
                patterns.pop_last();
            }
        }
        Ok(patterns.into_values().collect())
    }

    /// Returns the ids of a superset of `selection`, or `None` if the space has to be scanned.
    fn candidates(&self, selection: &PatternSelection) -> Result<Option<BTreeSet<PatternId>>> {
        if !selection.filter.indexed_part().is_exact {
            let ids: Option<Vec<PatternId>> = self
                .space
                .call(|space| Call::candidates(space, selection.clone()))?;
            if let Some(ids) = ids {
                return Ok(Some(ids.into_iter().collect()));
            }
        }

        let mut lookups: Vec<Vec<PatternId>> = Vec::new();
        for episode in &selection.episodes {
            lookups.push(
                self.space
                    .call(|space| Call::citing(space, episode.clone()))?,
            );
        }
        if let Some(fields) = selection.filter.indexed_part().fields {
            lookups.push(self.space.call(|space| Call::matching(space, fields))?);
        }

        let sets = lookups.into_iter().map(BTreeSet::from_iter);
        Ok(sets.reduce(|a, b| &a & &b))
    }
}

/// Fails if a space has embeddings with these `lengths`, and `vector` can be compared with none.
fn check_dimensions(vector: &[f32], lengths: impl Iterator<Item = usize>) -> Result<()> {
    let mut others = BTreeSet::new();
    for length in lengths {
        if length == vector.len() {
            return Ok(());
        }
        others.insert(length);
    }
    if others.is_empty() {
        return Ok(());
    }

    let message = format!(
        "this vector has {} dimensions, but the embeddings in this space have {}",
        vector.len(),
        others.iter().join(" or ")
    );
    Err(Error::new(ErrorKind::Invalid, message))
}

/// Fuses two rankings by adding their normalized scores. Text scores are divided by the top score.
/// Cosines are reduced by the cosine at rank [`CANDIDATES`] (or of the last hit, if there are
/// fewer), and clamped at 0. Ties keep the order of the vector ranking.
fn fuse(text_hits: Vec<SearchHit>, vector_hits: Vec<SearchHit>) -> Vec<SearchHit> {
    let best_score = text_hits.first().map_or(1.0, |(_, score)| *score);
    let baseline = vector_hits
        .get(CANDIDATES - 1)
        .or(vector_hits.last())
        .map_or(0.0, |(_, cosine)| *cosine);
    let vector_ranks: BTreeMap<PatternId, usize> = vector_hits
        .iter()
        .enumerate()
        .map(|(rank, (pattern, _))| (pattern.id.clone(), rank))
        .collect();
    let text_scores = text_hits
        .into_iter()
        .map(|(pattern, score)| (pattern, score / best_score));
    let vector_scores = vector_hits
        .into_iter()
        .map(|(pattern, cosine)| (pattern, (cosine - baseline).max(0.0)));

    let mut fused = BTreeMap::<PatternId, SearchHit>::new();
    for (pattern, score) in text_scores.chain(vector_scores) {
        fused.entry(pattern.id.clone()).or_insert((pattern, 0.0)).1 += score;
    }

    let mut ranked: Vec<SearchHit> = fused.into_values().collect();
    let vector_rank = |pattern: &Pattern| *vector_ranks.get(&pattern.id).unwrap_or(&usize::MAX);
    ranked.sort_by(|(a, a_score), (b, b_score)| {
        b_score
            .total_cmp(a_score)
            .then_with(|| vector_rank(a).cmp(&vector_rank(b)))
    });
    ranked
}
