//! Full-text search, vector search, and lookups by episode or metadata.
//!
//! Each space has one index, which is loaded or built on the first search. Every search first
//! applies the changes since the index's cursor, so it sees all earlier writes. The index is saved
//! to a file for the next process. That file is derived data: if it is missing or damaged, the
//! index is rebuilt from the patterns.

mod excerpt;
mod filter;
pub mod groups;
mod index;
mod keywords;
pub mod matrix;
mod postings;
mod rank;
mod selection;
mod sketches;
mod stop_words;
mod threads;
mod vectors;
mod words;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;

pub use self::excerpt::excerpt;
pub use self::filter::Filter;
use self::index::SearchIndex;
pub use self::keywords::Keywords;
pub use self::selection::{Selection, over_fetch};
pub use self::vectors::SearchHit;
use crate::model::codec::digest;
use crate::model::{EpisodeId, Invalid, Key, Metadata, Pattern, PatternId, SpaceName};
use crate::platform;
use crate::writer::{Changes, Cursor, ErrorKind, Result, Writer, lock};

/// An index with more unsaved changes than this is saved on close. The threshold grows with the
/// size of the space, because saving takes longer.
const SAVE_THRESHOLD: usize = 200;
/// While the store is open, an index is only saved at this multiple of the threshold.
const SAVE_FACTOR_WHILE_OPEN: usize = 20;

/// The search indexes of all spaces of a store.
pub struct Search {
    writer: Writer,
    /// Directory of the index files, or `None` to keep the indexes in memory only.
    directory: Option<PathBuf>,
    /// The writer thread locks this when it drops a space, so never hold the lock while waiting
    /// for that thread.
    indexes: Arc<Mutex<BTreeMap<SpaceName, Arc<RwLock<SearchIndex>>>>>,
}

impl SearchIndex {
    /// Applies the next batch of changes, or rebuilds the index if the changes are unavailable or
    /// most entries are stale. An error leaves the index partially updated.
    fn update(&mut self, writer: &Writer, space: &SpaceName) -> Result<()> {
        let Changes { patterns, cursor } = writer.changes(space, self.cursor, Duration::ZERO)?;
        if let Some(ids) = patterns.filter(|_| !self.needs_rebuild()) {
            let read = |id: PatternId| Ok((id.clone(), writer.get_readable(space, &id)?));
            self.reindex([ids.into_iter().map(read).collect()])?;
        } else {
            *self = Self::default();
            let mut next = Some(Key::default());
            self.reindex(std::iter::from_fn(|| {
                let page = writer.page(space, next.take()?).map(|(page, rest)| {
                    next = rest;
                    page.into_iter()
                        .map(|pattern| (pattern.id.clone(), Some(pattern)))
                        .collect()
                });
                Some(page)
            }))?;
        }

        self.cursor = Some(cursor);
        Ok(())
    }

    /// Whether the index includes all changes before `end`.
    fn reaches(&self, end: Cursor) -> bool {
        self.cursor.is_some_and(|cursor| cursor.reaches(end))
    }

    /// The number of unsaved changes above which saving the index is worth its cost.
    fn save_threshold(&self) -> usize {
        SAVE_THRESHOLD + self.count / 100
    }
}

impl Search {
    pub fn new(writer: Writer, directory: Option<PathBuf>) -> Self {
        let search = Self {
            writer,
            directory: directory.clone(),
            indexes: Arc::default(),
        };

        let indexes = search.indexes.clone();
        search.writer.on_drop(move |space| {
            lock(&indexes).remove(space);
            delete_file(directory.as_deref(), space);
            delete_cache(directory.as_deref(), space);
        });
        search
    }

    fn path(&self, space: &SpaceName) -> Option<PathBuf> {
        Some(path_in(self.directory.as_ref()?, space))
    }

    fn save(&self, space: &SpaceName, index: &mut SearchIndex) {
        if let Some(path) = self.path(space)
            && let Err(error) = index.save(&path, &self.writer.reader())
        {
            tracing::debug!(%error, "cannot write the search index");
            // Retry once the threshold is reached again.
            index.unsaved = 0;
        }

        // The space may have been dropped during the search.
        if self.writer.space(space).is_none() {
            delete_file(self.directory.as_deref(), space);
        }
    }

    /// Clears all indexes and deletes their files, which may contain terms of erased patterns.
    ///
    /// Log compaction usually deletes the whole directory, but a search may have saved an index
    /// since.
    pub fn clear(&self) {
        let indexes = lock(&self.indexes).clone();
        for (space, index) in &indexes {
            let mut index = write(index);
            *index = SearchIndex::default();
            delete_file(self.directory.as_deref(), space);
        }
    }

    /// Brings the index of `space` up to date and runs `search` on it. While a catch-up is being
    /// merged, new changes are not visible.
    fn search<T>(
        &self,
        space: &SpaceName,
        needs_vectors: bool,
        search: impl Fn(&SearchIndex) -> Result<T>,
    ) -> Result<T> {
        let mut end = self.end(space)?;
        let open = || {
            self.path(space)
                .and_then(|path| SearchIndex::open(&path, &self.writer.reader()).ok())
        };
        let load_index = || Arc::new(RwLock::new(open().unwrap_or_default()));
        let index = lock(&self.indexes)
            .entry(space.clone())
            .or_insert_with(load_index)
            .clone();

        let mut attempt = || loop {
            {
                // Searches on an up-to-date index run concurrently under the read lock.
                let index = index.read().unwrap_or_else(PoisonError::into_inner);
                if index.reaches(end) && (!needs_vectors || index.has_vectors()) {
                    return search(&index);
                }
            }
            let mut index = write(&index);
            let updated = self.update(&mut end, space, &mut index, needs_vectors);
            updated.inspect_err(|_| *index = SearchIndex::default())?;
        };

        match attempt() {
            // The index file may be corrupt, so rebuild the index and retry once.
            Err(error) if error.kind() == ErrorKind::Damaged => {
                *write(&index) = SearchIndex::default();
                attempt()
            }
            result => result,
        }
    }

    /// Returns the cursor after the last change of `space`.
    fn end(&self, space: &SpaceName) -> Result<Cursor> {
        Ok(self.writer.changes(space, None, Duration::ZERO)?.cursor)
    }

    /// Applies changes until `index` reaches `end`. After an error, the index must be discarded.
    fn update(
        &self,
        end: &mut Cursor,
        space: &SpaceName,
        index: &mut SearchIndex,
        needs_vectors: bool,
    ) -> Result<()> {
        while !index.reaches(*end) {
            // The log id can change, for example when a clone separates. Cursors of the new log
            // never reach the old `end`.
            let now = self.end(space)?;
            if !now.reaches(*end) {
                *end = now;
            }
            index.update(&self.writer, space)?;
        }

        if needs_vectors {
            index.load_vectors()?;
        }
        if index.unsaved > SAVE_FACTOR_WHILE_OPEN * index.save_threshold() {
            self.save(space, index);
        }
        Ok(())
    }

    /// Vector search: returns the `count` patterns most similar to `query` among those that match
    /// `metadata` and pass `accept`. Fails if `query` contains a non-finite value.
    pub fn similar(
        &self,
        space: &SpaceName,
        query: &[f32],
        count: usize,
        metadata: Option<&Metadata>,
        accept: impl Fn(&PatternId) -> bool,
    ) -> Result<Vec<SearchHit>> {
        let among = |index: &SearchIndex| metadata.map(|fields| index.matching(fields)).transpose();
        self.similar_by(space, query, count, among, |id| {
            if accept(id) {
                self.writer.get_readable(space, id)
            } else {
                Ok(None)
            }
        })
    }

    /// Like [`Search::similar`], but scores only the documents from `among`, unless that returns
    /// `None`. Reads each candidate with `read`, which returns `None` to skip it.
    fn similar_by(
        &self,
        space: &SpaceName,
        query: &[f32],
        count: usize,
        among: impl Fn(&SearchIndex) -> io::Result<Option<Vec<u32>>>,
        read: impl Fn(&PatternId) -> Result<Option<Pattern>>,
    ) -> Result<Vec<SearchHit>> {
        if let Some(position) = query.iter().position(|value| !value.is_finite()) {
            return Err(Invalid::Value(position).into());
        }

        self.search(space, true, |index| {
            let Some(vectors) = index.vectors.get(&query.len()) else {
                return Ok(Vec::new());
            };
            let get = |number| index.pattern(number)?.as_ref().map_or(Ok(None), &read);
            vectors.similar(query, count, among(index)?.as_deref(), get)
        })
    }

    /// Full-text search: returns up to `count` patterns that match `metadata` and any of `words`,
    /// best first.
    pub fn full_text(
        &self,
        space: &SpaceName,
        words: &str,
        count: usize,
        metadata: Option<&Metadata>,
    ) -> Result<Vec<SearchHit>> {
        self.search(space, false, |index| {
            let allowed = metadata
                .map(|metadata| index.matching(metadata))
                .transpose()?;
            let mut results = Vec::new();
            for (id, score) in index.top_matches(words, count, allowed.as_deref())? {
                if let Some(pattern) = self.writer.get_readable(space, &id)? {
                    results.push((pattern, score));
                }
            }
            Ok(results)
        })
    }

    /// Returns the sorted ids of the patterns that cite `episode`.
    pub fn citing(&self, space: &SpaceName, episode: &EpisodeId) -> Result<Vec<PatternId>> {
        let episode = digest(episode.as_str().as_bytes());
        self.search(space, false, |index| {
            Ok(index.sorted_ids(index.with_episode(episode)?)?)
        })
    }

    /// Returns the sorted ids of the patterns whose metadata contains all of `fields`.
    pub fn matching(&self, space: &SpaceName, fields: &Metadata) -> Result<Vec<PatternId>> {
        self.search(space, false, |index| {
            Ok(index.sorted_ids(index.matching(fields)?)?)
        })
    }

    /// Counts the patterns with an embedding, grouped by its number of dimensions.
    pub fn dimensions(&self, space: &SpaceName) -> Result<BTreeMap<usize, usize>> {
        self.search(space, true, |index| Ok(index.dimensions()))
    }
}

impl Drop for Search {
    /// Saves the indexes with enough unsaved changes for the next process.
    fn drop(&mut self) {
        let indexes = std::mem::take(&mut *lock(&self.indexes));
        for (space, index) in indexes {
            let mut index = write(&index);
            // A stale index could write terms of erased patterns back to disk.
            let is_current = self.end(&space).is_ok_and(|end| {
                index.cursor == Some(end)
                    || index.update(&self.writer, &space).is_ok() && index.cursor == Some(end)
            });
            if is_current && index.unsaved > index.save_threshold() {
                self.save(&space, &mut index);
            }
        }
    }
}

fn path_in(directory: &Path, space: &SpaceName) -> PathBuf {
    directory.join(format!("search-{}", digest(space.as_str().as_bytes())))
}

/// Deletes the saved index of a space, if there is one.
fn delete_file(directory: Option<&Path>, space: &SpaceName) {
    if let Some(directory) = directory
        && let Err(error) = platform::remove_file(&path_in(directory, space))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::error!(
            %error,
            %space,
            "cannot delete a search index; terms of erased patterns may remain"
        );
    }
}

/// Returns the directory for an application's caches of a space, within the index directory.
pub fn cache_directory(directory: &Path, space: &SpaceName) -> PathBuf {
    directory.join(format!("cache-{}", digest(space.as_str().as_bytes())))
}

/// Deletes the [`cache_directory`] of a space, if there is one.
fn delete_cache(directory: Option<&Path>, space: &SpaceName) {
    if let Some(directory) = directory
        && let Err(error) = platform::remove_dir_all(&cache_directory(directory, space))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::error!(%error, %space, "cannot delete the cache of a dropped space");
    }
}

fn write(index: &RwLock<SearchIndex>) -> RwLockWriteGuard<'_, SearchIndex> {
    index.write().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::thread;

    use super::*;
    use crate::writer::{Identity, Own};

    /// Cursors of the new log never reach the end cursor that the search captured at its start.
    #[test]
    fn search_terminates_if_the_store_changes_identity_concurrently() {
        let writer = crate::process::Local::in_memory().unwrap().writer;
        let search = Search::new(writer.clone(), None);
        let space = SpaceName::new("s").unwrap();
        writer.create_space(&space).unwrap();
        let index = lock(&search.indexes)
            .entry(space.clone())
            .or_default()
            .clone();

        let held = write(&index);
        let (done, found) = channel();
        thread::spawn(move || done.send(search.full_text(&space, "rain", 1, None)));
        // The search clones the `Arc` after it has captured the end cursor.
        while Arc::strong_count(&index) < 3 {
            thread::yield_now();
        }
        writer
            .separate(writer.id(), Identity::new().unwrap(), Own::Since(0))
            .unwrap();
        drop(held);
        assert_eq!(
            found.recv_timeout(Duration::from_secs(10)),
            Ok(Ok(Vec::new()))
        );
    }
}
