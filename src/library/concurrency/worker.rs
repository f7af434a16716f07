//! A background thread that repeats one job.
//!
//! The job returns the pause before its next run. It holds no lock of the worker, so it can call
//! code that wakes the worker.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

use crate::platform::environment;

/// The most callers that wait for a run. The queue must not grow while the job is stuck.
const WAITERS_MAX: usize = 64;
/// How long a job gets to notice that it was cancelled after its time limit, and to kill its child
/// processes. Bounded because a network drive can hang.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(300);

/// Why a job runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Run {
    /// Its pause is over, or it was woken.
    Due,
    /// A caller of [`Worker::run_now`] is waiting.
    Awaited,
    /// The worker is stopping, and has a last run, from `Builder::with_last_run`.
    Last,
}

/// The settings of a [`Worker`].
#[derive(Debug)]
#[must_use]
pub struct Builder {
    thread: thread::Builder,
    first_pause: Duration,
    ending: Ending,
}

/// What happens when a worker is dropped.
#[derive(Debug, Default)]
struct Ending {
    has_last_run: bool,
    time_limit: Option<Duration>,
    cancelled: Option<Arc<AtomicBool>>,
}

/// A handle to the thread. Dropping it stops the thread, and by default waits for the run in
/// progress.
#[derive(Debug)]
#[must_use = "dropping a worker stops it"]
pub struct Worker {
    signal: Arc<Signal>,
    thread: Option<JoinHandle<()>>,
    ending: Ending,
}

#[derive(Debug, Default)]
struct Signal {
    requests: Mutex<Requests>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Requests {
    is_woken: bool,
    is_stopping: bool,
    /// Each is dropped after the run that it has asked for.
    waiters: Vec<SyncSender<()>>,
}

impl Builder {
    /// Delays the first run. Without this, that run takes place even if the worker stops at once.
    pub fn after(mut self, pause: Duration) -> Self {
        self.first_pause = pause;
        self
    }

    /// Runs the job once more when the worker stops.
    pub fn with_last_run(mut self) -> Self {
        self.ending.has_last_run = true;
        self
    }

    /// Limits how long dropping the worker waits. The thread then ends on its own.
    pub fn waiting_at_most(mut self, limit: Duration) -> Self {
        self.ending.time_limit = Some(limit);
        self
    }

    /// Sets `flag` when the job should give up: once the time limit has passed, or without a limit,
    /// as soon as the worker is dropped.
    pub fn cancelling(mut self, flag: Arc<AtomicBool>) -> Self {
        self.ending.cancelled = Some(flag);
        self
    }

    /// Starts the thread. `job` returns the pause before its next run, or `None` to end the thread.
    pub fn start(
        self,
        mut job: impl FnMut(Run) -> Option<Duration> + Send + 'static,
    ) -> io::Result<Worker> {
        let signal = Arc::<Signal>::default();
        let (shared, has_last_run) = (signal.clone(), self.ending.has_last_run);
        let first_pause = self.first_pause;
        let repeat = move || {
            // Also after a panic, no caller waits for a run that will not come.
            let _ending = mem::DropGuard::new((), |()| {
                shared.send(|requests| {
                    requests.is_stopping = true;
                    requests.waiters.clear();
                });
            });
            let mut next = match first_pause {
                Duration::ZERO => job(Run::Due),
                pause => Some(pause),
            };
            while let Some(pause) = next {
                let requests = shared.wait(pause);
                next = match requests {
                    Requests {
                        is_stopping: true, ..
                    } if has_last_run => job(Run::Last).and(None),
                    Requests {
                        is_stopping: true, ..
                    } => None,
                    _ if requests.waiters.is_empty() => job(Run::Due),
                    _ => job(Run::Awaited),
                };
            }
        };
        Ok(Worker {
            signal,
            thread: Some(self.thread.spawn(environment::inherit(repeat))?),
            ending: self.ending,
        })
    }
}

impl Worker {
    /// Returns the settings for a thread with this name, if any.
    pub fn builder<'a>(name: impl Into<Option<&'a str>>) -> Builder {
        let mut thread = thread::Builder::new();
        if let Some(name) = name.into() {
            thread = thread.name(name.into());
        }
        Builder {
            thread,
            first_pause: Duration::ZERO,
            ending: Ending::default(),
        }
    }

    /// Returns a function that ends the current pause, or the one after the run in progress.
    pub fn waker(&self) -> impl Fn() + Send + Sync + use<> {
        let signal = self.signal.clone();
        move || signal.send(|requests| requests.is_woken = true)
    }

    /// Asks for a new run, and waits for it for at most `timeout`.
    pub fn run_now(&self, timeout: Duration) {
        let (waiter, done) = sync_channel(0);
        self.signal.send(|requests| {
            if !requests.is_stopping && requests.waiters.len() < WAITERS_MAX {
                requests.waiters.push(waiter);
            }
        });
        let _ = done.recv_timeout(timeout);
    }

    /// Returns whether the thread has ended, so that dropping the worker waits for nothing.
    pub fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Tells the thread to stop, without waiting. Several workers can thus end in parallel.
    pub fn stop(&self) {
        self.signal.send(|requests| requests.is_stopping = true);
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop();
        // The job itself can hold the last reference to the worker's owner.
        let is_other = |thread: &JoinHandle<()>| thread.thread().id() != thread::current().id();
        let Some(thread) = self.thread.take().filter(is_other) else {
            return;
        };
        let cancel = |flag: &Arc<AtomicBool>| flag.store(true, Ordering::Relaxed);
        let Some(limit) = self.ending.time_limit else {
            self.ending.cancelled.iter().for_each(cancel);
            // A panic of the thread has already been reported.
            let _ = thread.join();
            return;
        };

        wait_for(&thread, limit);
        if let Some(flag) = &self.ending.cancelled {
            cancel(flag);
            wait_for(&thread, CANCEL_TIMEOUT);
        }
    }
}

fn wait_for(thread: &JoinHandle<()>, timeout: Duration) {
    let start = Instant::now();
    while !thread.is_finished() && start.elapsed() < timeout {
        thread::sleep(Duration::from_millis(1));
    }
}

impl Signal {
    fn send(&self, change: impl FnOnce(&mut Requests)) {
        change(&mut self.requests.lock().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_one();
    }

    /// Waits until there is a request or `pause` is over, and takes the requests.
    fn wait(&self, pause: Duration) -> Requests {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        let is_idle = |it: &mut Requests| !it.is_woken && !it.is_stopping && it.waiters.is_empty();
        let waited = self.changed.wait_timeout_while(requests, pause, is_idle);
        mem::take(&mut waited.unwrap_or_else(PoisonError::into_inner).0)
    }
}

/// The problems of a job's last run, so that the user hears of a lasting one only once.
#[derive(Debug, Default)]
pub struct Problems(Vec<String>);

impl Problems {
    /// Replaces the problems, and passes those that are new to `report`.
    pub fn update(&mut self, current: impl IntoIterator<Item = String>, report: impl Fn(&str)) {
        let earlier = mem::replace(&mut self.0, current.into_iter().collect());
        for problem in self.0.iter().filter(|problem| !earlier.contains(problem)) {
            report(problem);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::sync::mpsc::channel;

    use super::*;

    const NEVER: Option<Duration> = Some(Duration::MAX);

    #[test]
    fn a_job_runs_at_once_when_woken_when_awaited_and_at_the_end() {
        let (log, runs) = channel();
        let job = move |run| log.send(run).ok().and(NEVER);
        let worker = Worker::builder(None).with_last_run().start(job).unwrap();
        assert_eq!(runs.recv(), Ok(Run::Due));
        worker.waker()();
        assert_eq!(runs.recv(), Ok(Run::Due));
        worker.run_now(Duration::MAX);
        assert_eq!(runs.try_recv(), Ok(Run::Awaited));
        drop(worker);
        assert_eq!(Vec::from_iter(runs), [Run::Last]);
    }

    #[test]
    fn dropping_a_worker_cancels_its_job_with_or_without_a_time_limit() {
        for limit in [None, Some(Duration::from_millis(1))] {
            let flag = Arc::<AtomicBool>::default();
            let mut builder = Worker::builder(None).cancelling(flag.clone());
            if let Some(limit) = limit {
                builder = builder.waiting_at_most(limit);
            }
            let (log, runs) = channel();
            drop(builder.start(move |run| {
                while !flag.load(Ordering::Relaxed) {
                    thread::yield_now();
                }
                log.send(run).ok().and(NEVER)
            }));
            assert_eq!(Vec::from_iter(runs), [Run::Due]);
        }
    }

    #[test]
    fn nobody_waits_for_a_job_that_has_ended() {
        let worker = Worker::builder(None).start(|_| None).unwrap();
        worker.run_now(Duration::MAX);
        while !worker.has_ended() {
            thread::yield_now();
        }
        worker.run_now(Duration::MAX);
    }

    #[test]
    fn a_job_can_drop_its_own_worker() {
        let (give, take) = channel::<Worker>();
        let (log, runs) = channel();
        let worker = Worker::builder(None).start(move |run| {
            drop(take.recv());
            log.send(run).ok().and(NEVER)
        });
        give.send(worker.unwrap()).unwrap();
        assert_eq!(Vec::from_iter(runs), [Run::Due]);
    }

    #[test]
    fn a_problem_is_reported_again_only_after_it_was_gone() {
        let (mut problems, reported) = (Problems::default(), RefCell::new(String::new()));
        for current in ["a", "ab", "b", "ab"] {
            let report = |new: &str| reported.borrow_mut().push_str(new);
            problems.update(current.chars().map(String::from), report);
        }
        assert_eq!(reported.take(), "aba");
    }
}
