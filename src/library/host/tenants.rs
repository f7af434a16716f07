//! The tenants that a host has opened, and which of them its background thread has to visit.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::{Arc, Mutex};

use consilience_crdt::model::SpaceName;

use super::caches::{Budget, Caches};
use crate::concurrency::lock;
use crate::error::Result;
use crate::feed::{Feed, ServedBeliefs};
use crate::store::Store;
use crate::tombstone::Threshold;

/// The name of the feed. Engram's earlier adapters used it too, so their stores need no new space.
const ENGINE: &str = "engram";

pub struct Tenants {
    store: Store,
    default_threshold: Option<Threshold>,
    pub budget: Budget,
    by_space: Mutex<BTreeMap<SpaceName, Arc<Caches>>>,
    /// The spaces that the next round visits, even if they have not changed.
    due: Mutex<BTreeSet<SpaceName>>,
}

impl Tenants {
    pub fn new(store: Store, default_threshold: Option<Threshold>) -> Self {
        Self {
            store,
            default_threshold,
            budget: Budget::new(),
            by_space: Mutex::default(),
            due: Mutex::default(),
        }
    }

    /// Returns the caches of a tenant. The first call creates them, and writes nothing.
    pub fn open(&self, name: &SpaceName) -> Result<Arc<Caches>> {
        let mut by_space = lock(&self.by_space);
        if let Some(tenant) = by_space.get(name) {
            return Ok(tenant.clone());
        }

        let tenant = Arc::new(Caches {
            space: self.store.handle_of(name.clone()).passive(),
            feed: ServedBeliefs::passive(self.feed(name)?),
        });
        by_space.insert(name.clone(), tenant.clone());
        drop(by_space);

        // The monitor may load the tenant before any call does.
        self.budget.charge(&tenant);
        self.visit_soon(name);
        Ok(tenant)
    }

    /// Has the next round visit a space. Call this after a write, which may have failed.
    pub fn visit_soon(&self, name: &SpaceName) {
        lock(&self.due).insert(name.clone());
    }

    /// Returns the spaces to visit, given those that have `changed`. `None` stands for all.
    pub fn take_due(&self, changed: Option<BTreeSet<SpaceName>>) -> BTreeSet<SpaceName> {
        let mut due = changed.unwrap_or_else(|| lock(&self.by_space).keys().cloned().collect());
        due.extend(mem::take(&mut *lock(&self.due)));
        due
    }

    /// Does the writes that a tenant's reads leave undone, and retries its failed report. Returns
    /// whether nothing remains to be done.
    ///
    /// Opens the tenant if this node may have to lower its weights there: see `feed/weights.rs`.
    /// The store notes the retractions only in memory, so that cannot wait for the tenant's next
    /// use. Skips any other space that is not open.
    pub fn visit(&self, name: &SpaceName) -> bool {
        let needs_cap = self.may_need_cap(name);
        let tenant = if needs_cap {
            self.open(name).ok()
        } else {
            lock(&self.by_space).get(name).cloned()
        };
        let Some(tenant) = tenant else {
            return true;
        };

        let is_done = tenant.feed.catch_up();
        if needs_cap {
            // Lowering a weight loads the beliefs.
            self.budget.charge(&tenant);
        }
        is_done
    }

    /// Whether citations were retracted from a space that this node has reported to.
    fn may_need_cap(&self, name: &SpaceName) -> bool {
        matches!(self.store.local(), Some(local) if local.retractor.has_noted_retractions(name))
            && matches!(self.feed(name), Ok(feed) if feed.has_reported())
    }

    fn feed(&self, name: &SpaceName) -> Result<Feed> {
        let space = self.store.handle_of(name.clone());
        Feed::for_tenant(&space, ENGINE, self.default_threshold)
    }
}
