//! What a tenant keeps in memory, and its release while the tenant is idle.
//!
//! Only what the next call can load again is released. The state of the retractor stays, because
//! reads would show deleted episodes without it.

use std::mem;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use crate::beliefs::BeliefSummary;
use crate::feed::CachedFeed;
use crate::platform::environment;
use crate::store::Space;
use crate::tombstone::TombstoneIndex;
use crate::writer::lock;

/// A tenant is idle after this long without a call. Engram reports every five minutes by default.
pub const IDLE_TIME: Duration = Duration::from_mins(30);

pub struct Caches {
    /// A passive handle to a space that may not exist.
    pub space: Space,
    pub feed: CachedFeed<Arc<BeliefSummary>>,
    /// Held during a report.
    pub tombstones: Mutex<TombstoneIndex>,
    /// The time of the server's last call. `None` if the caches were released since.
    used_at: Mutex<Option<SystemTime>>,
}

impl Caches {
    pub fn new(space: Space, feed: CachedFeed<Arc<BeliefSummary>>) -> Self {
        Self {
            space,
            feed,
            tombstones: Mutex::default(),
            used_at: Mutex::new(Some(environment::now())),
        }
    }

    /// Records a call of the server, which keeps the tenant from being idle.
    pub fn touch(&self) -> &Self {
        *lock(&self.used_at) = Some(environment::now());
        self
    }

    /// Releases the caches if the tenant has had no call for `idle_time`. Returns whether it has
    /// only now become idle. Never waits for a call.
    ///
    /// What is in use stays until the next attempt, and so does what background work has loaded.
    pub fn release_if_idle(&self, idle_time: Duration) -> bool {
        let now = environment::now();
        // A clock that is set back must not keep a tenant in memory.
        let is_recent = |time: SystemTime| {
            let distance = now.duration_since(time);
            distance.unwrap_or_else(|ahead| ahead.duration()) < idle_time
        };
        let mut used_at = lock(&self.used_at);
        if used_at.is_some_and(is_recent) {
            return false;
        }
        let was_active = used_at.take().is_some();
        drop(used_at);

        let tombstones = self.tombstones.try_lock();
        drop(tombstones.map(|mut index| mem::take(&mut *index)));
        self.feed.release(is_recent);
        was_active
    }
}
