//! Finds removed data in the log of a replica, and keeps it out of fetched states.

use std::collections::BTreeSet;

use super::request::ALL_PATTERNS;
use crate::model::codec::content_digest;
use crate::model::{Content, Dot, Entries, Entry, Key, PatternId};
use crate::replica::error::Result;
use crate::replica::state::{DAMAGED_LOG, Replica};
use crate::replica::storage::{Position, Record, State, Storage};

/// [`Replica::logged_texts`] returns a page once it has read this many bytes of the log.
const TEXTS_PAGE_BYTES: Position = 1024 * 1024;

impl<S: Storage + ?Sized> Replica<S> {
    /// Drops the parts of a peer's state that this replica has removed. A merge would ignore them,
    /// so its result is the same.
    pub(in crate::replica) fn without_removed(&self, mut state: State) -> Result<State> {
        let key = self.key(&state.pattern);
        if self.may_have_lost(&key) {
            return Ok(state);
        }

        let own = self.entries_at(&key)?;
        let before = state.entries.contents();
        state
            .entries
            .drop_removed(&own, |dot| self.has_applied(dot));

        let referenced = state.entries.contents();
        if referenced != before {
            let pattern = &state.pattern;
            state
                .contents
                .retain(|content| referenced.contains(&content_digest(pattern, content)));
        }
        Ok(state)
    }

    /// Whether an entry that the pattern is missing may be lost instead of removed.
    pub(super) fn may_have_lost(&self, key: &Key) -> bool {
        self.lost.contains_key(key) || self.lost.contains_key(&DAMAGED_LOG)
    }

    /// Scans the whole log, and returns the keys among `keys` of the patterns about which it holds
    /// more than their current state.
    ///
    /// Returns [`ALL_PATTERNS`] alone if a record is damaged, or if `keys` contains it and any
    /// pattern has such a record.
    pub(super) fn find_traces(&self, keys: &BTreeSet<Key>) -> Result<BTreeSet<Key>> {
        let is_all = keys.contains(&ALL_PATTERNS);
        let mut found = BTreeSet::new();
        for record in self.records(self.storage.log_start(), self.storage.log_end()) {
            let Some(record) = record? else {
                return Ok([ALL_PATTERNS].into());
            };

            for pattern in named_patterns(&record) {
                let key = self.key(pattern);
                let is_sought = is_all || keys.contains(&key) && !found.contains(&key);
                if is_sought && !is_current(&record, pattern, &self.entries_at(&key)?) {
                    if is_all {
                        return Ok([ALL_PATTERNS].into());
                    }
                    found.insert(key);
                }
            }
        }
        Ok(found)
    }

    /// Returns a page of the labels, texts and metadata in the log from `position` on, current or
    /// not, and the position of the next page. Skips damaged records.
    pub fn logged_texts(&self, position: Position) -> Result<(Vec<String>, Option<Position>)> {
        let mut position = position.max(self.storage.log_start());
        let page_end = position.saturating_add(TEXTS_PAGE_BYTES);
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

/// Whether everything that a record holds about a pattern is part of its `current` entries.
fn is_current(record: &Record, pattern: &PatternId, current: &Entries) -> bool {
    let referenced = current.contents();
    let is_referenced = |content| referenced.contains(&content_digest(pattern, content));
    // A removal can name episodes.
    let is_removal = matches!(record, Record::Event { event, .. } if !event.removes.is_empty());

    !current.is_empty()
        && !is_removal
        && entries_in(record).all(|(dot, entry)| current.get(dot) == Some(entry))
        && record.contents().iter().all(is_referenced)
}
