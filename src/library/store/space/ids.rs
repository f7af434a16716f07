//! Finds the pattern that a caller means by an id.
//!
//! Ids are compared as bytes, with one exception. [`Store::load_observations`](crate::Store) stores
//! a new id in Unicode NFC, so an id that has no pattern of its own stands for that form.

use std::collections::BTreeSet;

use consilience_crdt::model::PatternId;
use unicode_normalization::{UnicodeNormalization, is_nfc};

use super::Space;
use crate::error::{ErrorKind, Result};

impl Space {
    /// Parses an id, and returns the id under which its pattern is stored.
    pub(in crate::store) fn stored_id(&self, id: &str) -> Result<PatternId> {
        Ok(match self.normalized_id(id)? {
            Some(normalized) => PatternId::new(&normalized)?,
            None => PatternId::new(id)?,
        })
    }

    /// Applies [`Space::stored_id`] to each id.
    pub(in crate::store) fn stored_ids<P: AsRef<str>>(
        &self,
        ids: impl IntoIterator<Item = P>,
    ) -> Result<BTreeSet<PatternId>> {
        let ids = ids.into_iter();
        ids.map(|id| self.stored_id(id.as_ref())).collect()
    }

    /// Returns the NFC form of an id, if the space has a pattern or tombstone only in that form.
    pub(in crate::store) fn normalized_id(&self, id: &str) -> Result<Option<String>> {
        let Some(normalized) = normalize(id) else {
            return Ok(None);
        };
        let is_meant = !self.has_pattern_or_tombstone(id)?
            && self.has_pattern_or_tombstone(normalized.as_str())?;
        Ok(is_meant.then(|| normalized.to_string()))
    }

    /// Whether there is a pattern or a tombstone with exactly this id, even a damaged one.
    pub(in crate::store) fn has_pattern_or_tombstone(&self, id: &str) -> Result<bool> {
        let found = match self.find(id) {
            Ok(None) => self.tombstone(id),
            found => found,
        };
        match found {
            Err(error) if error.kind() == ErrorKind::Damaged => Ok(true),
            found => Ok(found?.is_some()),
        }
    }
}

/// Returns the NFC form of an id, if that is another valid id.
pub(in crate::store) fn normalize(id: &str) -> Option<PatternId> {
    if id.is_ascii() || is_nfc(id) {
        return None;
    }
    PatternId::new(&String::from_iter(id.nfc())).ok()
}
