//! The state that all tenants of a host share, and the thread that writes on behalf of their reads.
//!
//! That thread visits only the tenants that have changed, and those whose writes have failed.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;

use super::caches::{Budget, Caches};
use crate::concurrency::{Worker, lock};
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
    pub default_threshold: Option<Threshold>,
    pub budget: Budget,
    feeds: Arc<Mutex<Feeds>>,
    /// Each write of a tenant holds this lock for reading.
    accepts_writes: Arc<RwLock<bool>>,
    _upkeep: Worker,
}

#[derive(Default)]
struct Feeds {
    by_space: BTreeMap<SpaceName, Arc<Caches>>,
    /// The spaces that the next round visits, even if they have not changed.
    due: BTreeSet<SpaceName>,
}

impl Feeds {
    /// Returns the feeds to visit, given which spaces have `changed`. `None` stands for all.
    fn take_due(&mut self, changed: Option<BTreeSet<SpaceName>>) -> Vec<(SpaceName, Arc<Caches>)> {
        let mut due = changed.unwrap_or_else(|| self.by_space.keys().cloned().collect());
        due.extend(mem::take(&mut self.due));
        let entry = |space| Some((SpaceName::clone(space), self.by_space.get(space)?.clone()));
        due.iter().filter_map(entry).collect()
    }
}

impl Shared {
    pub fn start(
        store: Store,
        quotes_episodes: bool,
        default_threshold: Option<Threshold>,
    ) -> Result<Self> {
        let feeds = Arc::<Mutex<Feeds>>::default();
        let accepts_writes = Arc::new(RwLock::new(true));
        let all = feeds.clone();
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
            let due = lock(&all).take_due(changed);
            for (space, tenant) in due {
                let accepts_writes = gate.read().unwrap_or_else(PoisonError::into_inner);
                if *accepts_writes && !tenant.feed.catch_up() {
                    lock(&all).due.insert(space);
                }
            }
            Some((PAUSE_FACTOR * start.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX))
        };

        Ok(Self {
            quotes_episodes,
            default_threshold,
            budget: Budget::new(),
            feeds,
            accepts_writes,
            _upkeep: Worker::builder("consilience-upkeep")
                .after(PAUSE_MIN)
                .start(catch_up)?,
        })
    }

    /// From now on, does the writes that the tenant's reads leave undone, and retries its
    /// failed reports.
    pub fn keep_up(&self, tenant: Arc<Caches>) {
        // The monitor may load the tenant before any call does.
        self.budget.charge(&tenant);
        let space = tenant.space.name.clone();
        lock(&self.feeds).by_space.insert(space.clone(), tenant);
        self.visit_soon(&space);
    }

    /// Has the next round visit a space. Call this after a write, which may have failed.
    pub fn visit_soon(&self, space: &SpaceName) {
        lock(&self.feeds).due.insert(space.clone());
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
