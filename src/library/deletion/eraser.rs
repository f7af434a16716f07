//! Carries out the erasure requests of a store: see `erasure.rs`.
//!
//! A thread reviews the requests after each commit that may have made one due, and once more when
//! the store closes. So it does not matter how, or in which order, a request and its removals
//! arrive. Requests that arrive during a cleanup share the next one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use super::retractor::Retractor;
use crate::concurrency::{Run, Worker, lock};
use crate::erasure::{self, Cleanup, Erasure, Review};
use crate::error::Result;
use crate::platform::environment;
use crate::search::Search;
use crate::writer::{JournalCursor, Writer};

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
    /// `None` if the store is read-only.
    worker: Option<Worker>,
    files: Arc<Files>,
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

/// The state of the thread.
struct Schedule {
    files: Arc<Files>,
    /// Set by each commit.
    needs_review: Arc<AtomicBool>,
    /// The end of the pause after the last review, which no commit cuts short.
    paused_until: Instant,
    /// When to look for copies in all spaces. `None` once that has begun.
    long_running_at: Option<Instant>,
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
            worker: None,
            backoff_until: Mutex::default(),
        };
        if is_read_only {
            return Ok(eraser);
        }

        let needs_review = Arc::<AtomicBool>::default();
        let mut schedule = Schedule {
            files: eraser.files.clone(),
            needs_review: needs_review.clone(),
            paused_until: Instant::now(),
            long_running_at: Some(Instant::now() + LONG_RUNNING),
        };
        let builder = Worker::builder("consilience-erase").with_last_run();
        let worker = builder.start(move |run| Some(schedule.run(run)))?;

        let wake = worker.waker();
        let request_review = Arc::new(move || {
            if !needs_review.swap(true, Ordering::SeqCst) {
                wake();
            }
        });
        let on_commit = request_review.clone();
        eraser.files.writer.on_commit(move |_| on_commit());
        // The previous process may have exited while a request was due.
        request_review();
        eraser.worker = Some(worker);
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
        if self.worker.is_some() && !self.files.writer.is_fast_path() {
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

impl Schedule {
    /// Reviews the requests if that is due, and returns how long to wait for a commit.
    fn run(&mut self, run: Run) -> Duration {
        let now = Instant::now();
        if now < self.paused_until && run != Run::Last {
            return self.paused_until - now;
        }
        if self.long_running_at.take_if(|at| *at <= now).is_some() {
            self.files.retractor.suspect_all();
            self.needs_review.store(true, Ordering::SeqCst);
        }
        if !self.needs_review.swap(false, Ordering::SeqCst) {
            return self.long_running_at.map_or(Duration::MAX, |at| at - now);
        }

        let (pause, result) = self.files.review();
        if let Err(error) = result {
            tracing::warn!(%error, "cannot erase removed patterns yet");
            self.needs_review.store(true, Ordering::SeqCst);
        }
        self.paused_until = Instant::now() + pause;
        pause
    }
}
