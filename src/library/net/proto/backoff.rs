//! Exponential backoff with jitter.

use std::time::{Duration, Instant};

/// The delay after `failures` consecutive failures: 0.5 s, doubling up to 64 s, with jitter.
pub fn back_off(failures: u32, random: u32) -> Duration {
    let doublings = failures.clamp(1, 8) - 1;
    jitter(Duration::from_millis(500) * (1 << doublings), random)
}

/// Scales `duration` to between 75% and 100%, so that nodes that started together drift apart.
pub fn jitter(duration: Duration, random: u32) -> Duration {
    duration * (4096 - random % 1024) / 4096
}

/// Tracks when a peer or an address may be dialed again.
#[derive(Default)]
pub(super) struct Redial {
    not_before: Option<Instant>,
    /// Consecutive failures.
    failures: u32,
    is_dialing: bool,
    successes: u32,
}

impl Redial {
    pub fn failures(&self) -> u32 {
        self.failures
    }

    pub fn is_dialing(&self) -> bool {
        self.is_dialing
    }

    pub fn has_succeeded(&self) -> bool {
        self.successes > 0
    }

    pub fn successes(&self) -> u32 {
        self.successes
    }

    pub fn is_due(&self, now: Instant) -> bool {
        !self.is_dialing && self.not_before.is_none_or(|time| time <= now)
    }

    /// Returns whether a dial is due. If so, the caller must start it and report its result.
    pub fn try_start(&mut self, now: Instant) -> bool {
        let is_due = self.is_due(now);
        self.is_dialing |= is_due;
        is_due
    }

    pub fn record_success(&mut self) {
        self.is_dialing = false;
        self.failures = 0;
        self.successes = self.successes.saturating_add(1);
    }

    pub fn record_failure(&mut self, now: Instant, random: u32) {
        self.is_dialing = false;
        self.failures += 1;
        self.not_before = Some(now + back_off(self.failures, random));
    }

    /// Shortens the backoff to that of a first failure, which has already passed.
    pub fn restart_backoff(&mut self) {
        if self.failures > 0 {
            self.failures = 1;
            self.not_before = None;
        }
    }

    /// Delays the next dial until `time` or later.
    pub fn postpone(&mut self, time: Instant) {
        self.not_before = self.not_before.max(Some(time));
    }

    /// Cancels the current delay.
    pub fn expedite(&mut self) {
        self.not_before = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_only_shortens_a_delay() {
        for random in [0, 1, 1023, u32::MAX] {
            let delay = back_off(3, random);
            assert!(delay <= Duration::from_secs(2) && delay >= Duration::from_millis(1500));
        }
    }
}
