//! The state that all tenants of a host share, and the thread that writes on behalf of their reads.

use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use super::worker::Worker;
use crate::beliefs::BeliefSummary;
use crate::feed::CachedFeed;
use crate::tombstone::Threshold;
use crate::writer::{Error, ErrorKind, Result, lock};

/// The bounds of the pause between two rounds of upkeep.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The pause is this multiple of the time that a round took, because failed writes are expensive.
const PAUSE_FACTOR: u32 = 4;

pub type TenantFeed = Arc<CachedFeed<Arc<BeliefSummary>>>;

pub struct Shared {
    pub quotes_episodes: bool,
    pub default_threshold: Option<Threshold>,
    feeds: Arc<Mutex<Vec<TenantFeed>>>,
    /// Each write of a tenant holds this lock for reading.
    accepts_writes: Arc<RwLock<bool>>,
    _upkeep: Worker,
}

impl Shared {
    pub fn start(quotes_episodes: bool, default_threshold: Option<Threshold>) -> Result<Self> {
        let feeds = Arc::<Mutex<Vec<TenantFeed>>>::default();
        let accepts_writes = Arc::new(RwLock::new(true));
        let all = feeds.clone();
        let gate = accepts_writes.clone();
        let catch_up = move || {
            let start = Instant::now();
            let feeds = lock(&all).clone();
            for feed in feeds {
                let accepts_writes = gate.read().unwrap_or_else(PoisonError::into_inner);
                if *accepts_writes {
                    feed.catch_up();
                }
            }
            (PAUSE_FACTOR * start.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX)
        };

        Ok(Self {
            quotes_episodes,
            default_threshold,
            feeds,
            accepts_writes,
            _upkeep: Worker::start("consilience-upkeep", PAUSE_MIN, catch_up)?,
        })
    }

    /// From now on, retracts the feed's deleted episodes and retries its failed reports.
    pub fn keep_up(&self, feed: TenantFeed) {
        lock(&self.feeds).push(feed);
    }

    /// Runs a write, unless the host is closing.
    pub fn write<T>(&self, write: impl FnOnce() -> Result<T>) -> Result<T> {
        let accepts_writes = self
            .accepts_writes
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        if !*accepts_writes {
            return Err(Error::new(ErrorKind::Closed, "the host is closed"));
        }
        write()
    }

    /// Waits for the writes in progress, and makes later ones fail.
    pub fn end_writes(&self) {
        *self
            .accepts_writes
            .write()
            .unwrap_or_else(PoisonError::into_inner) = false;
    }
}
