//! A histogram of the time that commits take.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The upper bounds of the buckets, from a fast SSD to a stalled network disk.
const BOUNDS_MILLIS: [u64; 11] = [1, 2, 5, 10, 25, 50, 100, 250, 500, 1000, 5000];

/// The durations of the commits since the store was opened.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Latencies {
    /// Ascending bounds, each with the number of commits that took at most that long.
    pub buckets: Vec<(Duration, u64)>,
    pub count: u64,
    pub sum: Duration,
}

impl Default for Latencies {
    fn default() -> Self {
        let empty = |bound| (Duration::from_millis(bound), 0);
        Self {
            buckets: BOUNDS_MILLIS.map(empty).into(),
            count: 0,
            sum: Duration::ZERO,
        }
    }
}

impl Latencies {
    pub fn record(&mut self, duration: Duration) {
        for (bound, count) in &mut self.buckets {
            *count += u64::from(duration <= *bound);
        }
        self.count += 1;
        self.sum += duration;
    }
}
