//! Writes messages to a destination that may block, such as a stderr that nobody reads.
//!
//! Another thread does the writing. The caller waits for it, so that messages keep their order with
//! other output and are written before the process exits. Once a write has stalled, callers no
//! longer wait, and their messages are queued or dropped until the destination accepts more.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{process, thread};

use consilience::lock;

/// A write that takes this long has stalled.
const STALL_TIME: Duration = Duration::from_secs(1);
/// The most messages that wait for a stalled destination.
const QUEUED_MAX: usize = 10_000;

static STATE: Mutex<State> = Mutex::new(State::new(0));
static PROGRESS: Condvar = Condvar::new();

struct State {
    /// The id of the process that the rest belongs to. The child of a fork starts afresh.
    process: u32,
    queue: VecDeque<Box<dyn FnOnce() + Send>>,
    /// The numbers of writes that were accepted, and that have ended. A thread runs while they
    /// differ.
    accepted: u64,
    ended: u64,
    /// The start of the write in progress.
    writing_since: Option<Instant>,
}

impl State {
    const fn new(process: u32) -> Self {
        Self {
            process,
            queue: VecDeque::new(),
            accepted: 0,
            ended: 0,
            writing_since: None,
        }
    }
}

/// Runs `write` after all earlier ones, and waits for it unless a write has stalled.
pub fn relay(write: impl FnOnce() + Send + 'static) {
    let mut state = lock(&STATE);
    if state.process != process::id() {
        *state = State::new(process::id());
    }
    if state.queue.len() == QUEUED_MAX {
        return;
    }
    let thread = thread::Builder::new().name("consilience-log".into());
    if state.accepted == state.ended && thread.spawn(write_all).is_err() {
        drop(state);
        return write();
    }

    state.queue.push_back(Box::new(write));
    state.accepted += 1;
    let number = state.accepted;
    while state.ended < number {
        let elapsed = state.writing_since.map_or_default(|since| since.elapsed());
        let Some(remaining) = STALL_TIME.checked_sub(elapsed) else {
            return;
        };
        let waited = PROGRESS.wait_timeout(state, remaining);
        (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
    }
}

/// Waits for all queued writes, however long that takes.
pub fn flush() {
    let is_busy =
        |state: &mut State| state.process == process::id() && state.ended < state.accepted;
    drop(PROGRESS.wait_while(lock(&STATE), is_busy));
}

fn write_all() {
    let mut state = lock(&STATE);
    while let Some(write) = state.queue.pop_front() {
        state.writing_since = Some(Instant::now());
        drop(state);
        write();

        state = lock(&STATE);
        state.writing_since = None;
        state.ended += 1;
        PROGRESS.notify_all();
    }
}
