//! Runs work on another thread, and collects the results that arrive before a deadline.

use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

/// Work that is running on another thread.
pub struct Background<T> {
    results: Receiver<T>,
    deadline: Instant,
}

impl<T: Send + 'static> Background<T> {
    /// Starts `work`. If no thread can be created, there are no results.
    pub fn start(timeout: Duration, work: impl FnOnce(&Sender<T>) + Send + 'static) -> Self {
        let (sender, results) = mpsc::channel();
        // The sender outlives `work` and its captures, so a closed channel means that the stores
        // that `work` opened are closed too.
        let _ = thread::Builder::new().spawn(move || work(&sender));
        Self {
            results,
            deadline: Instant::now() + timeout,
        }
    }

    /// Waits until the work has ended or the deadline has passed, and returns the results so far.
    /// Work that is late keeps running.
    pub fn finish(self) -> Vec<T> {
        let time_left = || self.deadline.saturating_duration_since(Instant::now());
        std::iter::from_fn(|| self.results.recv_timeout(time_left()).ok()).collect()
    }
}
