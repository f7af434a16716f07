//! The virtual clock, and the queue of future events.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use consilience::net::proto::Now;

use super::driver::Event;
use super::machine::ProcessId;

/// The wall-clock time at which each run starts, since the Unix epoch.
const WALL_START: Duration = Duration::from_hours(500_000);
/// Each event takes this long, so that timestamps reflect the order of events as real ones do.
const EVENT_DURATION: Duration = Duration::from_nanos(1);

pub struct Timeline {
    /// An `Instant` can only come from the real clock. Its value has no effect on the run.
    origin: Instant,
    elapsed: Duration,
    /// Ordered by time, and then by the order of scheduling.
    queue: BTreeMap<(Duration, u64), (ProcessId, Box<Event>)>,
    scheduled: u64,
}

impl Timeline {
    pub fn new() -> Self {
        Self {
            origin: Instant::now(),
            elapsed: Duration::ZERO,
            queue: BTreeMap::new(),
            scheduled: 0,
        }
    }

    pub fn elapsed(&self) -> Duration {
        self.elapsed
    }

    pub fn milliseconds(&self) -> u64 {
        u64::try_from(self.elapsed.as_millis()).unwrap_or(u64::MAX)
    }

    pub fn now(&self) -> Now {
        Now {
            instant: self.origin + self.elapsed,
            wall: SystemTime::UNIX_EPOCH + WALL_START + self.elapsed,
        }
    }

    pub fn schedule(&mut self, at: Duration, process: ProcessId, event: Event) {
        self.scheduled += 1;
        self.queue
            .insert((at, self.scheduled), (process, Box::new(event)));
    }

    /// Advances the clock to the next event and returns it, or to `end` if none is due until then.
    pub fn next_until(&mut self, end: Duration) -> Option<(ProcessId, Event)> {
        self.elapsed += EVENT_DURATION;
        let Some(entry) = self.queue.first_entry().filter(|next| next.key().0 <= end) else {
            self.elapsed = self.elapsed.max(end);
            return None;
        };

        self.elapsed = self.elapsed.max(entry.key().0);
        let (process, event) = entry.remove();
        Some((process, *event))
    }
}
