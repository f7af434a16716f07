//! Work on all processors.

use std::sync::LazyLock;
use std::thread;

/// Asking the system takes as long as a search among a thousand patterns.
pub static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));

/// Divides the items among all processors. This thread takes a part too, so a single item starts no other one.
pub fn in_parallel<T: Send>(mut items: Vec<T>, work: impl Fn(T) + Sync) {
    let size = items.len().div_ceil(*THREADS);
    thread::scope(|scope| {
        while items.len() > size {
            let (part, work) = (items.split_off(items.len() - size), &work);
            scope.spawn(move || part.into_iter().for_each(work));
        }
        items.into_iter().for_each(&work);
    });
}
