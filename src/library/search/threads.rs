//! Data parallelism on scoped threads.

use std::sync::mpsc::sync_channel;
use std::sync::{LazyLock, Mutex};
use std::thread;

use crate::writer::{Result, lock};

/// The number of available cores. Cached, because querying it takes as long as searching a thousand
/// patterns.
pub static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));
/// The most threads of [`flatten_in_parallel`]. One consumer cannot keep up with more, and each
/// needs a buffer.
const PRODUCERS_MAX: usize = 8;

/// Runs `work` on each item, on all cores. A single item spawns no thread.
pub fn in_parallel<T: Send>(items: Vec<T>, work: impl Fn(T) + Sync) {
    from_queue(THREADS.min(items.len()), items.into_iter(), work);
}

/// Runs `work` on each item, on this many `threads` including the calling one. Each thread takes
/// the next item when it is free, so a thread that the OS starts late does not delay the result.
pub fn from_queue<T>(
    threads: usize,
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) + Sync,
) {
    let queue = Mutex::new(items);
    let next = || lock(&queue).next();
    let drain = || {
        while let Some(item) = next() {
            work(item);
        }
    };

    thread::scope(|scope| {
        for _ in 1..threads {
            scope.spawn(drain);
        }
        drain();
    });
}

/// Runs each job, a lazy iterator, on one of several threads, and passes all items to `consume` on
/// the calling thread, in the order of `jobs.flatten()`. Stops at the first error.
///
/// Each thread runs at most one job and `buffer` items ahead, which bounds memory use.
pub fn flatten_in_parallel<T: Send, Job: Iterator<Item = Result<T>>>(
    jobs: impl Iterator<Item = Job> + Send,
    buffer: usize,
    mut consume: impl FnMut(T) -> Result<()>,
) -> Result<()> {
    let producers = PRODUCERS_MAX.min(*THREADS);
    let jobs = &Mutex::new(jobs);
    thread::scope(|scope| {
        let (announce, outputs) = sync_channel(producers);
        for _ in 0..producers {
            let announce = announce.clone();
            // Returns `None` when no jobs are left, or the consumer has stopped.
            let run_next = move || {
                let (sender, output) = sync_channel(buffer);
                let job = {
                    // The lock keeps the outputs in the order of their jobs.
                    let mut jobs = lock(jobs);
                    let job = jobs.next()?;
                    announce.send(output).ok()?;
                    job
                };
                for item in job {
                    sender.send(item).ok()?;
                }
                Some(())
            };
            thread::Builder::new()
                .name("consilience-scan".into())
                .spawn_scoped(scope, move || while run_next().is_some() {})?;
        }
        drop(announce);

        for item in outputs.into_iter().flatten() {
            consume(item?)?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::writer::{Error, ErrorKind};

    #[test]
    fn items_arrive_in_order_until_the_consumer_fails() {
        let endless_jobs = (0_u64..).map(|job| (100 * job..100 * (job + 1)).map(Ok));
        let mut received = Vec::new();
        let result = flatten_in_parallel(endless_jobs, 3, |item| {
            if item == 5050 {
                return Err(Error::new(ErrorKind::Closed, "enough"));
            }
            received.push(item);
            Ok(())
        });

        assert_eq!(result.unwrap_err().kind(), ErrorKind::Closed);
        assert!(received.into_iter().eq(0..5050));
    }
}
