//! Observes a sync stream, so that the state machine can tell a long pull from a stalled one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};

use super::{Direction, IoPoll, Tap};
use crate::net::proto::Transfer;

/// The activity of a stream since it was last reported.
#[derive(Default)]
pub struct Activity {
    has_transferred: AtomicBool,
    received: AtomicU64,
    is_catching_up: AtomicBool,
    is_finishing: AtomicBool,
    has_fetched: AtomicBool,
}

impl Activity {
    pub fn set_catching_up(&self, is_catching_up: bool) {
        self.is_catching_up.store(is_catching_up, Ordering::Relaxed);
    }

    pub fn set_finishing(&self, is_finishing: bool) {
        self.is_finishing.store(is_finishing, Ordering::Relaxed);
    }

    /// Records that a catch-up has stored something that the next one would reuse.
    pub fn on_fetched(&self) {
        self.has_fetched.store(true, Ordering::Relaxed);
    }

    /// Returns `None` if no byte has moved since the last call.
    pub fn take(&self) -> Option<Transfer> {
        if !self.has_transferred.swap(false, Ordering::Relaxed) {
            return None;
        }
        Some(Transfer {
            received: self.received.swap(0, Ordering::Relaxed),
            is_catching_up: self.is_catching_up.load(Ordering::Relaxed),
            is_finishing: self.is_finishing.load(Ordering::Relaxed),
            has_fetched: self.has_fetched.swap(false, Ordering::Relaxed),
        })
    }
}

impl Tap for Arc<Activity> {
    fn intercept(&mut self, result: IoPoll, direction: Direction, _: &mut Context<'_>) -> IoPoll {
        if let Poll::Ready(Ok(bytes)) = result {
            self.has_transferred.store(true, Ordering::Relaxed);
            if let Direction::Read = direction {
                self.received.fetch_add(bytes as u64, Ordering::Relaxed);
            }
        }
        result
    }
}
