//! An ordered, resumable stream of the changes to a space.
//!
//! A watcher long-polls for the ids of the patterns changed after its cursor, then reads their
//! current state. If the cursor cannot be used, it emits a reset and lists every pattern. Delivery
//! is at least once: resuming from a saved cursor can repeat changes.

pub mod stream;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::iter::FusedIterator;
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience_crdt::model::{Key, Pattern, PatternId, SpaceName};

use super::space::Space;
use crate::error::{Error, ErrorKind, Result};
use crate::process::{Call, Request};
use crate::writer::Changes;
use crate::writer::Cursor;

/// The timeout of a single long poll.
const WAIT_MAX: Duration = Duration::from_secs(3600);
/// The pause between two polls of a process that has too many watchers to let this one wait.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A notification of a local or remote change, yielded by [`Watch`] and [`WatchStream`](crate::WatchStream).
///
/// It serializes as `{"change": "updated", "pattern": …}` with a
/// [`PlainPattern`](crate::PlainPattern), as `{"change": "removed", "id": …}` or as
/// `{"change": "reset"}`.
#[derive(Clone, PartialEq, Debug)]
pub enum Change {
    /// The pattern was created or modified. Holds its current state.
    Updated(Pattern),
    /// The pattern has been removed.
    Removed(PatternId),
    /// Discard all cached patterns; an update for every pattern follows.
    ///
    /// Sent when watching without a cursor, when the log no longer reaches back to the cursor, and
    /// after damage.
    Reset,
}

/// A blocking iterator over the changes to a space, returned by [`Space::watch`]. Async code
/// [turns it into a stream](Self::into_stream).
pub struct Watch {
    space: Space,
    cursor: Option<Cursor>,
    /// The cursor before the changes in `ready`.
    resume_cursor: Option<Cursor>,
    /// While listing all patterns after a reset, the start key of the next page.
    next_page: Option<Key>,
    ready: VecDeque<Change>,
    /// Whether the store was closed, or the iterator has reported that the space was dropped.
    has_ended: bool,
}

impl Space {
    /// Watches for local and remote changes after `cursor`, blocking until new ones arrive.
    ///
    /// Without a cursor, the watcher first yields [`Change::Reset`] and then every pattern.
    ///
    /// ```
    /// # use consilience::{Cursor, Store};
    /// # fn main() -> Result<(), consilience::Error> {
    /// # let store = Store::in_memory()?;
    /// # let saved = None::<String>;
    /// # let space = store.space("default")?;
    /// # space.cite("pattern", ["episode"])?;
    /// let cursor = saved.map(|text| text.parse::<Cursor>()).transpose()?;
    /// let mut watch = space.watch(cursor);
    /// while let Some(change) = watch.next() {
    ///     println!("{:?}", change?);
    ///     if let Some(cursor) = watch.cursor() {
    ///         let save = cursor.to_string();
    /// #       return Ok(());
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, cursor: Option<Cursor>) -> Watch {
        Watch {
            space: self.clone(),
            cursor,
            resume_cursor: cursor,
            next_page: None,
            ready: VecDeque::new(),
            has_ended: false,
        }
    }

    /// Returns a cursor positioned after the latest change. A watcher that starts from it sees only
    /// later changes.
    pub fn cursor(&self) -> Result<Cursor> {
        Ok(self.changes(None, Duration::ZERO)?.cursor)
    }

    fn changes(&self, cursor: Option<Cursor>, timeout: Duration) -> Result<Changes> {
        self.call(|space| changes_call(space, cursor, timeout))
    }

    /// Advances `cursor` to the latest change and returns the ids of the patterns changed in
    /// between, or `None` if any pattern may have changed.
    #[doc(hidden)]
    pub fn changed_since(
        &self,
        cursor: &mut Option<Cursor>,
    ) -> Result<Option<BTreeSet<PatternId>>> {
        Changes::collect(cursor, |cursor| self.changes(cursor, Duration::ZERO))
    }
}

fn changes_call(space: SpaceName, cursor: Option<Cursor>, timeout: Duration) -> Request<Changes> {
    // Round up, or the caller would busy-poll during the last millisecond.
    let wait = u64::try_from(timeout.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
    Call::changes(space, cursor, wait)
}

/// Calls `ask`, and pauses if the lock holder has answered without waiting for `timeout`.
fn long_poll(timeout: Duration, ask: impl FnOnce() -> Result<Changes>) -> Result<Changes> {
    let asked = Instant::now();
    let changes = ask()?;
    if changes.is_empty() {
        sleep(timeout.min(POLL_INTERVAL).saturating_sub(asked.elapsed()));
    }
    Ok(changes)
}

impl Watch {
    /// Returns a cursor that [`Space::watch`] can use to resume after the last yielded change.
    ///
    /// Several changes can share a cursor, so a resumed watcher may repeat some of them. After a
    /// reset, returns `None` until every pattern has been yielded.
    pub fn cursor(&self) -> Option<Cursor> {
        if self.ready.is_empty() && self.next_page.is_none() {
            self.cursor
        } else {
            self.resume_cursor
        }
    }

    /// Waits up to `timeout` for the next change, and returns `None` if there is none.
    pub fn next_within(&mut self, timeout: Duration) -> Result<Option<Change>> {
        let start = Instant::now();
        loop {
            if let Some(change) = self.ready.pop_front() {
                return Ok(Some(change));
            }

            // State advances only after a successful read, so a call can be retried after an error.
            if let Some(from) = self.next_page {
                let (patterns, next_page) = self.space.page(from)?;
                self.ready.extend(patterns.into_iter().map(Change::Updated));
                self.next_page = next_page;
                continue;
            }

            let timeout = timeout.saturating_sub(start.elapsed()).min(WAIT_MAX);
            let Changes { patterns, cursor } =
                long_poll(timeout, || self.space.changes(self.cursor, timeout))?;
            let Some(patterns) = patterns else {
                self.resume_cursor = None;
                self.cursor = Some(cursor);
                self.ready.push_back(Change::Reset);
                self.next_page = Some(Key::default());
                continue;
            };

            let timed_out = patterns.is_empty() && timeout.is_zero();
            let mut changes = VecDeque::new();
            for id in patterns {
                changes.push_back(match self.space.find(&id) {
                    // Skip a lost pattern. It is reported as updated once a peer restores it.
                    Err(error) if error.kind() == ErrorKind::Damaged => continue,
                    pattern => pattern?.map_or(Change::Removed(id), Change::Updated),
                });
            }
            self.resume_cursor = self.cursor.replace(cursor);
            self.ready = changes;
            if timed_out {
                return Ok(None);
            }
        }
    }

    /// Ends the watcher if `error` is final. Returns what an iterator or a stream yields for it.
    fn fail(&mut self, error: Error) -> Option<Result<Change>> {
        if error.is_store_closed() {
            self.has_ended = true;
            return None;
        }
        self.has_ended = error.kind() == ErrorKind::Closed;
        Some(Err(error))
    }
}

/// Blocks until the next change. Ends when the store is closed, or after yielding the error for a
/// dropped space. To stop waiting earlier, use [`Watch::next_within`].
impl Iterator for Watch {
    type Item = Result<Change>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.has_ended {
            match self.next_within(WAIT_MAX) {
                Ok(None) => {}
                Ok(Some(change)) => return Some(Ok(change)),
                Err(error) => return self.fail(error),
            }
        }
        None
    }
}

impl FusedIterator for Watch {}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("space", &self.space.name())
            .field("cursor", &self.cursor())
            .finish_non_exhaustive()
    }
}
