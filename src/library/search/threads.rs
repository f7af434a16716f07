//! Runs iterators in parallel, and keeps the order of their items.

use std::sync::Mutex;
use std::sync::mpsc::sync_channel;
use std::thread;

use crate::concurrency::lock;
use crate::error::Result;
use crate::platform::threads::THREADS;

/// The most threads of [`flatten_in_parallel`]. One consumer cannot keep up with more, and each
/// needs a buffer.
const PRODUCERS_MAX: usize = 8;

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
    let jobs = &Mutex::new(jobs.fuse());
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
            let thread = thread::Builder::new().name("consilience-scan".into());
            drop(thread.spawn_scoped(scope, move || while run_next().is_some() {}));
        }
        drop(announce);

        for item in outputs.into_iter().flatten() {
            consume(item?)?;
        }
        // Jobs are only left if no thread could start.
        let mut jobs = lock(jobs);
        jobs.by_ref().flatten().try_for_each(|item| consume(item?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{Error, ErrorKind};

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
