//! Gives every seeded model its seeds and its size. All test crates share this file.
//!
//! A history must depend only on its own seed and on [`size`], so that it can be repeated alone.
//! `tests/README.md` describes the variables, and `.ci/soak` reads the lines that [`seeds`] prints.

// No crate but the library's tests needs every function.
#![allow(dead_code)]

use std::time::{Duration, Instant};
use std::{env, iter, thread};

const MODELS: &str = include_str!("../models.txt");

const SEED: &str = "CONSILIENCE_SEED";
const HISTORIES: &str = "CONSILIENCE_HISTORIES";
const SECONDS: &str = "CONSILIENCE_SECONDS";

/// Returns the seeds of a model's histories: by default `quick` seeds from 1, or `full` seeds at
/// full size. Prints each seed as it is taken, so finish one history before taking the next seed.
///
/// Call it once, on the thread of a test. Panics unless `tests/models.txt` lists that test.
pub fn seeds(quick: u64, full: u64) -> impl Iterator<Item = u64> {
    assert_is_listed();

    let first = variable(SEED).unwrap_or(1);
    let deadline = variable(SECONDS).map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let count = match variable(HISTORIES) {
        Some(count) => count,
        None if deadline.is_some() => u64::MAX,
        None => size(quick, full),
    };
    assert!(count > 0, "a model needs at least one history");

    let mut taken = 0;
    let next = move || {
        let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if taken == count || (taken > 0 && is_late) {
            println!("no more histories: {SEED}={first} {HISTORIES}={taken}");
            return None;
        }

        let seed = first.wrapping_add(taken);
        taken += 1;
        println!("next history: {SEED}={seed} {HISTORIES}=1");
        Some(seed)
    };
    iter::from_fn(next).fuse()
}

/// Returns `quick`, or `full` if `CONSILIENCE_FULL_SIZE` is 1.
pub fn size<T>(quick: T, full: T) -> T {
    match variable("CONSILIENCE_FULL_SIZE") {
        Some(1) => full,
        _ => quick,
    }
}

/// Whether [`seeds`] returns the fixed seeds of the quick or the full tier. Other seeds may miss a
/// case by chance, so only these justify an assertion that some history has reached it.
pub fn has_default_seeds() -> bool {
    variable(SEED).unwrap_or(1) == 1 && variable(HISTORIES).is_none() && !is_soak()
}

/// Whether [`seeds`] has a time limit. `.ci/soak` blames a failure on the last seed that was taken,
/// so histories must then run one at a time.
pub fn is_soak() -> bool {
    variable(SECONDS).is_some()
}

/// Reads a number from the environment variable `name`. Panics if the value is not a number.
pub fn variable(name: &str) -> Option<u64> {
    let value = env::var(name).ok()?;
    match value.parse() {
        Ok(number) => Some(number),
        Err(error) => panic!("{name}={value}: {error}"),
    }
}

/// Keeps a new or renamed model from dropping out of `.ci/soak`.
fn assert_is_listed() {
    let target = match env!("CARGO_CRATE_NAME") {
        "consilience" | "consilience_crdt" => "lib",
        name => name,
    };
    let thread = thread::current();
    let test = thread.name().expect("the thread of a test has a name");
    let is_this_test = |line: &str| line.split_whitespace().take(2).eq([target, test]);
    assert!(
        MODELS.lines().any(is_this_test),
        "tests/models.txt is missing the line `{target} {test}`"
    );
}
