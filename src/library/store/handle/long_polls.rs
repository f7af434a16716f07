//! The long polls with which streams wait for the commits of another process.
//!
//! The streams of one space share a poll, which is listed here for as long as its thread runs.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::Mutex;

use consilience_crdt::model::SpaceName;
use event_listener::{Event, EventListener};

use crate::concurrency::lock;
use crate::writer::Cursor;

#[derive(Default)]
pub struct LongPolls(Mutex<BTreeMap<SpaceName, LongPoll>>);

struct LongPoll {
    /// The poll ends with the first change after this cursor.
    start: Cursor,
    ended: Event,
}

impl LongPolls {
    /// Returns a listener that is woken no later than by the first change after `cursor`. If the
    /// space has no poll, calls `start_poll`, which must start one at `cursor`.
    ///
    /// Returns `None` if the running poll has started after `cursor`, and may thus miss a change.
    /// The caller then reads again, which moves its cursor far enough.
    pub fn join(
        &self,
        space: &SpaceName,
        cursor: Cursor,
        start_poll: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Option<EventListener>> {
        let mut polls = lock(&self.0);
        let poll = match polls.entry(space.clone()) {
            Entry::Occupied(running) => running.into_mut(),
            Entry::Vacant(missing) => {
                start_poll()?;
                missing.insert(LongPoll {
                    start: cursor,
                    ended: Event::new(),
                })
            }
        };
        Ok(cursor.reaches(poll.start).then(|| poll.ended.listen()))
    }

    /// Removes the poll of a space, and wakes its streams.
    pub fn end(&self, space: &SpaceName) {
        let poll = lock(&self.0).remove(space);
        if let Some(poll) = poll {
            poll.ended.notify(usize::MAX);
        }
    }

    /// Wakes the streams of all spaces.
    pub fn wake_all(&self) {
        for poll in lock(&self.0).values() {
            poll.ended.notify(usize::MAX);
        }
    }

    /// Removes the poll of a space if no stream waits for it, and returns whether it did.
    pub fn end_if_unused(&self, space: &SpaceName) -> bool {
        let mut polls = lock(&self.0);
        if matches!(polls.get(space), Some(poll) if poll.ended.total_listeners() > 0) {
            return false;
        }
        polls.remove(space);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_does_not_join_a_poll_that_has_started_after_its_cursor() {
        let polls = LongPolls::default();
        let space = SpaceName::new("s").unwrap();
        let mut starts = 0;
        let mut join = |cursor: &str| {
            let start = || {
                starts += 1;
                Ok(())
            };
            polls.join(&space, cursor.parse().unwrap(), start).unwrap()
        };

        let listeners = ["1:20", "1:30", "1:10", "2:30"].map(&mut join);
        let joined = listeners.each_ref().map(Option::is_some);
        assert_eq!((joined, starts), ([true, true, false, false], 1));

        assert!(!polls.end_if_unused(&space));
        drop(listeners);
        assert!(polls.end_if_unused(&space));
    }
}
