//! The threads on which async code runs blocking calls.
//!
//! One pool serves the whole process, and works with any runtime. Its threads start on demand and
//! end when they are idle. Nothing joins them, so they never keep a program from exiting.
//!
//! A queued call belongs to its future, and leaves the queue when that is dropped. Requests that
//! time out during a stall of the disk therefore do not pile up.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use event_listener::{Event, EventListener};
use futures_channel::oneshot;

/// The most threads. Concurrent writes share a commit, so more threads than cores pay off.
const THREADS_MAX: usize = 64;
/// A thread ends after this long without a call.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for [`next_tick`].
const TICK: Duration = Duration::from_millis(250);

static POOL: Pool = Pool::new(THREADS_MAX);

/// Runs a blocking call on one of the library's threads, so that async code can await it.
///
/// ```
/// use consilience::{Observation, Store, unblock};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), consilience::Error> {
/// let space = unblock(|| Store::in_memory()?.space("default")).await?;
///
/// let writer = space.clone();
/// unblock(move || writer.observe(Observation::new("tea").text("Likes green tea."))).await?;
/// assert!(unblock(move || space.get("tea")).await?.is_some());
/// # Ok(())
/// # }
/// ```
///
/// At most 64 calls run at once in a process. Further calls wait, in order, without a thread. If
/// the disk stalls, the runtime and its own blocking pool thus stay free. A call that waits for
/// something else holds a thread too, so wait for changes with a
/// [`WatchStream`](crate::WatchStream). The call runs outside the runtime and its task-local state.
/// Only if the pool has no thread and cannot start one does it run on the thread that polls.
///
/// # Cancellation
///
/// The call is queued when the future is first polled. If the future is dropped before the call has
/// started, the call never runs. A call that has started runs to its end, and its result is
/// discarded. **A write may therefore take effect although its future was dropped.**
///
/// The end of the program does not wait for a call, and has the effect of a crash on it.
///
/// # Panics
///
/// If the call panics, so does the future, with the same payload.
pub async fn unblock<T, F>(call: F) -> T
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    POOL.run(call).await
}

/// Returns a listener that is woken after a short pause. All listeners share one thread of the
/// pool.
pub fn next_tick() -> EventListener {
    static TICKED: Event = Event::new();
    static IS_SCHEDULED: AtomicBool = AtomicBool::new(false);

    let listener = TICKED.listen();
    if !IS_SCHEDULED.swap(true, Ordering::SeqCst) {
        POOL.submit(Box::new(|| {
            thread::sleep(TICK);
            IS_SCHEDULED.store(false, Ordering::SeqCst);
            TICKED.notify(usize::MAX);
        }));
    }
    listener
}

type Job = Box<dyn FnOnce() + Send>;

struct Pool {
    threads_max: usize,
    state: Mutex<State>,
    has_jobs: Condvar,
}

struct State {
    /// The jobs that have not started, by the order of their arrival.
    queue: BTreeMap<u64, Job>,
    next_number: u64,
    threads: usize,
    /// The threads that are not running a job.
    idle_threads: usize,
}

/// The place of a job in the queue. Dropping it cancels the job, unless that has started.
struct Queued {
    pool: &'static Pool,
    number: u64,
}

impl Pool {
    const fn new(threads_max: usize) -> Self {
        Self {
            threads_max,
            state: Mutex::new(State {
                queue: BTreeMap::new(),
                next_number: 0,
                threads: 0,
                idle_threads: 0,
            }),
            has_jobs: Condvar::new(),
        }
    }

    async fn run<T: Send + 'static>(&'static self, call: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, receiver) = oneshot::channel();
        let job = move || drop(sender.send(catch_unwind(AssertUnwindSafe(call))));
        let number = self.submit(Box::new(job));
        let _queued = Queued { pool: self, number };

        match receiver.await.expect("only this future cancels its job") {
            Ok(result) => result,
            Err(panic) => resume_unwind(panic),
        }
    }

    /// Queues a job, and returns its number. Runs the job at once if no thread can.
    fn submit(&'static self, job: Job) -> u64 {
        let mut state = self.state();
        if state.queue.len() >= state.idle_threads && state.threads < self.threads_max {
            let thread = thread::Builder::new().name("consilience-pool".into());
            if thread.spawn(|| self.work()).is_ok() {
                state.threads += 1;
                state.idle_threads += 1;
            }
        }

        let number = state.next_number;
        state.next_number += 1;
        if state.threads == 0 {
            drop(state);
            job();
            return number;
        }
        state.queue.insert(number, job);
        self.has_jobs.notify_one();
        number
    }

    /// Runs jobs until none has arrived for [`IDLE_TIMEOUT`].
    fn work(&self) {
        let mut state = self.state();
        loop {
            let is_empty = |state: &mut State| state.queue.is_empty();
            let waited = self
                .has_jobs
                .wait_timeout_while(state, IDLE_TIMEOUT, is_empty);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);

            state.idle_threads -= 1;
            let Some((_, job)) = state.queue.pop_first() else {
                state.threads -= 1;
                return;
            };
            drop(state);

            // A job catches the panic of its call, but the destructor of its result can panic too.
            drop(catch_unwind(AssertUnwindSafe(job)));
            state = self.state();
            state.idle_threads += 1;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        let job = self.pool.state().queue.remove(&self.number);
        // The destructors of the job must not run under the lock.
        drop(job);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;
    use std::task::{Context, Waker};

    use super::*;

    /// Polls a future once, which queues its call.
    fn queued<F: Future>(future: F) -> std::pin::Pin<Box<F>> {
        let mut future = Box::pin(future);
        let mut context = Context::from_waker(Waker::noop());
        assert!(future.as_mut().poll(&mut context).is_pending());
        future
    }

    #[tokio::test]
    async fn dropping_a_future_cancels_its_call_unless_that_has_started() {
        static POOL: Pool = Pool::new(1);
        let (events, log) = channel();
        let (release, released) = channel();
        let call = |name| {
            let events = events.clone();
            move || events.send(name).unwrap()
        };

        let (start, end) = (call("start"), call("end"));
        let running = queued(POOL.run(move || {
            start();
            released.recv().map(|()| end())
        }));
        assert_eq!(log.recv(), Ok("start"));

        let (capture, cancelled) = (Arc::new(()), call("cancelled"));
        let captured = capture.clone();
        drop(queued(POOL.run(move || (cancelled(), captured))));
        assert_eq!(Arc::strong_count(&capture), 1);

        let (second, third) = (call("second"), call("third"));
        let (_second, third) = (queued(POOL.run(second)), queued(POOL.run(third)));
        drop(running);
        release.send(()).unwrap();
        third.await;
        let order: Vec<_> = log.try_iter().collect();
        assert_eq!(order, ["end", "second", "third"]);
    }

    #[tokio::test]
    async fn a_panic_reaches_the_caller_and_spares_the_thread() {
        static POOL: Pool = Pool::new(1);
        let failed = tokio::spawn(POOL.run(|| std::panic::panic_any(17_u8))).await;
        let payload = failed.unwrap_err().into_panic();
        assert_eq!(payload.downcast_ref(), Some(&17_u8));
        assert_eq!(POOL.run(|| 42).await, 42);
    }
}
