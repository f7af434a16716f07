//! Finds removed data in the log of a replica, and keeps it out of fetched states.

use std::collections::btree_map;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::error::Result;
use super::state::Replica;
use super::storage::{Position, Record, State, Storage};
use crate::model::codec::{content_digest, unique_dot};
use crate::model::{Content, Digest, Dot, Entries, Entry, Key, PatternId};

/// A key that stands for all patterns of a space, so that a request erases their whole history.
pub const ALL_PATTERNS: Key = Digest([0; 16]);

/// A scan returns once it has read this many bytes of the log, so that writes can run in between.
const PAGE_BYTES: Position = 1024 * 1024;

impl<S: Storage + ?Sized> Replica<S> {
    /// Drops the parts of a peer's state that this replica has certainly removed, so that a
    /// catch-up neither logs nor restores them.
    pub fn without_removed(&self, mut state: State) -> Result<State> {
        let key = self.key(&state.pattern);
        if self.has_lost_entries(&key) {
            return Ok(state);
        }

        let own = self.entries_at(&key)?;
        let before = state.entries.contents();
        state.entries.drop_removed(&own, |dot| {
            self.has_applied(dot) && !self.is_doubtful(&key, &state.pattern, dot)
        });

        if state.entries.contents() != before {
            state.drop_unreferenced_contents();
        }
        Ok(state)
    }

    /// Whether an entry that the pattern is missing may be lost instead of removed.
    pub fn may_have_lost(&self, key: &Key) -> bool {
        self.has_lost_entries(key) || self.has_damaged_log()
    }

    /// Counts the applied events that were written with this dot. A fork can produce several.
    pub fn count_events_with(&self, dot: &Dot) -> Result<usize> {
        if !self.forks.contains(&dot.actor) {
            return Ok(self.has_applied(dot).into());
        }

        // Each event of a forked actor has a row of its own.
        let mut count = 0;
        for row in self.versions.iter().filter(|row| row.counter == 1) {
            let unique = self.newest(*row.actor);
            count += usize::from(unique_dot(dot, self.storage.hash(&unique)?) == unique);
        }
        Ok(count)
    }

    /// Scans the first page of `range` in the log. Returns the keys among `keys` of the patterns
    /// about which the page holds more than their current state, and the rest of the range.
    ///
    /// The rest ends at the current end of the log at the latest, so writes cannot prolong a scan.
    /// Later records hold nothing that has been removed by now.
    ///
    /// Returns [`ALL_PATTERNS`] alone if a record is damaged, or if `keys` contains it and any
    /// pattern has such a record.
    pub fn find_traces(
        &self,
        keys: &BTreeSet<Key>,
        range: Range<Position>,
    ) -> Result<(BTreeSet<Key>, Range<Position>)> {
        let mut position = range.start.max(self.storage.log_start());
        let end = range.end.min(self.storage.log_end());
        let page_end = end.min(position.saturating_add(PAGE_BYTES));

        let is_all = keys.contains(&ALL_PATTERNS);
        let mut found = BTreeSet::new();
        // A large pattern has many records, and is read only once for all of them.
        let mut states = BTreeMap::new();
        while position < page_end {
            let record;
            (record, position) = self.read_record(position)?;
            let Some(record) = record else {
                return Ok(([ALL_PATTERNS].into(), end..end));
            };

            for pattern in named_patterns(&record) {
                let key = self.key(pattern);
                let is_sought = is_all || keys.contains(&key) && !found.contains(&key);
                if !is_sought {
                    continue;
                }
                let current = match states.entry(key) {
                    btree_map::Entry::Occupied(slot) => slot.into_mut(),
                    btree_map::Entry::Vacant(slot) => {
                        slot.insert(Current::new(self.entries_at(&key)?))
                    }
                };
                if !current.includes(&record, pattern) {
                    if is_all {
                        return Ok(([ALL_PATTERNS].into(), end..end));
                    }
                    found.insert(key);
                }
            }
        }
        Ok((found, position..end))
    }

    /// Returns a page of the labels, texts and metadata in the log from `position` on, current or
    /// not, and the position of the next page. Skips damaged records.
    pub fn logged_texts(&self, position: Position) -> Result<(Vec<String>, Option<Position>)> {
        let mut position = position.max(self.storage.log_start());
        let page_end = position.saturating_add(PAGE_BYTES);
        let mut texts = Vec::new();
        while position < page_end.min(self.storage.log_end()) {
            let record;
            (record, position) = self.read_record(position)?;
            let Some(record) = record else {
                continue;
            };

            let labels = entries_in(&record)
                .filter_map(|(_, entry)| entry.description.as_ref()?.label.as_ref());
            texts.extend(labels.map(ToString::to_string));
            for content in record.contents() {
                match content {
                    Content::Text(text) => texts.push(text.to_string()),
                    Content::Metadata(metadata) => texts.push(metadata.as_str().into()),
                    Content::Embedding(_) => {}
                }
            }
        }
        Ok((
            texts,
            (position < self.storage.log_end()).then_some(position),
        ))
    }
}

/// The pattern ids that a record contains.
fn named_patterns(record: &Record) -> &[PatternId] {
    match record {
        Record::Event { event, .. } => std::slice::from_ref(&event.pattern),
        Record::Fetched(State { pattern, .. })
        | Record::Snapshot {
            state: Some(State { pattern, .. }),
            ..
        }
        | Record::Contents(pattern, _)
        | Record::Restored(pattern) => std::slice::from_ref(pattern),
        Record::CatchUp(catch_up) => &catch_up.removed,
        _ => &[],
    }
}

/// The entries that a record contains.
fn entries_in(record: &Record) -> Box<dyn Iterator<Item = (&Dot, &Entry)> + '_> {
    match record {
        Record::Event { event, .. } => Box::new([(&event.dot, &event.writes)].into_iter()),
        Record::Fetched(state)
        | Record::Snapshot {
            state: Some(state), ..
        } => Box::new(state.entries.iter()),
        _ => Box::new(std::iter::empty()),
    }
}

/// The current state of a pattern.
struct Current {
    entries: Entries,
    contents: BTreeSet<Digest>,
}

impl Current {
    fn new(entries: Entries) -> Self {
        let contents = entries.contents();
        Self { entries, contents }
    }

    /// Whether everything that a record holds about the pattern is part of this state.
    fn includes(&self, record: &Record, pattern: &PatternId) -> bool {
        let is_referenced = |content| self.contents.contains(&content_digest(pattern, content));
        // A removal can name episodes.
        let is_removal = matches!(record, Record::Event { event, .. } if !event.removes.is_empty());

        !self.entries.is_empty()
            && !is_removal
            && entries_in(record).all(|(dot, entry)| self.entries.get(dot) == Some(entry))
            && record.contents().iter().all(is_referenced)
    }
}
