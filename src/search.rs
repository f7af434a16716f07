//! Full-text search, vector search, and lookups by episode or metadata.
//!
//! Each space has one index, which is loaded or built on the first search, or earlier by a
//! background thread. Every search first applies the changes since the index's cursor, so it sees
//! all earlier writes. The index is saved to a file for the next process. That file is derived
//! data: if it is missing or damaged, the index is rebuilt from the patterns.

mod filter;
mod index;
mod text;
mod threads;
mod vectors;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

pub use self::filter::Filter;
pub use self::filter::selection::{Selection, over_fetch};
use self::index::SearchIndex;
use self::index::background::Background;
pub use self::index::files::cache_directory;
use self::index::indexes::Indexes;
pub use self::text::excerpt::excerpt;
pub use self::text::keywords::Keywords;
pub use self::threads::{THREADS, in_parallel};
pub use self::vectors::SearchHit;
use crate::model::codec::digest;
use crate::model::{EpisodeId, Invalid, Metadata, Pattern, PatternId, SpaceName};
use crate::writer::{Result, Writer, lock};

/// Searches the spaces of a store.
pub struct Search {
    writer: Writer,
    indexes: Arc<Indexes>,
    background: Mutex<Option<Background>>,
}

impl Search {
    /// `directory` holds the index files. Without one, the indexes are kept in memory only.
    pub fn new(writer: Writer, directory: Option<PathBuf>) -> Self {
        Self {
            indexes: Arc::new(Indexes::new(writer.clone(), directory)),
            writer,
            background: Mutex::default(),
        }
    }

    /// Starts a thread that keeps the indexes of large spaces up to date, unless it is running.
    pub fn index_in_background(&self) -> Result<()> {
        let mut background = lock(&self.background);
        if background.is_none() {
            *background = Some(Background::start(
                self.writer.clone(),
                self.indexes.clone(),
            )?);
        }
        Ok(())
    }

    /// Returns the percentage of the running index update that is done, if there is one.
    pub fn progress(&self, space: &SpaceName) -> Result<Option<u8>> {
        self.writer.existing(space)?;
        Ok(self.indexes.progress(space))
    }

    /// See [`Indexes::clear`].
    pub fn clear(&self) {
        self.indexes.clear();
    }

    /// See [`Indexes::search`].
    fn search<T>(
        &self,
        space: &SpaceName,
        needs_vectors: bool,
        search: impl Fn(&SearchIndex) -> Result<T>,
    ) -> Result<T> {
        self.indexes.search(space, needs_vectors, search)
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

    /// Like [`Search::similar`], restricted to `selection`.
    pub fn similar_where(
        &self,
        space: &SpaceName,
        query: &[f32],
        count: usize,
        selection: &Selection,
    ) -> Result<Vec<SearchHit>> {
        let among = |index: &SearchIndex| selection.candidates(index);
        self.similar_by(space, query, count, among, |id| {
            self.read_selected(space, id, selection)
        })
    }

    /// Like [`Search::full_text`], restricted to `selection`.
    pub fn full_text_where(
        &self,
        space: &SpaceName,
        words: &str,
        count: usize,
        selection: &Selection,
    ) -> Result<Vec<SearchHit>> {
        let fields = selection.filter.indexed_part().fields;
        self.search(space, false, |index| {
            // Only the required fields restrict the ranking itself. A pattern that the rest of the
            // selection rules out can still boost another one.
            let ranked = fields.as_ref().map(|fields| index.matching(fields));
            let ranked = ranked.transpose()?;
            let citing = selection.episodes.first().map(|episode| {
                index.sorted_ids(index.with_episode(digest(episode.as_str().as_bytes()))?)
            });
            let citing = citing.transpose()?;

            over_fetch(
                count,
                |limit| Ok(index.top_matches(words, limit, ranked.as_deref())?),
                |(id, score)| {
                    if citing
                        .as_ref()
                        .is_some_and(|ids| ids.binary_search(&id).is_err())
                    {
                        return Ok(None);
                    }
                    let pattern = self.read_selected(space, &id, selection)?;
                    Ok(pattern.map(|pattern| (pattern, score)))
                },
            )
        })
    }

    fn read_selected(
        &self,
        space: &SpaceName,
        id: &PatternId,
        selection: &Selection,
    ) -> Result<Option<Pattern>> {
        let pattern = self.writer.get_readable(space, id)?;
        Ok(pattern.filter(|pattern| selection.includes(pattern)))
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
    fn drop(&mut self) {
        drop(lock(&self.background).take());
        self.indexes.close();
    }
}
