//! [`Inspector`]: the history of a pattern, and facts about a space as a whole.
//!
//! The methods that compare patterns with each other are in `store/beliefs.rs` and `groups.rs`.

pub mod conflicts;
pub mod groups;
mod traces;

use std::collections::BTreeMap;
use std::path::PathBuf;

use consilience_crdt::model::{DIMENSIONS_MAX, Key, Pattern, PatternId};

use super::patterns::Partition;
use super::space::Space;
use crate::deletion::Shows;
use crate::error::Result;
use crate::process::{Call, Local};
use crate::storage::cache_directory;
use crate::writer::{EmbeddingMatrix, PastChange};

/// Diagnostics for a space, and its belief threshold. Returned by [`Space::inspect`]. Most
/// diagnostics read the whole space or the whole log. Those that list patterns fail with
/// [`ErrorKind::Damaged`](crate::ErrorKind::Damaged) while any is lost.
#[derive(Clone, Debug)]
pub struct Inspector<'a> {
    pub(crate) space: &'a Space,
}

impl Space {
    /// Returns a handle for reading the history of patterns, their conflicts and other diagnostics,
    /// and for reading and setting the belief threshold.
    pub fn inspect(&self) -> Inspector<'_> {
        Inspector { space: self }
    }
}

impl Inspector<'_> {
    /// Returns the known changes to a pattern, oldest first. Scans the whole log.
    ///
    /// Changes that are not in the log only include the parts that have not been
    /// removed or overwritten; see [`PastChange::is_partial`].
    pub fn history(&self, pattern: impl AsRef<str>) -> Result<Vec<PastChange>> {
        let id = self.space.stored_id(pattern.as_ref())?;
        self.space.call(|space| Call::history(space, id, true))
    }

    /// Like [`history`](Self::history), but only returns the changes that are still in the log.
    /// That excludes changes that arrived merged into a pattern's state during a catch-up.
    pub fn logged_history(&self, pattern: impl AsRef<str>) -> Result<Vec<PastChange>> {
        let id = self.space.stored_id(pattern.as_ref())?;
        self.space.call(|space| Call::history(space, id, false))
    }

    /// Calls `visit` with every label, text and metadata object that the log holds for this space
    /// and its trash, including those that were replaced or removed. Scans the whole log.
    #[doc(hidden)]
    pub fn for_each_logged_text(&self, mut visit: impl FnMut(&str)) -> Result<()> {
        let tombstones = self.space.replication().tombstones()?;
        for space in [self.space].into_iter().chain(&tombstones) {
            let mut next = Some(0);
            while let Some(from) = next {
                let texts: Vec<String>;
                (texts, next) = space.call(|space| Call::logged_texts(space, from))?;
                for text in &texts {
                    visit(text);
                }
            }
        }
        Ok(())
    }

    /// Returns the ids of all patterns in the order of [`Space::iter`], without reading embeddings.
    pub fn ids(&self) -> Result<Vec<PatternId>> {
        let mut ids = Vec::new();
        let mut next = Some(Key::default());
        while let Some(from) = next {
            let (page, rest): (Vec<PatternId>, _) =
                self.space.call(|space| Call::ids(space, from))?;
            ids.extend(page);
            next = rest;
        }
        self.space.if_complete(ids)
    }

    /// Returns the number of patterns with an embedding, keyed by the number of dimensions.
    ///
    /// A vector search only compares embeddings of equal length. More than one entry usually means
    /// that the embedding model was replaced.
    pub fn dimensions(&self) -> Result<BTreeMap<usize, usize>> {
        self.space.call(Call::dimensions)
    }

    /// Reads all embeddings with this many `dimensions` into one matrix, in the order of
    /// [`Space::iter`]. May miss concurrent changes.
    ///
    /// This is several times as fast as the iterator, unless another process has the store open.
    pub fn embeddings(&self, dimensions: usize) -> Result<EmbeddingMatrix> {
        let read = |local: &Local| local.writer.embeddings(&self.space.name, dimensions);
        if (1..=DIMENSIONS_MAX).contains(&dimensions)
            && let Some(matrix) = self.space.read_locally(Shows::state, read)
        {
            return self.space.if_complete(matrix?);
        }

        let mut matrix = EmbeddingMatrix::default();
        for pattern in self.space {
            let Pattern { id, embedding, .. } = pattern?;
            match embedding {
                Some(embedding) if embedding.len() == dimensions => {
                    matrix.ids.push(id);
                    matrix.values.extend(embedding);
                }
                other => matrix.skipped += usize::from(other.is_some()),
            }
        }
        Ok(matrix)
    }

    /// Splits [`Space::iter`] into `count` iterators of about the same length, to read a large
    /// space on several threads. One after the other, they yield the same patterns in the same
    /// order. There are at least 1 and at most 256.
    pub fn partitions(
        &self,
        count: usize,
    ) -> Vec<impl Iterator<Item = Result<Pattern>> + Send + use<>> {
        Partition::split(self.space, count)
    }

    /// Returns how much of the running build or update of the space's search index is done, in
    /// percent, or `None` if none is running. Does not wait for it, so another thread can poll this
    /// during a slow search.
    pub fn indexing_progress(&self) -> Result<Option<u8>> {
        self.space.call(Call::indexing_progress)
    }

    /// Returns whether the space belongs to a [shared store](crate::SharedKey), whose content other
    /// people can read and write. Fails if the store's key file is unreadable.
    pub fn is_shared(&self) -> Result<bool> {
        Ok(self.shared_store_id()?.is_some())
    }

    /// Like [`Inspector::is_shared`], but returns the [id](crate::SharedKey::id) of the store.
    pub fn shared_store_id(&self) -> Result<Option<String>> {
        let key = self.space.store.cluster().shared_key()?;
        Ok(key.map(|key| key.id()))
    }

    /// Returns the directory in which an application can cache data that it derives from this
    /// space, or `None` if the store is in memory or closed. Create it, but not its parent, when
    /// you need it.
    ///
    /// The directory is neither replicated nor verified, and may be deleted at any time. It is
    /// always deleted by [`Space::erase`] in this space on any node, by
    /// [`Maintenance::compact`](crate::Maintenance::compact), and when the space is dropped.
    ///
    /// To keep a concurrent erasure from missing a file, first open the file, then check that the
    /// patterns still exist, and then write to the open file. An erasure removes the patterns
    /// before it deletes the directory, so either the check fails or the file is deleted.
    pub fn cache_directory(&self) -> Option<PathBuf> {
        let index = self.space.store.access().folder()?.join("index");
        Some(cache_directory(&index, &self.space.name))
    }
}
