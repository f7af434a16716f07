//! The `Space` class, with its iterator and feeds.
//!
//! Each method converts its arguments, then calls the library with the GIL released. Handles are
//! reopened on first use after a fork.

mod batch;
mod dimensions;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};

use consilience::{Cursor, Error, ErrorKind, Filter, Hit, QueryBuilder};
use consilience_memory::Memory;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyKeyError;
use pyo3::prelude::*;
use pyo3::types::PyDict;

use self::batch::Batch;
pub use self::dimensions::DimensionCheck;
use crate::calls::{detached, seconds, wait, write};
use crate::changes::Watch;
use crate::errors::{invalid, not_found, raise, report_erasure};
use crate::observation::Observation;
use crate::pattern::{Belief, Id, PastChange, Pattern, ids, read_filter, read_metadata, texts};
use crate::process::{PerProcess, lock};
use crate::store::Store;
use crate::vector;

/// A named set of patterns that is replicated as a unit.
#[pyclass(frozen, mapping, module = "consilience")]
pub struct Space {
    store: Py<Store>,
    /// The name of the space.
    #[pyo3(get)]
    name: String,
    /// Empty until the space exists. Reads do not create it, because spaces are limited.
    handle: PerProcess<Arc<OnceLock<consilience::Space>>>,
}

impl Space {
    pub fn new(store: Py<Store>, name: &str) -> PyResult<Self> {
        let space = Self {
            store,
            name: name.into(),
            handle: PerProcess::new(Arc::default()),
        };
        space.existing()?;
        Ok(space)
    }

    /// Returns the handle, unless the space does not exist yet.
    fn existing(&self) -> PyResult<Option<consilience::Space>> {
        let cell = self.handle.get(|| Ok(Arc::default()))?;
        if cell.get().is_none() {
            let store = self.store.get().get()?;
            let found = detached(|| match store.existing_space(&self.name) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    // The reads of a space that may have been lost must fail, which takes a handle.
                    let may_be_lost = store.maintenance().may_lack_spaces()?;
                    may_be_lost.then(|| store.space(&self.name)).transpose()
                }
                space => space.map(Some),
            })?;
            drop(found.map(|space| cell.set(space)));
        }
        Ok(cell.get().cloned())
    }

    /// Returns the handle, creating the space if necessary.
    fn get(&self) -> PyResult<consilience::Space> {
        if let Some(space) = self.existing()? {
            return Ok(space);
        }
        let store = self.store.get().get()?;
        detached(|| store.space(&self.name))
    }

    /// Returns the handle for an erasure, which has missed if the space does not exist.
    fn to_erase(&self) -> PyResult<consilience::Space> {
        let why = || format!("space {:?} has never held anything on this node", self.name);
        self.existing()?.ok_or_else(|| not_found(why()))
    }

    /// Runs a fast call that may add something, and so creates the space.
    fn add<T: Send>(
        &self,
        call: impl FnOnce(&consilience::Space) -> Result<T, Error> + Send,
    ) -> PyResult<T> {
        let space = self.get()?;
        detached(move || call(&space))
    }

    /// Runs a fast call that reads or removes. Without a space, returns the default value.
    fn call<T: Default + Send>(
        &self,
        call: impl FnOnce(&consilience::Space) -> Result<T, Error> + Send,
    ) -> PyResult<T> {
        match self.existing()? {
            Some(space) => detached(move || call(&space)),
            None => Ok(T::default()),
        }
    }

    fn check_dimensions(&self, dimensions: impl Into<BTreeSet<usize>>) -> PyResult<()> {
        let check = &self.store.get().dimensions;
        check.check(&self.get()?, dimensions.into())
    }

    /// Runs a search, which warns if it skips some embeddings for their length.
    fn ranked(
        &self,
        words: String,
        vector: Vec<f32>,
        mut filters: Vec<Filter>,
        count: usize,
    ) -> PyResult<Vec<(Pattern, f32)>> {
        if words.trim().is_empty() && vector.is_empty() {
            // With a filter, the query would list the matching patterns.
            filters.clear();
        }
        let dimensions = vector.len();
        let hits = self.wait(move |space| {
            let query = filtered_query(space, filters);
            query.text(words).vector(&vector).limit(count).run()
        })?;
        if !hits.is_empty() {
            self.check_dimensions([dimensions])?;
        }
        let scored = |hit: Hit| (hit.pattern.into(), hit.score);
        Ok(hits.into_iter().map(scored).collect())
    }

    fn write_batch(&self, batch: Batch) -> PyResult<usize> {
        self.check_dimensions(batch.dimensions)?;
        let space = self.get()?;
        write(move || space.observe_all(batch.observations))
    }

    /// Like [`Space::call`], for slow calls that Ctrl-C should interrupt. See [`wait`].
    fn wait<T: Default + Send + 'static>(
        &self,
        call: impl FnOnce(&consilience::Space) -> Result<T, Error> + Send + 'static,
    ) -> PyResult<T> {
        match self.existing()? {
            Some(space) => wait(move || call(&space)),
            None => Ok(T::default()),
        }
    }

    /// Like [`Space::call`], for a removal that may be slow. See [`write`].
    fn remove_many(
        &self,
        remove: impl FnOnce(&consilience::Space) -> Result<usize, Error> + Send + 'static,
    ) -> PyResult<usize> {
        match self.existing()? {
            Some(space) => write(move || remove(&space)),
            None => Ok(0),
        }
    }
}

#[pymethods]
impl Space {
    /// Records an observation of a pattern. The write is durable when this returns. All arguments
    /// except the id are optional; see `Observation`.
    #[pyo3(signature = (pattern, **fields),
           text_signature = "($self, pattern, *, text=None, episodes=None, label=None, embedding=None, \
                             confidence=None, strength=None, weight=None, at=None, int8=False, metadata=None)")]
    fn observe(&self, py: Python, pattern: Id, fields: Option<&Bound<PyDict>>) -> PyResult<()> {
        let object = py.get_type::<Observation>().call((pattern.0,), fields)?;
        let row = object.cast::<Observation>()?.get();
        self.check_dimensions([row.dimensions])?;
        self.add(|space| space.observe(row.observation.clone()))
    }

    /// Records several observations atomically: a crash leaves all of them or none, and an error
    /// changes nothing. Returns how many contained something new. This is much faster than calling
    /// `observe` for each.
    ///
    /// Each is an `Observation`, or a `dict` with an "id" and the arguments of `observe`.
    fn observe_all(&self, observations: &Bound<PyAny>) -> PyResult<usize> {
        self.write_batch(Batch::from_rows(observations)?)
    }

    /// Like `observe_all` for columns of equal length, which is the fastest way to write.
    /// `embeddings` is a matrix with a row for each id, and `metadata` has a `dict` for each.
    #[pyo3(signature = (ids, *, texts=None, embeddings=None, metadata=None))]
    fn observe_columns(
        &self,
        ids: &Bound<PyAny>,
        texts: Option<&Bound<PyAny>>,
        embeddings: Option<&Bound<PyAny>>,
        metadata: Option<&Bound<PyAny>>,
    ) -> PyResult<usize> {
        self.write_batch(Batch::from_columns(ids, texts, embeddings, metadata)?)
    }

    /// Returns a feed for an engine that reports all its patterns after each run. Only changes are
    /// stored, and manually removed patterns are not restored.
    fn feed(slf: &Bound<Self>, engine: String) -> PyResult<Feed> {
        let feed = slf.get().add(|space| space.feed(&engine))?;
        Ok(Feed {
            handle: PerProcess::new(feed),
            space: slf.clone().unbind(),
            engine,
        })
    }

    /// Adds episodes to a pattern, and changes nothing else. They survive a concurrent removal on
    /// another node, even if the pattern already cites them.
    fn cite(&self, pattern: Id, episodes: &Bound<PyAny>) -> PyResult<()> {
        let episodes = ids::<String>(episodes, "episodes")?;
        self.add(|space| space.cite(pattern, episodes))
    }

    /// Removes episodes from a pattern. Returns whether any were removed.
    fn retract(&self, pattern: Id, episodes: &Bound<PyAny>) -> PyResult<bool> {
        let episodes = ids::<String>(episodes, "episodes")?;
        self.call(|space| space.retract(pattern, episodes))
    }

    /// Removes a pattern. Returns whether it existed.
    fn remove(&self, pattern: Id) -> PyResult<bool> {
        self.call(|space| space.remove(pattern))
    }

    /// Removes several patterns at once. Returns how many existed.
    fn remove_all(&self, patterns: &Bound<PyAny>) -> PyResult<usize> {
        let patterns = ids::<Id>(patterns, "patterns")?;
        self.remove_many(|space| space.remove_all(patterns))
    }

    /// Removes patterns and erases them from the disks of all nodes, for example because they
    /// contain a password. A fact is erased as by `Memory.erase`, with its copies and pin.
    ///
    /// Waits up to `timeout` seconds for connected nodes, and returns whether all nodes have
    /// finished. The others erase the patterns when they reconnect. Also returns `False` if a
    /// concurrent write has restored one of the patterns.
    ///
    /// Ends with `NotFoundError` if this node has no trace of an id in this space. The other nodes
    /// still get the request, unless this node lacks the space. Repeating an erasure that has found
    /// its patterns succeeds.
    #[pyo3(signature = (patterns, timeout=60.0))]
    fn erase(&self, patterns: &Bound<PyAny>, timeout: f64) -> PyResult<bool> {
        let patterns = ids::<Id>(patterns, "patterns")?;
        let timeout = seconds(timeout)?;
        let store = self.store.get().get()?;
        let space = self.to_erase()?;
        let (erased, miss) = wait(move || {
            let (ids, miss) = space.inspect().find_to_erase(patterns)?;
            let erased = Memory::new(space).erase_patterns(texts(ids), &store, timeout)?;
            Ok::<_, consilience_memory::Error>((erased, miss))
        })?;
        let is_complete = report_erasure(&erased)?;
        miss.map_or(Ok(is_complete), |miss| Err(raise(miss)))
    }

    /// Erases everything that the space has held from the disks of all nodes, for example to delete
    /// a user. That includes what was removed or forgotten earlier, and the pins of its facts.
    /// Warns about each file that a fact was imported from.
    ///
    /// Waits up to `timeout` seconds for connected nodes, and returns whether all nodes have
    /// finished. A node cannot finish while it is away, has paused the space or writes to it, so
    /// repeat the call until it returns `True`. Machines that sync only through a remote do not
    /// count: they erase the space when they sync.
    ///
    /// Raises `NotFoundError` if the space has never held anything on this machine.
    #[pyo3(signature = (timeout=60.0))]
    fn erase_all(&self, timeout: f64) -> PyResult<bool> {
        let timeout = seconds(timeout)?;
        let store = self.store.get().get()?;
        let space = self.to_erase()?;
        let erased = wait(move || Memory::new(space).erase_all(&store, timeout))?;
        report_erasure(&erased)
    }

    /// Removes patterns in a way that `bring_back` can undo for 90 days. `by` records who removed
    /// them. Returns how many existed.
    ///
    /// Raises `InvalidError`, and removes nothing, if a pattern has too many episodes to keep (more
    /// than about 65,400).
    fn forget(&self, patterns: &Bound<PyAny>, by: String) -> PyResult<usize> {
        let patterns = ids::<Id>(patterns, "patterns")?;
        self.remove_many(move |space| space.trash().put(patterns, &by))
    }

    /// Returns the patterns that `forget` removed on any node in the last 90 days, newest first.
    fn forgotten(&self) -> PyResult<Vec<Pattern>> {
        let tombstones = self.wait(|space| space.trash().list())?;
        Ok(tombstones
            .into_iter()
            .map(|tombstone| Pattern::from(tombstone.pattern))
            .collect())
    }

    /// Restores a pattern that `forget` removed. Returns whether there was such a pattern.
    fn bring_back(&self, pattern: Id) -> PyResult<bool> {
        self.call(|space| space.trash().restore(pattern))
    }

    /// Returns the pattern, or `default` if there is none.
    #[pyo3(name = "get", signature = (pattern, default=None))]
    fn get_or(&self, py: Python, pattern: Id, default: Option<Py<PyAny>>) -> PyResult<Py<PyAny>> {
        match self.call(|space| space.get(pattern))? {
            Some(pattern) => Pattern::from(pattern).into_py_any(py),
            None => default.into_py_any(py),
        }
    }

    fn __getitem__(&self, pattern: Id) -> PyResult<Pattern> {
        self.call(|space| space.get(&pattern))?
            .map(Pattern::from)
            .ok_or_else(|| PyKeyError::new_err(pattern.0))
    }

    fn __contains__(&self, pattern: Id) -> PyResult<bool> {
        Ok(self.call(|space| space.get(pattern))?.is_some())
    }

    fn __len__(&self) -> PyResult<usize> {
        self.wait(consilience::Space::len)
    }

    /// Iterates over all patterns.
    fn __iter__(&self) -> PyResult<Patterns> {
        let patterns = self.existing()?.map(|space| space.iter());
        let handle = PerProcess::new(Arc::new(Mutex::new(patterns)));
        Ok(Patterns {
            handle,
            page: Mutex::default(),
        })
    }

    /// The ids of all patterns.
    fn ids(&self) -> PyResult<Vec<String>> {
        self.wait(|space| space.inspect().ids()).map(texts)
    }

    /// Returns the ids of all patterns with an embedding, and a read-only numpy array with one row
    /// per id. `dimensions` is required if the embeddings differ in length.
    #[pyo3(signature = (dimensions=None))]
    fn vectors(&self, py: Python, dimensions: Option<usize>) -> PyResult<Py<PyAny>> {
        let length = dimensions.map_or_else(|| self.wait(first_dimensions), Ok)?;
        let matrix = self.wait(move |space| space.inspect().embeddings(length))?;
        if dimensions.is_none() && length > 0 && matrix.skipped > 0 {
            let lengths = self.wait(|space| space.inspect().dimensions())?;
            let choices = texts(lengths.keys()).join(" or ");
            return Err(invalid(format!(
                "the embeddings differ in length: set `dimensions` to {choices}"
            )));
        }

        (texts(matrix.ids), vector::rows(py, matrix.values, length)?).into_py_any(py)
    }

    /// Returns the patterns that match `metadata` and `filter`, ordered by id. At least one of the
    /// two is required.
    ///
    /// `metadata` lists fields that a pattern's metadata must have, with equal values. An operator
    /// in it is an error. `filter` is a `dict` of conditions, all of which must hold:
    ///
    /// - `"user": "ada"`: the field equals a string, number, boolean or `None`.
    /// - `"tags": {"$in": ["a", "b"]}`: the field equals one of the values.
    /// - `"year": {"$gte": 2020, "$lt": 2024}`: the field is within a range of numbers or strings.
    ///   `$gt` and `$lte` work too.
    /// - `"$observed": {"$gte": time}`: `Pattern.last_observed`, which is in whole milliseconds, is
    ///   within a range. A bound is a `datetime` or a string such as "2026-01-01T00:00:00Z".
    /// - `"$confidence": {"$gte": 0.8}`: the mean confidence is within a range.
    /// - `"user": {"$ne": "ada"}`, `"tags": {"$nin": ["a"]}`, `"$not": filter`: negations, which
    ///   also match if the field is missing. `"user": {"$exists": True}` tests for the field.
    /// - `"$.author.name": "ada"`: a nested field. Any other key is taken literally, but a
    ///   leading `$` must be doubled.
    /// - `"$and": [filter, ...]`, `"$or": [filter, ...]`: all, or any, of the filters match.
    ///
    /// In both arguments, a metadata field that holds a list matches if any of its elements does. A
    /// malformed filter raises `InvalidError`.
    #[pyo3(signature = (metadata=None, *, filter=None))]
    fn matching(
        &self,
        metadata: Option<&Bound<PyAny>>,
        filter: Option<&Bound<PyAny>>,
    ) -> PyResult<Vec<Pattern>> {
        let filters = read_filters(metadata, filter)?;
        if filters.is_empty() {
            return Err(invalid("matching needs `metadata` or `filter`"));
        }
        self.wait(move |space| {
            let hits = filtered_query(space, filters).run()?.into_iter();
            Ok(hits.map(|hit| Pattern::from(hit.pattern)).collect())
        })
    }

    /// Vector search. Returns the patterns most similar to `vector`, best first, each with its
    /// cosine similarity. `metadata` and `filter` select patterns as in `matching`, before `count`
    /// applies. The search is exact, and skips embeddings with a different number of dimensions.
    /// Raises `InvalidError` if those are all that the space has.
    #[pyo3(signature = (vector, count=10, *, metadata=None, filter=None))]
    fn similar(
        &self,
        vector: &Bound<PyAny>,
        count: usize,
        metadata: Option<&Bound<PyAny>>,
        filter: Option<&Bound<PyAny>>,
    ) -> PyResult<Vec<(Pattern, f32)>> {
        let vector = vector::read(vector)?;
        let filters = read_filters(metadata, filter)?;
        if vector.is_empty() {
            return Err(invalid("this vector has 0 dimensions"));
        }
        self.ranked(String::new(), vector, filters, count)
    }

    /// Full-text search. Returns the most relevant patterns, each with its score. If `vector` is an
    /// embedding of the query, patterns with similar embeddings are found too. `metadata` and
    /// `filter` select patterns as in `matching`, before `count` applies.
    ///
    /// A blank query without a vector finds nothing, even with a filter. Raises `InvalidError` if
    /// the space has embeddings, but none with the dimensions of `vector`.
    #[pyo3(signature = (words, count=10, *, vector=None, metadata=None, filter=None))]
    fn search(
        &self,
        words: String,
        count: usize,
        vector: Option<&Bound<PyAny>>,
        metadata: Option<&Bound<PyAny>>,
        filter: Option<&Bound<PyAny>>,
    ) -> PyResult<Vec<(Pattern, f32)>> {
        let vector = vector.map(vector::read).transpose()?.unwrap_or_default();
        let filters = read_filters(metadata, filter)?;
        self.ranked(words, vector, filters, count)
    }

    /// The ids of the patterns that cite an episode.
    fn citing(&self, episode: String) -> PyResult<Vec<String>> {
        self.wait(move |space| space.query().citing(episode).ids())
            .map(texts)
    }

    /// The known changes of a pattern, oldest first.
    fn history(&self, pattern: Id) -> PyResult<Vec<PastChange>> {
        let changes = self.wait(|space| space.inspect().history(pattern))?;
        Ok(changes.into_iter().map(PastChange::from).collect())
    }

    /// Returns the beliefs, ordered by id. A belief is a group of patterns whose embeddings have a
    /// cosine similarity of at least `belief_threshold()` with its first member, combined into one
    /// pattern. A pattern without an embedding forms a belief by itself.
    ///
    /// A belief keeps its id when evidence is added, and is identical on all nodes that have the
    /// same patterns and threshold. The first call reads every pattern.
    fn current_beliefs(&self, py: Python) -> PyResult<Vec<Belief>> {
        let beliefs = self.wait(|space| space.current_beliefs().map(Some))?;
        beliefs
            .iter()
            .flat_map(|beliefs| beliefs.iter())
            .map(|belief| Belief::new(py, belief))
            .collect()
    }

    /// The minimum cosine similarity at which two patterns of this space have the same meaning. It
    /// is 0.85 unless a node has set it.
    fn belief_threshold(&self) -> PyResult<f64> {
        let existing = self.existing()?;
        wait(move || {
            let empty = || consilience::Store::in_memory()?.space("empty");
            existing
                .map_or_else(empty, Ok)?
                .inspect()
                .belief_threshold()
        })
    }

    /// Sets the threshold for beliefs, feeds and tombstones on all nodes. Of concurrent values, the
    /// highest wins. Raises `InvalidError` unless `cosine` is between 0.5 and 0.99.
    ///
    /// Choose a value above the cosine of unrelated texts, which depends on the embedding model.
    /// From then on, each removal leaves a tombstone with the pattern's id, episodes and embedding,
    /// which only `erase` deletes.
    fn set_belief_threshold(&self, cosine: f64) -> PyResult<()> {
        let space = self.get()?;
        wait(move || space.inspect().set_belief_threshold(cosine))
    }

    /// Returns a blocking iterator over local and remote changes.
    ///
    /// Without a cursor, it starts with `Change.Reset()` followed by all patterns. It ends when the
    /// store is closed, or after `timeout` seconds without a change. Like `cursor`, it creates the
    /// space.
    #[pyo3(signature = (cursor=None, *, timeout=None))]
    fn watch(&self, cursor: Option<&str>, timeout: Option<f64>) -> PyResult<Watch> {
        let cursor = cursor
            .map(str::parse::<Cursor>)
            .transpose()
            .map_err(raise)?;
        let watch = Arc::new(Mutex::new(self.get()?.watch(cursor)));
        Ok(Watch {
            timeout: timeout.map(seconds).transpose()?,
            handle: PerProcess::new(watch),
        })
    }

    /// Returns a cursor for the current position. A watch that starts from it sees only later
    /// changes.
    fn cursor(&self) -> PyResult<String> {
        Ok(self.add(consilience::Space::cursor)?.to_string())
    }

    fn __repr__(&self) -> String {
        format!("<Space {:?}>", self.name)
    }
}

/// Returns the length of the first embedding, or 0 if there is none.
fn first_dimensions(space: &consilience::Space) -> Result<usize, Error> {
    for pattern in &space.readable() {
        if let Some(embedding) = pattern?.embedding {
            return Ok(embedding.len());
        }
    }
    Ok(0)
}

/// Reads the `metadata` and `filter` arguments of a query.
fn read_filters(
    metadata: Option<&Bound<PyAny>>,
    filter: Option<&Bound<PyAny>>,
) -> PyResult<Vec<Filter>> {
    let mut filters = Vec::new();
    if let Some(metadata) = metadata {
        filters.push(Filter::fields(&read_metadata(metadata)?));
        let module = metadata.py().import("consilience._filter")?;
        let operator = module.call_method1("find_operator", (metadata,))?;
        if let Some(operator) = operator.extract::<Option<String>>()? {
            return Err(invalid(format!(
                "`metadata` has no operators: to use {operator}, pass it as `filter=`"
            )));
        }
    }
    if let Some(filter) = filter {
        filters.push(read_filter(filter)?);
    }
    Ok(filters)
}

fn filtered_query(space: &consilience::Space, filters: Vec<Filter>) -> QueryBuilder<'_> {
    filters
        .into_iter()
        .fold(space.query(), QueryBuilder::filter)
}

/// The number of patterns that an iterator fetches from the library per call.
const PAGE: usize = 256;

/// An iterator over the patterns of a space.
#[pyclass(frozen)]
pub struct Patterns {
    handle: PerProcess<Arc<Mutex<Option<consilience::Patterns>>>>,
    page: Mutex<std::vec::IntoIter<consilience::Pattern>>,
}

#[pymethods]
impl Patterns {
    fn __iter__(slf: PyRef<'_, Self>) -> PyRef<'_, Self> {
        slf
    }

    fn __next__(&self, py: Python) -> PyResult<Option<Pattern>> {
        if let Some(next) = lock(&self.page).next() {
            return Ok(Some(next.into()));
        }

        // Python does not check for signals inside `list(space)`, so Ctrl-C needs this.
        py.check_signals()?;
        let patterns = self.handle.get_without_reopening()?;
        let page: Vec<_> = detached(|| {
            lock(&patterns)
                .iter_mut()
                .flatten()
                .take(PAGE)
                .collect::<Result<_, _>>()
        })?;
        let mut page = page.into_iter();
        let next = page.next().map(Pattern::from);
        *lock(&self.page) = page;
        Ok(next)
    }
}

/// Accepts the reports of one engine. See `Space.feed`.
#[pyclass(frozen, module = "consilience")]
pub struct Feed {
    handle: PerProcess<consilience::Feed>,
    space: Py<Space>,
    engine: String,
}

#[pymethods]
impl Feed {
    /// Stores whatever the engine has not reported before. Patterns that are missing from a report
    /// are not removed.
    fn report(&self, observations: &Bound<PyAny>) -> PyResult<Report> {
        let Batch {
            observations,
            dimensions,
        } = Batch::from_rows(observations)?;
        self.space.get().check_dimensions(dimensions)?;
        let open = || self.space.get().add(|space| space.feed(&self.engine));
        let feed = self.handle.get(open)?;
        let report = write(move || feed.report(observations))?;
        let refused = report
            .refused
            .into_iter()
            .map(|(id, error)| (id, error.to_string()));
        Ok(Report {
            changed: report.changed,
            before_erasure: report.before_erasure,
            refused: refused.collect(),
        })
    }

    fn __repr__(&self) -> String {
        format!("<Feed {:?} of {:?}>", self.engine, self.space.get().name)
    }
}

/// The result of `Feed.report`.
#[pyclass(frozen, get_all, module = "consilience")]
pub struct Report {
    /// How many patterns contained something new.
    changed: usize,
    /// How many episodes were dropped because they are dated before the erasure of the space.
    before_erasure: usize,
    /// The ids of patterns that could not be stored, each with the reason.
    refused: Vec<(String, String)>,
}

#[pymethods]
impl Report {
    fn __repr__(&self) -> String {
        format!(
            "<Report: {} changed, {} refused>",
            self.changed,
            self.refused.len()
        )
    }
}
