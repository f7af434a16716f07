//! A full-text index of a few patterns that are in memory, without their episodes and fields.

use std::fmt;
use std::io;
use std::panic::AssertUnwindSafe;

use consilience_crdt::model::PatternId;

use crate::search::index::SearchIndex;
use crate::search::index::document::Document;
use crate::search::index::runs::Sorter;

/// A pattern and its [searchable text](super::super::searchable_text).
pub type Words = (PatternId, String);

/// Ranks patterns like the index of a space, except that shared episodes raise no score. It never
/// changes, and is never saved.
pub struct WordIndex {
    words: Vec<Words>,
    /// Nothing is written after the build, so a panic cannot leave it inconsistent.
    index: AssertUnwindSafe<SearchIndex>,
}

impl fmt::Debug for WordIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WordIndex").finish_non_exhaustive()
    }
}

impl WordIndex {
    pub fn new(words: Vec<Words>) -> io::Result<Self> {
        let mut index = SearchIndex::default();
        let mut sorter = Sorter::new(None, usize::MAX);
        for (id, text) in &words {
            index.add(&Document::of_words(id.clone(), text), &mut sorter)?;
        }
        index.keep_in_memory(&sorter.finish())?;

        let index = AssertUnwindSafe(index);
        Ok(Self { words, index })
    }

    /// The source from which the index was built.
    pub fn words(&self) -> &[Words] {
        &self.words
    }

    /// Returns all matches for `question`, by descending score and then by id.
    pub fn matches(&self, question: &str) -> io::Result<Vec<(PatternId, f32)>> {
        self.index.top_matches(question, usize::MAX, None, None)
    }
}
