//! Reads the part of a large pattern that concerns a few episodes.

use std::collections::BTreeSet;

use super::error::{Error, Result};
use super::state::{Replica, Writable};
use super::storage::Storage;
use crate::model::{EpisodeId, Pattern, PatternId};

impl<S: Storage + ?Sized> Replica<S> {
    /// Like [`Replica::get`], but may leave out episodes, so that the cost does not depend on their
    /// number: see [`IndexedEntries::excerpt`](crate::model::IndexedEntries::excerpt). The result
    /// may also lack opinions, and signs of manual writes.
    pub fn excerpt(
        &mut self,
        id: &PatternId,
        sought: &BTreeSet<EpisodeId>,
    ) -> Result<Option<Pattern>> {
        let key = self.key(id);
        if self.lost.contains_key(&key) {
            return Err(Error::Lost(id.clone()));
        }

        let (entries, places) = match self.load_for_write(key)? {
            Writable::Uncached(entries, _) if entries.is_empty() => return Ok(None),
            Writable::Uncached(entries, places) => (entries, places),
            Writable::Cached => {
                let cached = self.cache.get(&key).expect("the pattern is cached");
                (cached.entries.excerpt(sought), cached.contents.clone())
            }
        };
        let mut contents = self.contents(id, &places)?;
        Pattern::read(id.clone(), entries, |digest| Ok(contents.remove(digest))).map(Some)
    }
}
