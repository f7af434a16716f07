//! Runs calls on another thread, so that the calling thread can wait for Ctrl-C.
//!
//! Each Python thread reuses the thread of its previous call, because starting one takes a good
//! part of a fast search. A call never waits for an earlier one that is still running.

use std::cell::Cell;
use std::sync::mpsc::{SendError, SyncSender, TrySendError, sync_channel};
use std::time::Duration;
use std::{mem, process, thread};

/// A worker exits after this long without a job, so that an idle process has no extra threads.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

type Job = Box<dyn FnOnce() + Send>;

struct Worker {
    /// The id of the process that runs the thread.
    process: u32,
    /// A rendezvous channel, which accepts a job only while the thread waits for one.
    jobs: Option<SyncSender<Job>>,
}

thread_local! {
    static WORKER: Cell<Option<Worker>> = const { Cell::new(None) };
}

/// Starts `job` on an idle or a new thread. Returns the job if no thread can start.
pub fn run(job: Job) -> Result<(), Job> {
    let worker = match WORKER.take() {
        Some(worker) => match worker.try_run(job) {
            Ok(()) => worker,
            Err(job) => Worker::start(job)?,
        },
        None => Worker::start(job)?,
    };
    WORKER.set(Some(worker));
    Ok(())
}

impl Worker {
    fn start(first: Job) -> Result<Self, Job> {
        let (start, started) = sync_channel::<Job>(1);
        let (jobs, queue) = sync_channel::<Job>(0);
        // Without a thread, `started` is dropped, and sending returns the job.
        drop(thread::Builder::new().spawn(move || {
            started.into_iter().for_each(|job| job());
            while let Ok(job) = queue.recv_timeout(IDLE_TIMEOUT) {
                job();
            }
        }));
        start.send(first).map_err(|SendError(job)| job)?;
        Ok(Self {
            process: process::id(),
            jobs: Some(jobs),
        })
    }

    /// Hands `job` to the thread, or returns it if the thread is busy or gone.
    fn try_run(&self, job: Job) -> Result<(), Job> {
        let Some(jobs) = self.jobs.as_ref().filter(|_| self.process == process::id()) else {
            return Err(job);
        };
        jobs.try_send(job)
            .map_err(|(TrySendError::Full(job) | TrySendError::Disconnected(job))| job)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // After a fork, the parent's thread may have left the channel locked.
        if self.process != process::id() {
            mem::forget(self.jobs.take());
        }
    }
}
