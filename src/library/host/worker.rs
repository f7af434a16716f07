//! A thread that repeats one job, so that no request to a server waits for it.

use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::platform::environment;
use crate::writer::Result;

/// The most callers that wait for a run. The queue must not grow while the job is stuck.
const WAITERS_MAX: usize = 64;

/// Dropping a worker waits for the run in progress.
pub struct Worker {
    /// Each request asks for a run, and is dropped after it.
    requests: Option<SyncSender<SyncSender<()>>>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Runs `job` after `pause`, and then again after each pause that it returns.
    pub fn start(
        name: &str,
        mut pause: Duration,
        mut job: impl FnMut() -> Duration + Send + 'static,
    ) -> Result<Self> {
        let (requests, queue) = sync_channel(WAITERS_MAX);
        let run = move || {
            loop {
                let first = match queue.recv_timeout(pause) {
                    Ok(request) => Some(request),
                    Err(RecvTimeoutError::Timeout) if environment::allows_upkeep() => None,
                    Err(RecvTimeoutError::Timeout) => continue,
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                let waiters: Vec<_> = queue.try_iter().take(WAITERS_MAX).chain(first).collect();
                pause = job();
                drop(waiters);
            }
        };

        let thread = thread::Builder::new().name(name.into());
        Ok(Self {
            requests: Some(requests),
            thread: Some(thread.spawn(environment::inherit(run))?),
        })
    }

    /// Asks for a new run, and waits for it for at most `timeout`.
    pub fn run_now(&self, timeout: Duration) {
        let (request, done) = sync_channel(0);
        if let Some(requests) = &self.requests
            && requests.try_send(request).is_ok()
        {
            let _ = done.recv_timeout(timeout);
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has already been reported.
            let _ = thread.join();
        }
    }
}
