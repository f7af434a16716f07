//! [`Embeddings`]: computes the missing vectors of a space's facts, and compares queries to
//! them.
//!
//! A fact has a vector for each passage of its statement, and one for the name of its entity with
//! the first passage. They are keyed by a hash of that content, so a stale vector is never found.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use consilience::{Pattern, Snapshot, Space, lock};

use super::cache::Cache;
use super::comparison::{Comparison, encode_passage};
use super::model::{InstalledModel, ModelDirectory};
use super::settings::{Cores, Role};
use crate::error::Result;
use crate::graph::pattern::{entity_name, is_memory, statement, text};
use crate::search::catalog::{Catalog, Entry, Table, content_key};

/// Starts the name of the cache file. Change it when tokenization, passages or pooling change.
const CACHE_NAME: &str = "passages-1";
/// The bytes of text that are embedded between two checks of the time limit. More text makes
/// better batches.
const STEP_BYTES: usize = 4000;
/// Replaces [`STEP_BYTES`] when the time limit is less than [`SAVE_INTERVAL`] away.
const SHORT_STEP_BYTES: usize = 400;
/// The longest text that is started shortly before the time limit: under a second of work.
const HURRIED_TEXT_BYTES_MAX: usize = 16_000;
/// The most work that a crash loses, and that other processes cannot see yet.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The embeddings of the facts in one space. Keeps the store open.
///
/// Every call sees the vectors that other instances and processes have cached, and switches to a
/// model that was installed in the meantime. The model is loaded on first use, once per process.
/// If the cache cannot be written, as for a dump or a read-only store, vectors stay in memory.
pub struct Embeddings {
    catalog: Arc<Catalog>,
    directory: ModelDirectory,
    current: Mutex<Option<Arc<ModelEmbeddings>>>,
}

impl fmt::Debug for Embeddings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Embeddings").finish_non_exhaustive()
    }
}

/// The embeddings of a space under one model.
struct ModelEmbeddings {
    catalog: Arc<Catalog>,
    model: InstalledModel,
    cache: Arc<Mutex<Cache>>,
    /// The last table that had no missing vectors, and the size of the cache at that time.
    complete: Mutex<(Weak<Table>, usize)>,
}

/// Who waits for an update.
#[derive(Clone, Copy)]
pub enum Caller<'a> {
    Foreground,
    /// Uses one core, yields to other background embedders, and ends early when the flag is set.
    Background(&'a AtomicBool),
}

impl Embeddings {
    /// Opens the embeddings of a space with the user's model. Returns `None` if no model is
    /// installed.
    pub fn open(space: &Space) -> Result<Option<Self>> {
        match ModelDirectory::for_user() {
            Some(directory) => Self::open_with(space, &directory),
            None => Ok(None),
        }
    }

    /// Like [`Embeddings::open`], with the model in `directory`.
    pub fn open_with(space: &Space, directory: &ModelDirectory) -> Result<Option<Self>> {
        let open = |_| Self::new(Catalog::new(space.clone()).into(), directory.clone());
        Ok(directory.installed()?.map(open))
    }

    pub(crate) fn new(catalog: Arc<Catalog>, directory: ModelDirectory) -> Self {
        Self {
            catalog,
            directory,
            current: Mutex::default(),
        }
    }

    /// Embeds the facts of `patterns` that have no embedding yet, newest first.
    ///
    /// Stops after the batch that exceeds `time_limit`, and does nothing if that is zero. If
    /// anything is missing, calls `progress(done, total)` at the start and after each batch,
    /// counting facts. Fails if the model is damaged.
    pub fn update(
        &self,
        patterns: &Snapshot,
        time_limit: Option<Duration>,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<()> {
        let Some(current) = self.current()? else {
            return Ok(());
        };
        let is_missing = |pattern: &&Arc<Pattern>| {
            is_memory(pattern) && !lock(&current.cache).contains(content_key(pattern))
        };
        let mut missing: Vec<_> = patterns.values().filter(is_missing).collect();
        missing.sort_by_key(|pattern| Reverse(pattern.last_observed()));
        let missing = missing.into_iter().map(|pattern| Ok(Some(pattern.clone())));
        current.embed(missing, time_limit, Caller::Foreground, progress)
    }

    /// Like [`Self::update`] for the whole space, but reads only the facts that it embeds.
    pub(crate) fn update_all(
        &self,
        time_limit: Option<Duration>,
        caller: Caller<'_>,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<()> {
        let Some(current) = self.current()? else {
            return Ok(());
        };
        let table = self.catalog.current()?;
        let missing = current.missing(&table).into_iter().map(Entry::read);
        current.embed(missing, time_limit, caller, progress)
    }

    /// Loads the model and the cache, which the first query would otherwise do. Fails if the model
    /// is damaged.
    pub fn preload(&self) -> Result<()> {
        self.current()?
            .map_or(Ok(()), |current| current.model.embedder().map(drop))
    }

    /// Returns the cosine similarity of `query` to each fact of `patterns` that has an embedding,
    /// in any order. A blank query is similar to nothing. Fails if the model is damaged.
    pub fn similarities(
        &self,
        patterns: &Snapshot,
        query: &str,
    ) -> Result<Vec<(Arc<Pattern>, f32)>> {
        let comparison = self.compare(query)?;
        let similarity = |pattern: &Arc<Pattern>| {
            let meaning = comparison.as_ref()?.meaning(content_key(pattern))?;
            Some((pattern.clone(), meaning.cosine))
        };
        Ok(patterns
            .values()
            .filter(|pattern| is_memory(pattern))
            .filter_map(similarity)
            .collect())
    }

    /// Embeds a query. Returns `None` if it is blank, or if no model is installed.
    pub(crate) fn compare(&self, query: &str) -> Result<Option<Comparison>> {
        let Some(current) = self.current()?.filter(|_| !query.trim().is_empty()) else {
            return Ok(None);
        };
        let embedder = current.model.embedder()?;
        let vector = embedder.embed(&[query], Role::Query, Cores::All)?.remove(0);
        Ok(Some(Comparison {
            scale: embedder.baseline.scale(vector),
            embedder,
            cache: current.cache.clone(),
            dimensions: current.model.dimensions(),
        }))
    }

    /// Returns the embeddings for the model that is installed now, with a refreshed cache.
    fn current(&self) -> Result<Option<Arc<ModelEmbeddings>>> {
        let model = self.directory.installed()?;
        let mut current = lock(&self.current);
        if current.as_ref().map(|current| &current.model) != model.as_ref() {
            *current =
                model.map(|model| Arc::new(ModelEmbeddings::new(self.catalog.clone(), model)));
        }
        Ok(current
            .clone()
            .inspect(|current| lock(&current.cache).refresh()))
    }
}

impl ModelEmbeddings {
    fn new(catalog: Arc<Catalog>, model: InstalledModel) -> Self {
        let cache = Cache::new(cache_path(catalog.space(), &model));
        Self {
            catalog,
            model,
            cache: Arc::new(cache.into()),
            complete: Mutex::default(),
        }
    }

    /// Returns the facts and relations that have no vectors, newest first.
    fn missing<'a>(&self, table: &'a Arc<Table>) -> Vec<Entry<'a>> {
        let cache = lock(&self.cache);
        let mut complete = lock(&self.complete);
        if complete.0.as_ptr() == Arc::as_ptr(table) && complete.1 == cache.len() {
            return Vec::new();
        }

        let mut missing: Vec<Entry> = table
            .statements()
            .filter(|entry| !cache.contains(entry.key()))
            .collect();
        missing.sort_by_key(|entry| Reverse(entry.recency()));
        if missing.is_empty() {
            *complete = (Arc::downgrade(table), cache.len());
        }
        missing
    }

    /// Embeds patterns in steps until the time is up, and saves their vectors.
    fn embed(
        &self,
        mut missing: impl ExactSizeIterator<Item = Result<Option<Arc<Pattern>>>>,
        time_limit: Option<Duration>,
        caller: Caller<'_>,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<()> {
        let total = missing.len();
        if total == 0 || time_limit == Some(Duration::ZERO) {
            // The file may have been deleted by an erasure.
            self.save();
            return Ok(());
        }
        let (cores, _claim) = match caller {
            Caller::Foreground => (Cores::All, None),
            Caller::Background(_) => match lock(&self.cache).try_claim() {
                Some(claim) => (Cores::One, Some(claim)),
                None => return Ok(()),
            },
        };

        self.model.embedder()?;
        progress(0, total);
        let start = Instant::now();
        let mut last_save = start;
        let mut done = 0;
        while missing.len() > 0 {
            let time_left =
                time_limit.map_or(Duration::MAX, |limit| limit.saturating_sub(start.elapsed()));
            let is_late = missing.len() < total && time_left.is_zero();
            if is_late || matches!(caller, Caller::Background(stop) if stop.load(Ordering::Relaxed))
            {
                break;
            }

            let is_hurried = time_left < SAVE_INTERVAL;
            let mut budget = if is_hurried {
                SHORT_STEP_BYTES
            } else {
                STEP_BYTES
            };
            let mut step = Vec::new();
            while budget > 0
                && let Some(pattern) = missing.next().transpose()?
            {
                let bytes = pattern.as_ref().map_or(0, |pattern| text(pattern).len());
                budget = budget.saturating_sub(bytes.max(1));
                // A long text takes seconds, so it waits for a caller with more time.
                if !is_hurried || bytes <= HURRIED_TEXT_BYTES_MAX {
                    step.extend(pattern);
                    done += 1;
                }
            }
            self.embed_step(&step, cores)?;
            progress(done, total);

            if last_save.elapsed() >= SAVE_INTERVAL {
                self.save();
                last_save = Instant::now();
            }
        }
        self.save();
        Ok(())
    }

    fn embed_step(&self, patterns: &[Arc<Pattern>], cores: Cores) -> Result<()> {
        let embedder = self.model.embedder()?;
        let mut by_key: BTreeMap<_, _> = patterns
            .iter()
            .map(|pattern| (content_key(pattern), pattern))
            .collect();
        by_key.retain(|key, _| !lock(&self.cache).contains(*key));

        let mut passages = Vec::new();
        for (key, pattern) in by_key {
            let statement = statement(pattern);
            for range in embedder.passages(&statement) {
                let passage = &statement[range.clone()];
                if range.start == 0 && pattern.label.is_some() {
                    passages.push((
                        key,
                        range.clone(),
                        format!("{}: {passage}", entity_name(pattern)),
                    ));
                }
                passages.push((key, range, passage.to_owned()));
            }
        }

        let texts: Vec<&str> = passages.iter().map(|(_, _, text)| text.as_str()).collect();
        let mut values = BTreeMap::new();
        for ((key, range, _), vector) in
            passages
                .iter()
                .zip(embedder.embed(&texts, Role::Passage, cores)?)
        {
            encode_passage(range, &vector, values.entry(*key).or_default());
        }
        let mut cache = lock(&self.cache);
        for (key, value) in values {
            cache.insert(key, value);
        }
        Ok(())
    }

    fn save(&self) {
        save_live(&mut lock(&self.cache), &self.catalog);
    }
}

/// Returns `None` if the store has no directory.
pub(super) fn cache_path(space: &Space, model: &InstalledModel) -> Option<PathBuf> {
    let name = format!(
        "{CACHE_NAME}-{}{}",
        model.fingerprint(),
        model.interface().suffix()
    );
    Some(space.inspect().cache_directory()?.join(name))
}

/// Saves the vectors of the facts that still exist.
pub(super) fn save_live(cache: &mut Cache, catalog: &Catalog) {
    cache.save(|| {
        let table = catalog.current().map_err(io::Error::other)?;
        Ok(table.entries().map(Entry::key).collect())
    });
}
