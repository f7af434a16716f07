//! Time as the state machine sees it: always passed in, never read.

use std::time::{Duration, Instant, SystemTime};

use super::membership::roster::GONE;

/// A reading of both system clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The monotonic clock, for timeouts. It may stand still while the machine is suspended.
    pub instant: Instant,
    /// The wall clock, for times that are saved or shown to users. It can jump.
    pub wall: SystemTime,
}

impl Now {
    /// The monotonic time that has passed since `earlier`.
    pub fn since(self, earlier: Instant) -> Duration {
        self.instant.saturating_duration_since(earlier)
    }

    /// The wall-clock seconds that have passed since `earlier`, or 0 if it lies in the future.
    pub fn seconds_since(self, earlier: SystemTime) -> u64 {
        self.wall
            .duration_since(earlier)
            .map_or(0, |age| age.as_secs())
    }
}

/// The clock of the roster. It never goes back, and includes the time for which the machine was
/// suspended, so that heartbeats age during sleep.
pub struct RosterClock {
    value: Duration,
    updated: Now,
}

impl RosterClock {
    pub fn new(now: Now) -> Self {
        Self {
            // Heartbeats can be older than this process, and their times must not be negative.
            value: Duration::from_secs(2 * GONE),
            updated: now,
        }
    }

    /// Must be called about once a second, to limit the effect of wall-clock jumps.
    pub fn update(&mut self, now: Now) {
        self.value = self.read(now);
        self.updated = now;
    }

    /// The value of this clock at `now`, in seconds.
    pub fn seconds(&self, now: Now) -> u64 {
        self.read(now).as_secs()
    }

    /// Converts an earlier value of this clock to wall-clock time.
    pub fn to_wall(&self, seconds: u64, now: Now) -> SystemTime {
        let age = Duration::from_secs(self.seconds(now).saturating_sub(seconds));
        now.wall.checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Converts an earlier wall-clock time to a value of this clock.
    pub fn to_seconds(&self, time: SystemTime, now: Now) -> u64 {
        self.seconds(now).saturating_sub(now.seconds_since(time))
    }

    fn read(&self, now: Now) -> Duration {
        let monotonic = now.since(self.updated.instant);
        let wall = now.wall.duration_since(self.updated.wall);
        self.value + monotonic.max(wall.unwrap_or_default())
    }
}
