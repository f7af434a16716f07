//! The change feed behind watchers: which patterns of a space changed after a cursor.
//!
//! A cursor is a log id and a position in that log. Changes are found by scanning the durable log
//! from that position. If the cursor belongs to another log or to a dropped replica, or its records
//! are compacted or damaged, the result says that the changes are unknown rather than omitting any.
//!
//! A merge holds the feed back until it is complete. If a local write has returned since the merge
//! began, readers wait for the merge, so that every kind of read shows that write.

mod edits;
pub(super) mod journal;
pub(super) mod spaces;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind::InvalidData, ErrorKind::NotFound};
use std::str::FromStr;
use std::time::{Duration, Instant};

use consilience_crdt::model::{PatternId, SpaceName};
use consilience_crdt::replica::{Position, Record, Theirs};
use event_listener::{EventListener, Listener};
use serde::{Deserialize, Serialize};

use super::handle::Writer;
use super::shared::View;
use crate::error::{Error, ErrorKind, Result};
use crate::storage::Detail;

/// A batch ends after this many changed patterns, or this many bytes of the log. A watcher reads
/// each pattern of a batch in full, so one batch must span many events of a large pattern.
const BATCH_PATTERNS: usize = 1024;
const BATCH_BYTES: Position = 4 * 1024 * 1024;

/// A position in the change feed of a space, valid for one store. Save it with `Display` and
/// restore it with `FromStr`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Cursor {
    log: u64,
    position: Position,
}

impl Cursor {
    /// The position in the log.
    pub(crate) fn position(self) -> Position {
        self.position
    }

    /// Whether this is a position of the space with this view, in the log with this id.
    fn is_valid(self, log: u64, view: &View) -> bool {
        self.log == log && (view.valid_from..=view.end).contains(&self.position)
    }

    /// Whether this cursor is at or past `end` in the same log.
    pub fn reaches(self, end: Self) -> bool {
        self.log == end.log && self.position >= end.position
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}:{}", self.log, self.position)
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parsed = text.split_once(':').and_then(|(log, position)| {
            let log = u64::from_str_radix(log, 16).ok()?;
            Some(Self {
                log,
                position: position.parse().ok()?,
            })
        });

        parsed.ok_or_else(|| {
            Error::new(
                ErrorKind::Invalid,
                format!("\"{text}\" is not a cursor returned by a watcher"),
            )
        })
    }
}

/// Patterns that have changed after a cursor.
#[derive(Serialize, Deserialize)]
pub struct Changes {
    /// `None` if the log does not reach back to the cursor.
    pub patterns: Option<Vec<PatternId>>,
    pub cursor: Cursor,
}

impl Changes {
    /// Whether it is known that no pattern has changed.
    pub fn is_empty(&self) -> bool {
        self.patterns.as_ref().is_some_and(Vec::is_empty)
    }

    /// Advances `cursor` to the latest change with calls of `read`, which must not wait for one.
    /// Returns the patterns changed in between, or `None` if any pattern may have changed.
    pub fn collect(
        cursor: &mut Option<Cursor>,
        read: impl Fn(Option<Cursor>) -> Result<Self>,
    ) -> Result<Option<BTreeSet<PatternId>>> {
        let end = read(None)?.cursor;
        let mut changed = BTreeSet::new();
        while cursor.is_none_or(|cursor| !cursor.reaches(end)) {
            let Self {
                patterns,
                cursor: next,
            } = read(*cursor)?;
            *cursor = Some(next);
            // A reset moves the cursor to the end. Stop here, because if the log id has changed,
            // for example when a clone separates, no cursor will ever reach `end`.
            let Some(patterns) = patterns else {
                return Ok(None);
            };
            changed.extend(patterns);
        }
        Ok(Some(changed))
    }
}

impl Writer {
    /// Returns the patterns that changed after `cursor`, blocking for up to `timeout` if there are
    /// none yet. Waiting for a merge that hides a local write can take longer.
    pub fn changes(
        &self,
        space: &SpaceName,
        mut cursor: Option<Cursor>,
        timeout: Duration,
    ) -> Result<Changes> {
        let deadline = Instant::now() + timeout;
        let mut listener: Option<EventListener> = None;
        loop {
            if !timeout.is_zero() || !self.is_fast_path() {
                self.commits()?;
            }
            let view = self.view_with_own_writes(space)?;
            let changes = self.next_changes(&view, cursor)?;

            let is_at_end = changes.cursor.position >= view.end;
            if !changes.is_empty() || (is_at_end && Instant::now() >= deadline) {
                return Ok(changes);
            }

            if is_at_end {
                match listener.take() {
                    Some(listener) => _ = listener.wait_deadline(deadline),
                    None => listener = Some(self.shared.watchers.subscribe(space)),
                }
            }
            cursor = Some(changes.cursor);
        }
    }

    /// Advances `cursor` to the latest change. Returns the patterns that have changed in between,
    /// or all of them if that is unknown.
    pub fn changed_ids(
        &self,
        space: &SpaceName,
        cursor: &mut Option<Cursor>,
    ) -> Result<BTreeSet<PatternId>> {
        let read = |cursor| self.changes(space, cursor, Duration::ZERO);
        match Changes::collect(cursor, read)? {
            Some(changed) => Ok(changed),
            None => Ok(self.all_ids(space)?.into_iter().collect()),
        }
    }

    /// Returns a listener that is woken by the next change to the space, or when the store closes.
    /// Fails if it is already closed.
    pub fn subscribe(&self, space: &SpaceName) -> Result<EventListener> {
        let listener = self.shared.watchers.subscribe(space);
        self.commits()?;
        Ok(listener)
    }

    /// Returns a view whose end is past all local writes that have returned. Fails if that takes a
    /// merge which cannot be committed.
    pub(super) fn view_with_own_writes(&self, space: &SpaceName) -> Result<View> {
        let mut view = self.existing(space)?;
        let written_until = view.written_until;
        while view.end < written_until {
            // Each commit advances the merge.
            self.run(space, |_| Ok(()))?;
            view = self.existing(space)?;
        }
        Ok(view)
    }

    /// Returns the changes in one batch of records after `cursor`, which can be none although more
    /// follow. Unlike [`Writer::changes`], this also works while the store is being closed.
    pub fn next_changes(&self, view: &View, cursor: Option<Cursor>) -> Result<Changes> {
        let log = self.identity().log;
        let at = |position| Cursor { log, position };
        let unknown_changes = || Changes {
            patterns: None,
            cursor: at(view.end),
        };

        let position = match cursor.filter(|cursor| cursor.is_valid(log, view)) {
            Some(cursor) if cursor.position >= view.unchanged_since => view.end,
            Some(cursor) => cursor.position,
            None => return Ok(unknown_changes()),
        };

        self.read_index(
            || match self.changed_between(view.number, position, view.end) {
                Ok((patterns, next)) => Ok(Changes {
                    patterns: Some(patterns.into_iter().collect()),
                    cursor: at(next),
                }),
                // The log has been truncated, a record is damaged, or a pattern is lost.
                Err(error) if matches!(error.kind(), NotFound | InvalidData) => {
                    Ok(unknown_changes())
                }
                Err(error) => Err(error.into()),
            },
        )
    }

    /// Scans one batch of records from `position`. Returns the patterns they change and the
    /// position after the batch.
    fn changed_between(
        &self,
        space: u16,
        mut position: Position,
        end: Position,
    ) -> io::Result<(BTreeSet<PatternId>, Position)> {
        let reader = self.reader();
        let mut patterns = BTreeSet::new();
        let batch_end = end.min(position.saturating_add(BATCH_BYTES));
        let mut scan = reader.scan(space);
        while position < batch_end && patterns.len() < BATCH_PATTERNS {
            let (raw, next) = scan(position)?;
            let Some(raw) = raw else {
                position = reader.skip_others(space, next, end);
                continue;
            };
            position = next;
            if let Some(event) = raw.event()? {
                patterns.insert(event.pattern);
                continue;
            }

            match raw.decode()? {
                Record::CatchUp(catch_up) => {
                    patterns.extend(catch_up.removed);
                    for (key, theirs) in catch_up.patterns {
                        if let Some(stored) = reader.pattern(space, &key, Detail::Head)? {
                            patterns.insert(stored.pattern);
                        } else if let Theirs::Fetched(at) = theirs
                            && let (Some(Record::Fetched(state)), _) = reader.record(space, at)?
                        {
                            patterns.insert(state.pattern);
                        }
                    }
                }
                Record::Restored(pattern) => {
                    patterns.insert(pattern);
                }
                Record::Snapshot { lost: Some(_), .. } => return Err(InvalidData.into()),
                // Renamed entries no longer count as an engine's, in any pattern.
                Record::Fork(events) if events.actor.is_engine() && !events.hashes.is_empty() => {
                    return Err(InvalidData.into());
                }
                _ => {}
            }
        }

        Ok((patterns, position))
    }
}
