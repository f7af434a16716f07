//! Checks that costs follow the work that was asked for, and not the shape of the stored data.
//!
//! The tests count allocated bytes, file reads and file syncs, never time. This is a separate test
//! binary because it measures all allocations of the process.
#![allow(clippy::unwrap_used, missing_docs)]

#[path = "costs/engines.rs"]
mod engines;
#[path = "costs/large_patterns.rs"]
mod large_patterns;
#[path = "costs/log.rs"]
mod log;
#[path = "costs/opinions.rs"]
mod opinions;
#[path = "costs/pauses.rs"]
mod pauses;
#[path = "costs/scans.rs"]
mod scans;
#[path = "costs/shared_log.rs"]
mod shared_log;
#[cfg(feature = "net")]
#[path = "costs/tenants.rs"]
mod tenants;
#[path = "costs/transfers.rs"]
mod transfers;

use std::alloc::System;
use std::sync::{Mutex, MutexGuard, PoisonError};

use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Keeps other tests from allocating. Every test holds the guard from its first line.
fn exclusive() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The total number of bytes that all threads allocate while `work` runs.
fn allocated(work: impl FnOnce()) -> usize {
    let region = Region::new(ALLOCATOR);
    work();
    region.change().bytes_allocated
}

/// Asserts that `cost` grows by at most `factor` from `size` to ten times that size.
#[track_caller]
fn assert_growth(size: usize, factor: usize, cost: impl Fn(usize) -> usize) {
    let (small, large) = (cost(size), cost(10 * size));
    assert!(
        large <= factor * small,
        "the cost is {small} at size {size}, and {large} at ten times that size"
    );
}
