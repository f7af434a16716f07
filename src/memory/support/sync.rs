//! Helpers for mutexes and threads.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Locks a mutex, ignoring poisoning.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits until a thread has ended, but at most for `timeout`.
pub(crate) fn wait_for_thread(thread: &JoinHandle<()>, timeout: Duration) {
    let start = Instant::now();
    while !thread.is_finished() && start.elapsed() < timeout {
        thread::sleep(Duration::from_millis(1));
    }
}
