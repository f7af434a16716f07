//! Locks, background threads, and the threads for the blocking calls of async code.

mod pool;
mod worker;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use self::pool::{next_tick, unblock};
pub use self::worker::{Problems, Run, Worker};

/// Locks `mutex`, ignoring poisoning.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
