//! Data parallelism on scoped threads.
//!
//! A process can reach its limit on threads at any time. The work for which no thread can start
//! then runs on the calling one.

use std::panic::resume_unwind;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread;

/// The number of available cores. Cached, because querying it takes as long as searching a thousand
/// patterns.
pub static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));

/// Runs `work` on each item, on all cores. A single item spawns no thread.
pub fn in_parallel<T: Send>(items: Vec<T>, work: impl Fn(T) + Sync) {
    from_queue(THREADS.min(items.len()), items.into_iter(), work);
}

/// Like [`in_parallel`], and returns the results in the order of the items.
pub fn map_in_parallel<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let mut results = Vec::from_iter(items.iter().map(|_| None));
    let slots = items.into_iter().zip(&mut results).collect();
    in_parallel(slots, |(item, result)| *result = Some(work(item)));
    results.into_iter().flatten().collect()
}

/// Runs `work` on each item, on this many `threads` including the calling one. Each thread takes
/// the next item when it is free, so a thread that the OS starts late does not delay the result.
pub fn from_queue<T>(
    threads: usize,
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) + Sync,
) {
    let queue = Mutex::new(items);
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    let drain = || {
        while let Some(item) = next() {
            work(item);
        }
    };

    thread::scope(|scope| {
        for _ in 1..threads {
            drop(thread::Builder::new().spawn_scoped(scope, drain));
        }
        drain();
    });
}

/// Runs `here` on the calling thread, and `there` on another one at the same time.
pub fn join<A, B: Send>(here: impl FnOnce() -> A, there: impl Fn() -> B + Sync) -> (A, B) {
    thread::scope(|scope| {
        let other = thread::Builder::new().spawn_scoped(scope, &there);
        let first = here();
        let second = match other {
            Ok(other) => other.join().unwrap_or_else(|panic| resume_unwind(panic)),
            Err(_) => there(),
        };
        (first, second)
    })
}
