//! Carries out the erasure requests of a store: see `erasure.rs`.
//!
//! A thread reviews the requests after each commit that may have made one due, and once more when
//! the store closes. So it does not matter how, or in which order, a request and its removals
//! arrive. Requests that arrive during a cleanup share the next one.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use super::retractor::Retractor;
use crate::erasure::{self, Cleanup, Erasure, Review};
use crate::platform::environment;
use crate::search::Search;
use crate::writer::{JournalCursor, Result, Writer, lock};

/// After a cleanup, a node backs off for this multiple of the time it took. Cleanups are expensive,
/// and any member can request one.
const BACKOFF_FACTOR: u32 = 10;
/// Minimum backoff after a failed cleanup, for example on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The bounds of the time between two reviews that find nothing to do. A review gets slower with
/// the number of requests.
const REVIEW_INTERVAL_MIN: Duration = Duration::from_millis(100);
const REVIEW_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// After this long, any commit leads to a review, because requests also expire.
const REVIEW_LIFETIME: Duration = Duration::from_secs(60);
/// A process that lives this long also looks for copies in the spaces that it has not changed.
const LONG_RUNNING: Duration = Duration::from_secs(10);

/// A handle to the thread. Dropping it waits for the last review.
pub struct Eraser {
    files: Arc<Files>,
    signal: Arc<Signal>,
    thread: Option<JoinHandle<()>>,
    /// The end of the backoff of [`Eraser::erase_due`].
    backoff_until: Mutex<Option<Instant>>,
}

/// Everything that a cleanup changes.
struct Files {
    writer: Writer,
    search: Arc<Search>,
    retractor: Arc<Retractor>,
    /// Held from the start of a review until its cleanup is recorded.
    cleaning: Mutex<LastReview>,
}

/// Tells the thread whether commits call for another review.
#[derive(Default)]
struct LastReview {
    /// The review, and when it began. `None` before the first one, and after a failure.
    review: Option<(Review, SystemTime)>,
    /// The review has seen the changes before this position.
    cursor: JournalCursor,
}

#[derive(Default)]
struct Signal {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    needs_review: bool,
    is_closing: bool,
}

impl Eraser {
    /// Starts the thread, unless the store is read-only.
    pub fn start(
        writer: Writer,
        search: Arc<Search>,
        retractor: Arc<Retractor>,
        is_read_only: bool,
    ) -> Result<Self> {
        let mut eraser = Self {
            files: Arc::new(Files {
                writer,
                search,
                retractor,
                cleaning: Mutex::default(),
            }),
            signal: Arc::default(),
            thread: None,
            backoff_until: Mutex::default(),
        };
        if is_read_only {
            return Ok(eraser);
        }

        // The previous process may have exited while a request was due.
        lock(&eraser.signal.state).needs_review = true;
        let signal = eraser.signal.clone();
        eraser.files.writer.on_commit(move |_| {
            if !std::mem::replace(&mut lock(&signal.state).needs_review, true) {
                signal.changed.notify_one();
            }
        });

        let files = eraser.files.clone();
        let signal = eraser.signal.clone();
        let thread = thread::Builder::new().name("consilience-erase".into());
        let run = environment::inherit(move || run(&files, &signal));
        eraser.thread = Some(thread.spawn(run)?);
        Ok(eraser)
    }

    /// Stores a request for patterns that were just removed, and carries it out. `share` publishes
    /// the request and its acknowledgement to connected nodes.
    pub fn erase(&self, erasure: Erasure, share: impl Fn() -> Result<()>) -> Result<()> {
        let mut writer = &self.files.writer;
        erasure::add(&mut writer, &[erasure])?;

        // Publish first, so that other nodes can start erasing now.
        let shared = share();
        // A cleanup that is ahead of this call may complete the request.
        let _cleaning = lock(&self.files.cleaning);
        self.files.carry_out(&Review::of_stored(&mut writer)?)?;
        shared.and_then(|()| share())
    }

    /// Erases patterns that were just removed and that no other node can have. Keeps no record.
    pub fn erase_private(&self, erasure: Erasure) -> Result<()> {
        let _cleaning = lock(&self.files.cleaning);
        self.files.carry_out(&Review::of_private(erasure))
    }

    /// Removes the copies that have just arrived. The last review cannot, because a store that is
    /// closing no longer lists its changes.
    pub fn before_close(&self) {
        if self.thread.is_some() && !self.files.writer.is_fast_path() {
            self.files.erase_copies();
            let review = Review::of_stored(&mut &self.files.writer);
            if let Err(error) = review.and_then(|review| self.files.prepare(&review))
                && !error.is_store_closed()
            {
                tracing::warn!(%error, "cannot remove the copies of erased patterns yet");
            }
        }
    }

    /// Does what the thread will do after its backoff.
    #[cfg(feature = "internals")]
    pub fn review(&self) -> Result<()> {
        self.files.review().1
    }

    /// Carries out the requests that are due, without waiting for the thread, unless an earlier
    /// call is still backing off. Returns whether any request remains incomplete.
    pub fn erase_due(&self) -> Result<bool> {
        let mut backoff_until = lock(&self.backoff_until);
        let _cleaning = lock(&self.files.cleaning);
        self.files.erase_copies();
        let review = Review::of_stored(&mut &self.files.writer)?;
        if !review.is_due() {
            return Ok(review.is_waiting());
        }
        if backoff_until.is_some_and(|end| Instant::now() < end) {
            return Ok(true);
        }

        let start = Instant::now();
        let result = self.files.carry_out(&review);
        *backoff_until = Instant::now().checked_add(backoff(start, &result));
        result.map(|()| review.is_waiting())
    }
}

impl Drop for Eraser {
    fn drop(&mut self) {
        lock(&self.signal.state).is_closing = true;
        self.signal.changed.notify_one();
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has already been reported.
            let _ = thread.join();
        }
    }
}

impl Files {
    /// Comes before a review, because it can add requests. The other requests need not wait for it.
    fn erase_copies(&self) {
        if let Err(error) = self.retractor.erase_copies()
            && !error.is_store_closed()
        {
            tracing::warn!(%error, "cannot remove the copies of erased patterns yet");
        }
    }

    /// Removes what a cleanup would otherwise copy to the new log. Returns whether any file may
    /// have data that the due requests erase.
    fn prepare(&self, review: &Review) -> Result<bool> {
        if !review.is_due() || !self.writer.may_have_data_of(review.erased_spaces())? {
            return Ok(false);
        }
        match self.retractor.erase_former_copies(review) {
            // See `Eraser::before_close`.
            Err(error) if error.is_store_closed() => {}
            result => result?,
        }
        // The requests that are due concern other data, so they need not wait for a retraction.
        if let Err(error) = self.retractor.before_rewrite() {
            tracing::warn!(%error, "the rewritten log may keep deleted episodes");
        }
        Ok(true)
    }

    /// The caller must hold `cleaning`.
    fn carry_out(&self, review: &Review) -> Result<()> {
        let is_affected = self.prepare(review)?;
        review.carry_out(&mut &self.writer, |writer, cleanup| {
            match cleanup {
                Cleanup::PurgeDerived if !is_affected => return Ok(()),
                Cleanup::PurgeDerived => writer.purge_derived_files(review.erased_spaces())?,
                Cleanup::RewriteLog => writer.compact_for_erasure(review.erased_spaces())?,
            }
            self.search.clear(review.erased_spaces());
            Ok(())
        })
    }

    /// Carries out the requests that are due. Returns how long to pause, and the result.
    fn review(&self) -> (Duration, Result<()>) {
        // A process on the fast open path has only written patterns, which makes no request due.
        if self.writer.is_fast_path() {
            return (REVIEW_INTERVAL_MIN, Ok(()));
        }

        let mut last = lock(&self.cleaning);
        let start = Instant::now();
        self.erase_copies();
        let changed = self.writer.changed_spaces(&mut last.cursor);
        if let Some((review, began)) = &last.review
            && matches!(environment::now().duration_since(*began), Ok(age) if age < REVIEW_LIFETIME)
            && review.is_outdated(&mut &self.writer, changed) == Ok(false)
        {
            return (REVIEW_INTERVAL_MIN, Ok(()));
        }

        last.review = None;
        let began = environment::now();
        let review = Review::of_stored(&mut &self.writer);
        let was_due = review.as_ref().is_ok_and(Review::is_due);
        let result = review.and_then(|review| {
            self.carry_out(&review)?;
            last.review = Some((review, began));
            Ok(())
        });

        let mut pause = backoff(start, &result);
        if !was_due && result.is_ok() {
            pause = pause.clamp(REVIEW_INTERVAL_MIN, REVIEW_INTERVAL_MAX);
        }
        (pause, result)
    }
}

fn backoff(start: Instant, result: &Result<()>) -> Duration {
    let backoff = BACKOFF_FACTOR * start.elapsed();
    match result {
        Ok(()) => backoff,
        Err(_) => backoff.max(RETRY_DELAY),
    }
}

fn run(files: &Files, signal: &Signal) {
    let mut state = lock(&signal.state);
    let mut long_running_at = Some(Instant::now() + LONG_RUNNING);
    loop {
        let is_idle = |state: &mut State| !state.needs_review && !state.is_closing;
        if let Some(at) = long_running_at {
            let remaining = at.saturating_duration_since(Instant::now());
            let waited = signal.changed.wait_timeout_while(state, remaining, is_idle);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if Instant::now() >= at {
                long_running_at = None;
                state.needs_review = true;
                // A search for copies holds its lock across commits, which take this one.
                drop(state);
                files.retractor.suspect_all();
                state = lock(&signal.state);
            }
        }
        state = signal
            .changed
            .wait_while(state, is_idle)
            .unwrap_or_else(PoisonError::into_inner);
        if !std::mem::take(&mut state.needs_review) {
            return;
        }
        let is_last = state.is_closing;
        drop(state);

        let (pause, result) = files.review();
        if let Err(error) = &result {
            tracing::warn!(%error, "cannot erase removed patterns yet");
        }
        if is_last {
            return;
        }

        state = lock(&signal.state);
        state.needs_review |= result.is_err();
        (state, _) = signal
            .changed
            .wait_timeout_while(state, pause, |state| !state.is_closing)
            .unwrap_or_else(PoisonError::into_inner);
    }
}
