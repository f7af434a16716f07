//! The outcome of a link's recent syncs, and when the next one is due. Performs no I/O.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// The least time between two syncs, so that a burst of writes becomes one commit.
const PAUSE: Duration = Duration::from_secs(3);
/// The delay after the first failure. It doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_mins(15);

/// The outcome of the recent syncs of one memory with one remote, by any process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkState {
    /// When a sync last succeeded.
    pub last_success: Option<SystemTime>,
    /// Why the latest sync failed, or `None` if it succeeded. The text can come from the server.
    pub last_error: Option<String>,
    pub(super) first_attempt: Option<SystemTime>,
    last_attempt: Option<SystemTime>,
    /// The number of failures since the last success.
    failures: u32,
    /// The digest that the store had when the last successful sync began.
    synced_digest: String,
}

/// Why a process considers a sync.
#[derive(Clone, Copy, PartialEq)]
pub enum Occasion {
    /// The user has asked for one.
    Request,
    /// The periodic check of a process that has started at this time.
    Poll(SystemTime),
    /// The process is about to exit.
    Exit,
}

impl LinkState {
    /// `digest` is that of the store, and `interval` the time between syncs while it is unchanged.
    pub(super) fn is_due(
        &self,
        occasion: Occasion,
        digest: &str,
        interval: Duration,
        now: SystemTime,
    ) -> bool {
        let has_changes = digest != self.synced_digest;
        let started = match occasion {
            Occasion::Request => return true,
            Occasion::Exit => return has_changes,
            Occasion::Poll(started) => started,
        };

        let delay = match self.failures {
            0 if has_changes => PAUSE,
            0 => interval,
            failures => (BACKOFF_MIN * 2_u32.saturating_pow(failures - 1)).min(BACKOFF_MAX),
        };
        // Either time is in the future if the clock was set back.
        self.last_attempt.is_none_or(|last| {
            let is_first = last < started && started <= now;
            is_first || now.duration_since(last).unwrap_or(delay) >= delay
        })
    }

    /// Records a sync, with the digest that it has covered or with its error.
    pub(super) fn record(&mut self, result: Result<String, String>, now: SystemTime) {
        self.first_attempt.get_or_insert(now);
        self.last_attempt = Some(now);
        match result {
            Ok(digest) => {
                self.last_success = Some(now);
                self.last_error = None;
                self.failures = 0;
                self.synced_digest = digest;
            }
            Err(error) => {
                self.last_error = Some(error);
                self.failures = self.failures.saturating_add(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// The seconds from the time 100 until a process that started at `started` syncs.
    fn wait(state: &LinkState, digest: &str, started: u64) -> u64 {
        let poll = Occasion::Poll(at(started));
        let is_due =
            |wait: &u64| state.is_due(poll, digest, Duration::from_mins(3), at(100 + wait));
        (0..10_000).find(is_due).unwrap()
    }

    #[test]
    fn a_sync_is_due_at_the_start_soon_after_a_write_and_periodically() {
        let mut state = LinkState::default();
        assert_eq!(wait(&state, "a", 0), 0);

        state.record(Ok("a".into()), at(100));
        assert_eq!(wait(&state, "a", 101), 1);
        assert_eq!(wait(&state, "b", 0), 3);
        assert_eq!(wait(&state, "a", 0), 180);

        state.record(Ok("a".into()), at(5000));
        assert_eq!(wait(&state, "a", 0), 0, "the clock was set back");
    }

    #[test]
    fn failures_back_off_up_to_a_limit_even_with_new_writes() {
        let mut state = LinkState::default();
        let mut waits = Vec::new();
        for _ in 0..40 {
            state.record(Err("refused".into()), at(100));
            waits.push(wait(&state, "new", 0));
        }
        assert_eq!((&waits[..3], waits[39]), (&[10, 20, 40][..], 900));
    }
}
