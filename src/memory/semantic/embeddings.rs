//! [`Embeddings`]: computes the missing vectors of a space's memories, and compares queries to
//! them.
//!
//! A memory has up to two vectors, for its statement with and without the name of its entity. They
//! are keyed by a hash of the text and the model, so a stale vector is never found.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use consilience::{Pattern, PatternId, Snapshot, Space};

use super::cache::{Cache, Key};
use super::model::{InstalledModel, ModelDirectory};
use super::settings::Cores;
use super::vector::Vector;
use crate::error::{Result, ensure};
use crate::graph::view::{entity_name, is_memory, statement};
use crate::support::sync::lock;

/// Spaces with more patterns than this are not embedded. Each query reads all of their vectors.
pub const MAX_PATTERNS: usize = 50_000;

/// Change this when tokenization or pooling changes, so that cached vectors are not used.
const KEY_CONTEXT: &str = "consilience embedding 1";
/// The bytes of text that are embedded between two checks of the time limit. More text makes
/// better batches.
const STEP_BYTES: usize = 4000;
/// Replaces [`STEP_BYTES`] when the time limit is less than [`SAVE_INTERVAL`] away.
const SHORT_STEP_BYTES: usize = 400;
/// The most work that a crash loses, and that other processes cannot see yet.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The embeddings of the memories in one space. Keeps the store open.
///
/// Every call sees the vectors that other instances and processes have cached, and switches to a
/// model that was installed in the meantime. The model is loaded on first use, once per process.
/// If the cache cannot be written, as for a dump or a read-only store, vectors stay in memory.
pub struct Embeddings {
    space: Space,
    directory: ModelDirectory,
    current: Mutex<Option<Arc<ModelEmbeddings>>>,
}

/// The embeddings of a space under one model.
struct ModelEmbeddings {
    space: Space,
    model: InstalledModel,
    hash_key: [u8; 32],
    cache: Mutex<Cache>,
    /// The last snapshot that had no missing vectors.
    complete: Mutex<WeakSnapshot>,
    /// The result of [`Self::keys_by_pattern`] for the last snapshot.
    last_keys: Mutex<(WeakSnapshot, Arc<[PatternKeys]>)>,
}

type WeakSnapshot = Weak<BTreeMap<PatternId, Arc<Pattern>>>;
/// The keys of the [`texts`] of one pattern.
type PatternKeys = [Option<Key>; 2];

/// Who waits for an update.
#[derive(Clone, Copy)]
enum Caller<'a> {
    Foreground,
    /// Uses one core, yields to other background embedders, and ends early when the flag is set.
    Background(&'a AtomicBool),
}

impl Embeddings {
    /// Opens the embeddings of a space with the user's model. Returns `None` if no model is
    /// installed, or if the space has more than [`MAX_PATTERNS`] patterns.
    pub fn open(space: &Space) -> Result<Option<Self>> {
        match ModelDirectory::for_user() {
            Some(directory) => Self::open_with(space, &directory),
            None => Ok(None),
        }
    }

    /// Like [`Embeddings::open`], with the model in `directory`.
    pub fn open_with(space: &Space, directory: &ModelDirectory) -> Result<Option<Self>> {
        if directory.installed()?.is_none() || space.len()? > MAX_PATTERNS {
            return Ok(None);
        }
        Ok(Some(Self {
            space: space.clone(),
            directory: directory.clone(),
            current: Mutex::default(),
        }))
    }

    /// Embeds the memories of `patterns` that have no embedding yet, newest first.
    ///
    /// Stops after the batch that exceeds `time_limit`, and does nothing if that is zero. If
    /// anything is missing, calls `progress(done, total)` at the start and after each batch,
    /// counting memories. Fails if the model is damaged.
    pub fn update(
        &self,
        patterns: &Snapshot,
        time_limit: Option<Duration>,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<()> {
        if time_limit == Some(Duration::ZERO) {
            return Ok(());
        }
        let deadline = time_limit.and_then(|limit| Instant::now().checked_add(limit));
        match self.current(patterns)? {
            Some(current) => current.update(patterns, deadline, Caller::Foreground, progress),
            None => Ok(()),
        }
    }

    /// Loads the model and the cache, which the first query would otherwise do. Fails if the model
    /// is damaged.
    pub fn preload(&self) -> Result<()> {
        if let Some(current) = self.current(&Snapshot::default())? {
            current.model.encoder()?;
            lock(&current.cache).refresh();
        }
        Ok(())
    }

    pub(super) fn space(&self) -> &Space {
        &self.space
    }

    /// Updates on one core until `deadline` or `stop`. Returns whether it has embedded anything.
    pub(super) fn update_in_background(
        &self,
        deadline: Instant,
        stop: &AtomicBool,
    ) -> Result<bool> {
        let patterns = self.space.snapshot()?;
        let mut has_worked = false;
        if let Some(current) = self.current(&patterns)? {
            let progress = &mut |done, _| has_worked = done > 0;
            current.update(
                &patterns,
                Some(deadline),
                Caller::Background(stop),
                progress,
            )?;
        }
        Ok(has_worked)
    }

    /// Returns the cosine similarity of `query` to each memory of `patterns` that has an embedding,
    /// in any order. A blank query is similar to nothing. Fails if the model is damaged.
    pub fn similarities(
        &self,
        patterns: &Snapshot,
        query: &str,
    ) -> Result<Vec<(Arc<Pattern>, f32)>> {
        match self.current(patterns)? {
            Some(current) if !query.trim().is_empty() => current.similarities(patterns, query),
            _ => Ok(Vec::new()),
        }
    }

    /// Returns the embeddings for the model that is installed now. Returns `None` if the model was
    /// removed, or if the space has outgrown [`MAX_PATTERNS`].
    fn current(&self, patterns: &Snapshot) -> Result<Option<Arc<ModelEmbeddings>>> {
        let model = self.directory.installed()?;
        let model = model.filter(|_| patterns.len() <= MAX_PATTERNS);

        let mut current = lock(&self.current);
        if current.as_ref().map(|current| &current.model) != model.as_ref() {
            *current = model.map(|model| Arc::new(ModelEmbeddings::new(&self.space, model)));
        }
        Ok(current.clone())
    }
}

impl ModelEmbeddings {
    fn new(space: &Space, model: InstalledModel) -> Self {
        let directory = space.inspect().cache_directory();
        let name = format!("embeddings-{}", model.fingerprint());
        let path = directory.map(|directory| directory.join(name));
        Self {
            space: space.clone(),
            hash_key: blake3::derive_key(KEY_CONTEXT, model.fingerprint().as_bytes()),
            cache: Mutex::new(Cache::new(path, model.dimensions())),
            complete: Mutex::default(),
            last_keys: Mutex::default(),
            model,
        }
    }

    fn update(
        &self,
        patterns: &Snapshot,
        deadline: Option<Instant>,
        caller: Caller<'_>,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<()> {
        let missing = self.missing(patterns);
        if missing.is_empty() {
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

        progress(0, missing.len());
        let mut done = 0;
        let mut last_save = Instant::now();
        loop {
            let time_left = deadline.map(|end| end.saturating_duration_since(Instant::now()));
            let is_late = done > 0 && time_left == Some(Duration::ZERO);
            let is_stopped =
                matches!(caller, Caller::Background(stop) if stop.load(Ordering::Relaxed));
            if done == missing.len() || is_late || is_stopped {
                break;
            }

            let budget = match time_left {
                Some(time_left) if time_left < SAVE_INTERVAL => SHORT_STEP_BYTES,
                _ => STEP_BYTES,
            };
            done += self.embed_some(&missing[done..], budget, cores)?;
            progress(done, missing.len());

            if last_save.elapsed() >= SAVE_INTERVAL {
                self.save();
                last_save = Instant::now();
            }
        }
        self.save();
        Ok(())
    }

    /// Returns the memories that are missing a vector, newest first.
    fn missing<'a>(&self, patterns: &'a Snapshot) -> Vec<&'a Pattern> {
        let mut cache = lock(&self.cache);
        cache.refresh();

        let mut complete = lock(&self.complete);
        if complete.ptr_eq(&Arc::downgrade(patterns)) {
            return Vec::new();
        }
        if cache.is_mostly_stale(2 * patterns.len()) {
            cache.retain(&self.keys(patterns));
        }

        let keys = self.keys_by_pattern(patterns);
        let mut missing: Vec<&Pattern> = patterns
            .values()
            .zip(keys.iter())
            .filter(|(_, keys)| keys.iter().flatten().any(|key| cache.get(key).is_none()))
            .map(|(pattern, _)| &**pattern)
            .collect();
        missing.sort_by_key(|pattern| Reverse(pattern.last_observed()));
        *complete = if missing.is_empty() {
            Arc::downgrade(patterns)
        } else {
            Weak::new()
        };
        missing
    }

    /// Embeds the first memories, up to about `budget` bytes of text, and returns their number.
    fn embed_some(&self, memories: &[&Pattern], budget: usize, cores: Cores) -> Result<usize> {
        let mut pending = BTreeMap::new();
        let mut count = 0;
        let mut bytes = 0;
        {
            let cache = lock(&self.cache);
            while count < memories.len() && bytes < budget {
                for text in texts(memories[count]) {
                    let key = self.key(&text);
                    if cache.get(&key).is_none() {
                        bytes += text.len();
                        pending.insert(key, text);
                    }
                }
                count += 1;
            }
        }

        let texts: Vec<&str> = pending.values().map(String::as_str).collect();
        let vectors = self.embed(&texts, cores)?;
        let mut cache = lock(&self.cache);
        for (key, vector) in pending.keys().zip(vectors) {
            cache.insert(*key, vector);
        }
        Ok(count)
    }

    fn embed(&self, texts: &[&str], cores: Cores) -> Result<Vec<Vector>> {
        let dimensions = self.model.dimensions();
        let vectors = self.model.encoder()?.embed(texts, cores)?;
        ensure(
            vectors.iter().all(|vector| vector.len() == dimensions),
            format!("the model did not return embeddings with {dimensions} dimensions"),
        )?;
        Ok(vectors
            .iter()
            .map(|vector| Vector::quantize(vector))
            .collect())
    }

    fn save(&self) {
        lock(&self.cache).save(|| {
            let patterns = self.space.snapshot().map_err(io::Error::other)?;
            Ok(self.keys(&patterns))
        });
    }

    fn similarities(&self, patterns: &Snapshot, query: &str) -> Result<Vec<(Arc<Pattern>, f32)>> {
        let query = &self.embed(&[query], Cores::All)?[0];
        let mut cache = lock(&self.cache);
        cache.refresh();

        let keys = self.keys_by_pattern(patterns);
        let similarity = |(pattern, keys): (&Arc<Pattern>, &PatternKeys)| {
            let vectors = keys.iter().flatten().filter_map(|key| cache.get(key));
            let cosine = vectors
                .map(|vector| vector.cosine(query))
                .reduce(f32::max)?;
            Some((pattern.clone(), cosine))
        };
        let patterns = patterns.values().zip(keys.iter());
        Ok(patterns.filter_map(similarity).collect())
    }

    fn keys(&self, patterns: &Snapshot) -> HashSet<Key> {
        let keys = self.keys_by_pattern(patterns);
        keys.iter().flatten().flatten().copied().collect()
    }

    /// Returns the keys of each pattern, in order. Hashing takes as long as comparing the vectors,
    /// so the result is kept until the snapshot changes.
    fn keys_by_pattern(&self, patterns: &Snapshot) -> Arc<[PatternKeys]> {
        let (snapshot, keys) = &mut *lock(&self.last_keys);
        if !snapshot.ptr_eq(&Arc::downgrade(patterns)) {
            let of_pattern = |pattern: &Arc<Pattern>| {
                let mut keys = texts(pattern).map(|text| self.key(&text));
                [keys.next(), keys.next()]
            };
            *keys = patterns.values().map(of_pattern).collect();
            *snapshot = Arc::downgrade(patterns);
        }
        keys.clone()
    }

    fn key(&self, text: &str) -> Key {
        let hash = blake3::keyed_hash(&self.hash_key, text.as_bytes());
        std::array::from_fn(|index| hash.as_bytes()[index])
    }
}

/// Returns the texts to embed for a pattern. There are none unless it is a memory.
fn texts(pattern: &Pattern) -> impl Iterator<Item = String> + use<> {
    let fact = is_memory(pattern).then(|| statement(pattern).into_owned());
    let with_entity = fact
        .as_ref()
        .filter(|_| pattern.label.is_some())
        .map(|fact| [entity_name(pattern), ": ", fact].concat());
    fact.into_iter().chain(with_entity)
}
