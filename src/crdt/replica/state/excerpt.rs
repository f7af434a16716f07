//! Reads the part of a large pattern that concerns a few episodes.

use std::collections::BTreeSet;

use super::Replica;
use crate::model::{EPISODES_MAX, EpisodeId, Pattern, PatternId};
use crate::replica::error::{Error, Result};
use crate::replica::storage::Storage;

/// The most capacity for episodes that a caller checks for, in addition to the sought ones.
const RESERVE: usize = 128;

impl<S: Storage + ?Sized> Replica<S> {
    /// Like [`Replica::get`], but may leave out episodes, so that the cost does not depend on their
    /// number: see [`Storage::excerpt`]. The result may also not show manual writes.
    ///
    /// Reads everything if adding `sought` would nearly fill the pattern, so checks of its capacity
    /// have the same result for the excerpt.
    pub fn excerpt(&self, id: &PatternId, sought: &BTreeSet<EpisodeId>) -> Result<Option<Pattern>> {
        let key = self.key(id);
        if self.lost.contains_key(&key) {
            return Err(Error::Lost(id.clone()));
        }

        let Some(excerpt) = self.stored_excerpt(&key, sought)? else {
            return Ok(None);
        };
        if let Some(omitted) = &excerpt.omitted
            && omitted.episode_count + sought.len() + RESERVE > EPISODES_MAX
        {
            return self.get(id);
        }
        self.resolve(excerpt).map(Some)
    }
}
