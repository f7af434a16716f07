//! Whole clusters under faults, in virtual time. Each random history is determined by its seed,
//! which a failure prints.

mod clusters;
mod erasures;
#[cfg(feature = "net")]
mod networks;
#[cfg(feature = "net")]
mod scale;
#[cfg(feature = "net")]
mod traffic;

use std::sync::Mutex;
use std::thread;

use consilience_sim::Totals;

use crate::support::is_soak;

/// Runs the history of each seed, and adds up the totals. Uses all cores, except in a soak.
fn run_all(seeds: impl Iterator<Item = u64> + Send, run: impl Fn(u64) -> Totals + Sync) -> Totals {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let threads = if is_soak() { 1 } else { cores };
    let seeds = Mutex::new(seeds);
    let next_seed = || seeds.lock().unwrap().next();
    let totals = Mutex::new(Totals::default());

    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let new = run(seed);
                    totals.lock().unwrap().add(&new);
                }
            });
        }
    });
    totals.into_inner().unwrap()
}
