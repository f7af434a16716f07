//! Tells an id that a space has had from one that is misspelled or belongs to another space.

use std::collections::BTreeSet;

use consilience_crdt::model::PatternId;
use consilience_crdt::model::codec::key;
use itertools::Itertools;

use super::Inspector;
use crate::erasure::{ALL_PATTERNS, Erasure};
use crate::error::{Error, ErrorKind, Result};
use crate::process::Call;
use crate::store::space::ids::normalize;

/// The most ids that an error lists.
const LISTED_MAX: usize = 10;

impl Inspector<'_> {
    /// Returns `true` if this node has any trace of a pattern: it exists, it was removed but still
    /// appears in the log or in the tombstones kept for a [`Feed`](crate::Feed), or it was erased
    /// in the last 90 days.
    ///
    /// Scans the whole log if the pattern does not exist.
    pub fn has_traces(&self, pattern: impl AsRef<str>) -> Result<bool> {
        let id = PatternId::new(pattern.as_ref())?;
        Ok(self.without_traces([id].into())?.is_empty())
    }

    /// Prepares an erasure. Returns the ids to erase, and the error that the erasure should end
    /// with if this node has no [trace](Self::has_traces) of some. Scans the log at most twice.
    #[doc(hidden)]
    pub fn find_to_erase<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
    ) -> Result<(BTreeSet<PatternId>, Option<Error>)> {
        let mut ids = self.space.stored_ids(patterns)?;
        let mut missed = self.without_traces(ids.clone())?;

        // A loaded pattern can have been removed without a tombstone.
        let normalized = missed.iter().filter_map(|id| normalize(id.as_str()));
        let unknown = self.without_traces(normalized.collect())?;
        missed.retain(|id| match normalize(id.as_str()) {
            Some(normalized) if !unknown.contains(&normalized) => {
                ids.insert(normalized);
                false
            }
            _ => true,
        });
        let missed = Vec::from_iter(missed);
        Ok((ids, (!missed.is_empty()).then(|| self.no_trace_of(&missed))))
    }

    /// Returns the error with which an erasure ends if it has missed these ids.
    #[doc(hidden)]
    pub fn no_trace_of(&self, ids: &[impl AsRef<str>]) -> Error {
        let listed = ids
            .iter()
            .take(LISTED_MAX)
            .map(AsRef::as_ref)
            .join("\", \"");
        let more = if ids.len() > LISTED_MAX { ", …" } else { "" };
        let message = format!(
            "this node has no trace of \"{listed}\"{more} in space \"{}\", so check the spelling and \
             the space: the erasure was still carried out, and reaches any other nodes",
            self.space.name
        );
        Error::new(ErrorKind::NotFound, message)
    }

    fn without_traces(&self, ids: BTreeSet<PatternId>) -> Result<BTreeSet<PatternId>> {
        let mut missing = BTreeSet::new();
        for id in ids {
            if !self.space.has_pattern_or_tombstone(id.as_str())? {
                missing.insert(id);
            }
        }
        if !missing.is_empty() {
            missing = &missing - &self.erased_among(&missing)?;
        }
        if missing.is_empty() {
            return Ok(missing);
        }
        let logged = |space| Call::logged(space, missing.clone());
        Ok(&missing - &self.space.call(logged)?)
    }

    /// Returns the ids that a request of the last 90 days names, if it found something to erase
    /// here. A request for the whole history names no pattern, and neither does the erasure of a
    /// local space, which leaves no request. Their marks have the ids.
    fn erased_among(&self, ids: &BTreeSet<PatternId>) -> Result<BTreeSet<PatternId>> {
        let store = &self.space.store;
        // A store that is not writable cannot list its requests.
        let mut requests = store.erasures().unwrap_or_default();
        if let Ok(progress) = store.call(&Call::erasure_progress()) {
            let found = progress.iter().filter(|each| each.has_found);
            let found: BTreeSet<_> = found.map(|each| &each.id).collect();
            requests.retain(|request| found.contains(&request.id));
        }

        let keys: BTreeSet<_> = requests.iter().flat_map(|request| &request.keys).collect();
        let space = Erasure::space_digest(&self.space.name);
        let is_unnamed =
            |request: &Erasure| request.keys == [ALL_PATTERNS] && request.concerns(space);
        let has_unnamed = self.space.name.is_local() || requests.iter().any(is_unnamed);
        let tombstones = self.space.tombstone_index()?;
        let marks = tombstones.erased().marks();

        let mut erased = ids.clone();
        erased.retain(|id| {
            keys.contains(&key(self.space.name(), id)) || has_unnamed && marks.names(id)
        });
        Ok(erased)
    }
}
