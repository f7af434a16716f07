//! The state that all tenants of a host share, and the thread that writes on behalf of their reads.
//!
//! That thread visits only the tenants that have changed, and those whose writes have failed.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use super::tenants::Tenants;
use crate::concurrency::Worker;
use crate::error::{Error, ErrorKind, Result};
use crate::platform::environment;
use crate::store::{ChangedSpaces, Store};
use crate::tombstone::Threshold;

/// The bounds of the pause between two rounds of upkeep.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The pause is this multiple of the time that a round took, because failed writes are expensive.
const PAUSE_FACTOR: u32 = 4;

pub struct Shared {
    pub quotes_episodes: bool,
    pub tenants: Arc<Tenants>,
    /// Each write of a tenant holds this lock for reading.
    accepts_writes: Arc<RwLock<bool>>,
    pub upkeep: Worker,
}

impl Shared {
    pub fn start(
        store: Store,
        quotes_episodes: bool,
        default_threshold: Option<Threshold>,
    ) -> Result<Self> {
        let tenants = Arc::new(Tenants::new(store.clone(), default_threshold));
        let accepts_writes = Arc::new(RwLock::new(true));
        let all = tenants.clone();
        let gate = accepts_writes.clone();
        let mut journal = ChangedSpaces::default();
        let catch_up = move |_| {
            if !environment::allows_upkeep() {
                return Some(PAUSE_MIN);
            }
            let start = Instant::now();
            let mut changed = journal.read(&store);
            if let (Some(changed), Some(local)) = (&mut changed, store.local()) {
                changed.extend(local.retractor.outdated_erasures());
            }
            for space in all.take_due(changed) {
                let accepts_writes = gate.read().unwrap_or_else(PoisonError::into_inner);
                if *accepts_writes && !all.visit(&space) {
                    all.visit_soon(&space);
                }
            }
            Some((PAUSE_FACTOR * start.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX))
        };

        Ok(Self {
            quotes_episodes,
            tenants,
            accepts_writes,
            upkeep: Worker::builder("consilience-upkeep")
                .after(PAUSE_MIN)
                .start(catch_up)?,
        })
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
