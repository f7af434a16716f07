//! Finds the continuations of patterns without reading any: see `model/part.rs`.
//!
//! Patterns are stored by the hash of their id, so a search tries one number after the other.
//! Retention and removals leave gaps of any length, so it has to know where a series ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use consilience_crdt::model::{Digest, Part, PatternId, SpaceName};

use crate::concurrency::lock;
use crate::error::Result;
use crate::writer::{Cursor, Writer};

/// How many unused ids a search tries after the last known part. A damaged part cannot be listed.
const UNLISTED_GAP_MAX: usize = 32;
/// The number of series that one job of the writer thread looks up.
const BATCH_SIZE: usize = 1024;

/// The highest number that each series is known to have used.
#[derive(Clone, Default)]
pub struct SeriesEnds(BTreeMap<Digest, u16>);

impl SeriesEnds {
    /// Notes that patterns with these ids exist, or have existed.
    pub fn note<'a>(&mut self, ids: impl IntoIterator<Item = &'a PatternId>) {
        for Part { series, number } in ids.into_iter().filter_map(Part::of_continuation) {
            let end = self.0.entry(series).or_default();
            *end = number.max(*end);
        }
    }

    /// Returns the continuations of these patterns for which `exists` holds.
    pub fn find_continuations<E>(
        &self,
        ids: &[PatternId],
        exists: impl Fn(&PatternId) -> Result<bool, E>,
    ) -> Result<Vec<PatternId>, E> {
        let mut found = Vec::new();
        for first in ids.iter().map(Part::of).filter(|part| part.number == 0) {
            let mut end = self.0.get(&first.series).map_or(0, |end| usize::from(*end));
            for (number, id) in (1..).zip(first.later_ids()) {
                if number > end + UNLISTED_GAP_MAX {
                    break;
                }
                if exists(&id)? {
                    found.push(id);
                    end = end.max(number);
                }
            }
        }
        Ok(found)
    }
}

/// The series of one stored space. The first use lists its ids, and later ones only the changes.
pub struct StoredSeries {
    pub space: SpaceName,
    known: Mutex<(Option<Cursor>, SeriesEnds)>,
}

impl StoredSeries {
    pub fn new(space: SpaceName) -> Self {
        Self {
            space,
            known: Mutex::default(),
        }
    }

    /// Returns the current ends of the series that these patterns begin.
    pub fn ends_of(&self, ids: &[PatternId], writer: &Writer) -> Result<SeriesEnds> {
        // The lock is not held during the read, which can be slow.
        let mut cursor = lock(&self.known).0;
        let changed = writer.changed_ids(&self.space, &mut cursor)?;

        let (known_until, ends) = &mut *lock(&self.known);
        ends.note(&changed);
        *known_until = cursor;
        let series = ids.iter().map(|id| Part::of(id).series);
        let end = |series| Some((series, *ends.0.get(&series)?));
        Ok(SeriesEnds(series.filter_map(end).collect()))
    }

    /// Returns the stored continuations of these patterns.
    pub fn continuations(&self, ids: &[PatternId], writer: &Writer) -> Result<BTreeSet<PatternId>> {
        let mut found = BTreeSet::new();
        for ids in ids.chunks(BATCH_SIZE) {
            let (ends, ids) = (self.ends_of(ids, writer)?, ids.to_vec());
            found.extend(writer.inspect(&self.space, move |replica| {
                ends.find_continuations(&ids, |id| Ok(replica.has(&replica.key(id))))
            })?);
        }
        Ok(found)
    }
}
