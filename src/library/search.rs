//! Full-text search, vector search, and lookups by episode or metadata.
//!
//! Each space has one index, which is loaded or built on the first search, or earlier by a
//! background thread. Every search first applies the changes since the index's cursor, so it sees
//! all earlier writes. The index is saved to a file for the next process. That file is derived
//! data: if it is missing or damaged, the index is rebuilt from the patterns. The indexes in
//! memory share a budget, beyond which the least recently used one is evicted.

mod filter;
mod index;
mod over_fetch;
mod text;
mod threads;
mod vectors;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use fixedbitset::FixedBitSet;

pub use self::filter::Filter;
pub use self::filter::selection::PatternSelection;
use self::index::SearchIndex;
use self::index::background;
pub use self::index::document::searchable_text;
use self::index::indexes::Indexes;
use self::index::update::Occasion;
pub use self::over_fetch::over_fetch;
pub use self::text::excerpt::excerpt;
pub use self::text::keywords::Keywords;
pub use self::text::word_index::{WordIndex, Words};
use self::vectors::Documents;
pub use self::vectors::SearchHit;
use crate::concurrency::{Worker, lock};
use consilience_crdt::model::codec::digest;
use consilience_crdt::model::{
    Digest, EpisodeId, Invalid, Metadata, Pattern, PatternId, SpaceName,
};

use crate::error::Result;
use crate::writer::Writer;

/// A scan reads about this many patterns in the time that it takes to look up one.
const PATTERNS_PER_LOOKUP: usize = 4;

/// A result of [`Search::text_matches`].
pub struct TextMatch {
    pub id: PatternId,
    pub score: f32,
    /// The digests of the stored texts, including the quotes of deleted episodes.
    pub texts: BTreeSet<Digest>,
}

/// Searches the spaces of a store.
pub struct Search {
    writer: Writer,
    indexes: Arc<Indexes>,
    background: Mutex<Option<Worker>>,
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
            *background = Some(background::start(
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
    pub fn clear(&self, is_erased: impl Fn(&SpaceName) -> bool) {
        self.indexes.clear(is_erased);
    }

    /// See [`Indexes::search`].
    fn search<T>(
        &self,
        space: &SpaceName,
        needs_vectors: bool,
        search: impl Fn(&SearchIndex) -> Result<T>,
    ) -> Result<T> {
        self.indexes
            .search(space, needs_vectors, Occasion::InUse, search)
    }

    /// Vector search: returns the `count` patterns most similar to `query` among those that are in
    /// `selection` and pass `accept`. Fails if `query` contains a non-finite value.
    pub fn similar(
        &self,
        space: &SpaceName,
        query: &[f32],
        count: usize,
        selection: &PatternSelection,
        accept: impl Fn(&PatternId) -> bool,
    ) -> Result<Vec<SearchHit>> {
        if let Some(position) = query.iter().position(|value| !value.is_finite()) {
            return Err(Invalid::Value(position).into());
        }

        self.search(space, true, |index| {
            let Some(vectors) = index.vectors.get(&query.len()) else {
                return Ok(Vec::new());
            };
            let documents = Documents {
                get: &|number| match index.pattern(number)?.filter(&accept) {
                    Some(id) => self.read_selected(space, &id, selection),
                    None => Ok(None),
                },
                first_by_id: &|numbers, count| Ok(index.first_by_id(numbers, count)?),
            };
            let among = self
                .selected(space, index, selection)?
                .as_ref()
                .map(numbers);
            vectors.similar(query, count, among.as_deref(), &documents)
        })
    }

    /// Full-text search: returns up to `count` patterns that are in `selection` and match any of
    /// `words`, best first.
    pub fn full_text(
        &self,
        space: &SpaceName,
        words: &str,
        count: usize,
        selection: &PatternSelection,
    ) -> Result<Vec<SearchHit>> {
        self.search(space, false, |index| {
            over_fetch(
                count,
                self.ranking(space, index, words, selection)?,
                |(id, score)| {
                    let pattern = self.read_selected(space, &id, selection)?;
                    Ok(pattern.map(|pattern| (pattern, score)))
                },
            )
        })
    }

    /// Like [`Self::full_text`], for a caller that has the patterns in memory, and checks them
    /// against `selection` itself. The index is saved only if it outgrows its memory.
    pub fn text_matches(
        &self,
        space: &SpaceName,
        words: &str,
        count: usize,
        selection: &PatternSelection,
    ) -> Result<Vec<TextMatch>> {
        let best = self
            .indexes
            .search(space, false, Occasion::Serving, |index| {
                self.ranking(space, index, words, selection)?(count)
            })?;
        let with_texts = |(id, score)| {
            let texts = self.writer.text_digests(space, &id)?;
            Ok(TextMatch { id, score, texts })
        };
        best.into_iter().map(with_texts).collect()
    }

    /// Returns a function that finds a given number of the best matches.
    fn ranking(
        &self,
        space: &SpaceName,
        index: &SearchIndex,
        words: &str,
        selection: &PatternSelection,
    ) -> Result<impl Fn(usize) -> Result<Vec<(PatternId, f32)>>> {
        // Only the required fields, such as a user, restrict the ranking itself. A pattern that the
        // rest of the selection rules out can still boost another one.
        let required = PatternSelection::of_fields(selection.filter.indexed_part().fields.as_ref());
        let sources = self.selected(space, index, &required)?;
        let among = self.selected(space, index, selection)?;
        Ok(move |count| Ok(index.top_matches(words, count, sources.as_ref(), among.as_ref())?))
    }

    /// Returns the sorted ids of a superset of `selection`, or `None` if there are so many that a
    /// scan of the space is faster than looking them up.
    pub fn candidates(
        &self,
        space: &SpaceName,
        selection: &PatternSelection,
    ) -> Result<Option<Vec<PatternId>>> {
        self.search(space, false, |index| {
            let Some(mut numbers) = self
                .selected(space, index, selection)?
                .as_ref()
                .map(numbers)
            else {
                return Ok(None);
            };
            numbers.retain(|number| index.is_live(*number));
            let are_few = numbers.len() * PATTERNS_PER_LOOKUP <= index.count;
            Ok(are_few.then(|| index.sorted_ids(numbers)).transpose()?)
        })
    }

    fn read_selected(
        &self,
        space: &SpaceName,
        id: &PatternId,
        selection: &PatternSelection,
    ) -> Result<Option<Pattern>> {
        let pattern = self.writer.get_readable(space, id)?;
        Ok(pattern.filter(|pattern| selection.includes(pattern)))
    }

    /// Finds the patterns of `space` that `selection` allows: see [`PatternSelection::candidates`].
    fn selected(
        &self,
        space: &SpaceName,
        index: &SearchIndex,
        selection: &PatternSelection,
    ) -> Result<Option<FixedBitSet>> {
        selection.candidates(index, |episode| {
            self.documents_citing(space, index, &[episode.clone()].into())
        })
    }

    /// Returns the sorted ids of the patterns that cite any of `episodes`.
    pub fn citing(
        &self,
        space: &SpaceName,
        episodes: &BTreeSet<EpisodeId>,
    ) -> Result<Vec<PatternId>> {
        self.search(space, false, |index| {
            Ok(index.sorted_ids(self.documents_citing(space, index, episodes)?)?)
        })
    }

    /// Returns the documents that cite any of `episodes`. Looks into each large pattern.
    fn documents_citing(
        &self,
        space: &SpaceName,
        index: &SearchIndex,
        episodes: &BTreeSet<EpisodeId>,
    ) -> Result<Vec<u32>> {
        let mut numbers = Vec::new();
        for episode in episodes {
            numbers.extend(index.with_episode(digest(episode.as_str().as_bytes()))?);
        }
        let mut large = BTreeMap::new();
        for number in index.large()? {
            large.extend(index.pattern(number)?.map(|id| (id, number)));
        }
        let ids = large.keys().cloned().collect();
        for id in self.writer.cited_by_each(space, ids, episodes)?.keys() {
            numbers.push(large[id]);
        }
        numbers.sort_unstable();
        numbers.dedup();
        Ok(numbers)
    }

    /// Returns the sorted ids of the patterns whose metadata contains all of `fields`.
    pub fn matching(&self, space: &SpaceName, fields: &Metadata) -> Result<Vec<PatternId>> {
        self.search(space, false, |index| {
            Ok(index.sorted_ids(numbers(&Filter::fields(fields).candidates(index)?))?)
        })
    }

    /// Counts the patterns with an embedding, grouped by its number of dimensions.
    pub fn dimensions(&self, space: &SpaceName) -> Result<BTreeMap<usize, usize>> {
        self.search(space, true, |index| Ok(index.dimensions()))
    }
}

/// Returns the document numbers in a set, in ascending order.
fn numbers(set: &FixedBitSet) -> Vec<u32> {
    set.ones().flat_map(u32::try_from).collect()
}

impl Drop for Search {
    fn drop(&mut self) {
        drop(lock(&self.background).take());
        self.indexes.close();
    }
}
