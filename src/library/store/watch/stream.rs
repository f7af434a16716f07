//! [`WatchStream`]: the changes to a space, for async code.
//!
//! The stream lends its [`Watch`] to the pool for each read, which never waits for a change. The
//! stream, and not the caller's future, owns the read in progress, so a cancelled poll loses
//! nothing. After a read that has found no change, the stream waits for a listener: that of the
//! writer thread, or that of a long poll if another process has the store open.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, future, mem, thread};

use consilience_crdt::model::SpaceName;
use event_listener::EventListener;
use futures_core::{FusedStream, Stream};

use super::{Change, Watch, changes_call, long_poll};
use crate::concurrency::{next_tick, unblock};
use crate::error::Result;
use crate::process::WeakHolder;
use crate::store::handle::long_polls::LongPolls;
use crate::store::space::Space;
use crate::writer::Cursor;

/// The timeout of one long poll, after which its thread checks whether any stream still waits.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// An async stream of the changes to a space, returned by [`Watch::into_stream`].
///
/// It yields the same items as [`Watch`], and has the same cursors. It ends when the store is
/// closed, or after the error for a dropped space. After any other error, it pauses briefly and
/// tries again.
///
/// The stream works with any runtime. It reads on the threads of [`unblock`], and needs no thread
/// while it waits. If another process has the store open, the waiting streams of each space share
/// one further thread.
///
/// Polling is cancel safe: no change is lost if another branch of a `select!` completes first.
/// Dropping the stream ends it, and it never keeps a program from exiting.
#[must_use = "a stream does nothing unless it is polled"]
pub struct WatchStream {
    space: SpaceName,
    /// The cursor of the watcher when it was last in this stream.
    cursor: Option<Cursor>,
    state: State,
}

enum State {
    /// There may be more changes.
    Active(Watch),
    /// The pool has the watcher.
    Reading(Reading),
    /// All changes have been yielded, or the last read has failed.
    Idle(Watch, EventListener),
    Ended,
}

/// A read in progress, which gives the watcher back.
type Reading = Pin<Box<dyn Future<Output = (Watch, Result<Found>)> + Send + Sync>>;

/// The result of a read.
enum Found {
    Change(Box<Change>),
    /// There is no change until this listener is woken.
    Nothing(EventListener),
    /// There was no change, but nothing would tell of one that has arrived since.
    ReadAgain,
}

impl Watch {
    /// Converts the watcher into an async [`Stream`] that continues where the watcher is.
    ///
    /// ```
    /// use consilience::{Change, Store};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), consilience::Error> {
    /// # let space = Store::in_memory()?.space("default")?;
    /// # space.cite("tea", ["ep-1"])?;
    /// let mut changes = space.watch(None).into_stream();
    /// while let Some(change) = changes.recv().await {
    ///     if let Change::Updated(pattern) = change? {
    ///         println!("{} has {} episodes", pattern.id, pattern.episodes.len());
    /// #       break;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn into_stream(self) -> WatchStream {
        let mut stream = WatchStream {
            space: self.space.name.clone(),
            cursor: None,
            state: State::Ended,
        };
        stream.resume(self);
        stream
    }

    /// Returns the next change without waiting for one.
    fn read(&mut self) -> Result<Found> {
        let listener = self.space.store.access().subscribe(&self.space.name)?;
        if let Some(change) = self.next_within(Duration::ZERO)? {
            return Ok(Found::Change(Box::new(change)));
        }

        match (listener, self.cursor) {
            (Some(listener), _) => Ok(Found::Nothing(listener)),
            (None, Some(cursor)) => self.space.join_long_poll(cursor),
            (None, None) => Ok(Found::ReadAgain),
        }
    }
}

impl Space {
    /// Subscribes to the changes after `cursor`, which another process commits.
    fn join_long_poll(&self, cursor: Cursor) -> Result<Found> {
        let polls = self.store.long_polls();
        // With a handle of the store, the thread would keep that open.
        let holder = self.store.access().current_holder();
        let start = || {
            let (space, polls) = (self.name.clone(), polls.clone());
            let thread = thread::Builder::new().name("consilience-watch".into());
            thread
                .spawn(move || wake_after_change(&holder, &space, cursor, &polls))
                .map(drop)
        };
        let listener = polls.join(&self.name, cursor, start)?;
        Ok(listener.map_or(Found::ReadAgain, Found::Nothing))
    }
}

/// Wakes the streams of a space after the next change. Ends earlier if none waits any more.
fn wake_after_change(
    holder: &WeakHolder,
    space: &SpaceName,
    mut cursor: Cursor,
    polls: &LongPolls,
) {
    while !polls.end_if_unused(space) {
        let call = changes_call(space.clone(), Some(cursor), LONG_POLL_TIMEOUT);
        match long_poll(LONG_POLL_TIMEOUT, || holder.call(&call)) {
            Ok(changes) if changes.is_empty() => cursor = changes.cursor,
            // After an error, the streams find the new lock holder, or report that there is none.
            _ => return polls.end(space),
        }
    }
}

impl WatchStream {
    /// Waits for the next change, or returns `None` if the stream has ended. This is `next` of
    /// `StreamExt`, for programs without that trait. It is cancel safe.
    pub async fn recv(&mut self) -> Option<Result<Change>> {
        future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns a cursor that resumes after the last yielded change: see [`Watch::cursor`].
    pub fn cursor(&self) -> Option<Cursor> {
        self.cursor
    }

    /// Takes the watcher back, after it has yielded a change or finished a read.
    fn resume(&mut self, watch: Watch) {
        self.cursor = watch.cursor();
        if !watch.has_ended {
            self.state = State::Active(watch);
        }
    }

    /// Takes the watcher back, and reads again only when `listener` is woken.
    fn wait(&mut self, watch: Watch, listener: EventListener) {
        self.cursor = watch.cursor();
        self.state = State::Idle(watch, listener);
    }
}

impl Stream for WatchStream {
    type Item = Result<Change>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match mem::replace(&mut self.state, State::Ended) {
                State::Active(mut watch) => {
                    if let Some(change) = watch.ready.pop_front() {
                        self.resume(watch);
                        return Poll::Ready(Some(Ok(change)));
                    }
                    self.state = State::Reading(Box::pin(unblock(move || {
                        let found = watch.read();
                        (watch, found)
                    })));
                }
                State::Reading(mut reading) => {
                    let Poll::Ready((mut watch, found)) = reading.as_mut().poll(context) else {
                        self.state = State::Reading(reading);
                        return Poll::Pending;
                    };
                    match found {
                        Ok(Found::Change(change)) => {
                            self.resume(watch);
                            return Poll::Ready(Some(Ok(*change)));
                        }
                        Ok(Found::Nothing(listener)) => self.wait(watch, listener),
                        Ok(Found::ReadAgain) => self.resume(watch),
                        Err(error) => {
                            let item = watch.fail(error);
                            if !watch.has_ended {
                                self.wait(watch, next_tick());
                            }
                            return Poll::Ready(item);
                        }
                    }
                }
                State::Idle(watch, mut listener) => {
                    if Pin::new(&mut listener).poll(context).is_pending() {
                        self.state = State::Idle(watch, listener);
                        return Poll::Pending;
                    }
                    self.resume(watch);
                }
                State::Ended => return Poll::Ready(None),
            }
        }
    }
}

impl FusedStream for WatchStream {
    fn is_terminated(&self) -> bool {
        matches!(self.state, State::Ended)
    }
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream")
            .field("space", &self.space.as_str())
            .field("cursor", &self.cursor)
            .finish_non_exhaustive()
    }
}
