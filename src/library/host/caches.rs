//! What a tenant keeps in memory, and the budget that all tenants of a host share for that.
//!
//! Once the budget is exceeded, the tenants that were used least recently are **evicted**. Only
//! what the next call can load again is released. An unsaved report stays.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use consilience_crdt::model::SpaceName;

use crate::concurrency::lock;
use crate::feed::ServedBeliefs;
use crate::platform::environment::{Limit, lowered};
use crate::store::Space;

/// Holds about 150 tenants with 20 beliefs of 768 dimensions each.
const BUDGET_BYTES: usize = 64 * 1024 * 1024;
/// This many tenants fit whatever their size. Clustering a very large tenant again takes seconds,
/// so it must not be evicted whenever another tenant is used.
const TENANTS_MIN: usize = 8;
/// No more tenants stay loaded, which also covers what the estimate of a small one leaves out.
const TENANTS_MAX: usize = 1024;

pub struct Caches {
    /// A passive handle to a space that may not exist.
    pub space: Space,
    pub feed: ServedBeliefs,
}

impl Caches {
    /// Returns about how many bytes the caches take, or `None` if they are in use.
    fn size(&self) -> Option<usize> {
        Some(self.space.view_size()? + self.space.tombstone_space().view_size()?)
    }
}

/// The tenants whose caches may be loaded.
pub struct Budget {
    bytes: usize,
    loaded: Mutex<Loaded>,
}

#[derive(Default)]
struct Loaded {
    /// Each tenant with the bytes that it is charged, by the number of its last use.
    by_use: BTreeMap<u64, (Arc<Caches>, usize)>,
    last_use: HashMap<SpaceName, u64>,
    uses: u64,
    total: usize,
}

impl Budget {
    pub fn new() -> Self {
        Self {
            bytes: lowered(Limit::TenantCaches).unwrap_or(BUDGET_BYTES),
            loaded: Mutex::default(),
        }
    }

    /// Records that a tenant has just been used, and evicts others if its caches need the room.
    pub fn charge(&self, tenant: &Arc<Caches>) {
        let bounded = |size: usize| size.clamp(self.bytes / TENANTS_MAX, self.bytes / TENANTS_MIN);
        let size = tenant.size();

        let mut loaded = lock(&self.loaded);
        let earlier = loaded.remove(&tenant.space.name);
        loaded.push(tenant.clone(), bounded(size.or(earlier).unwrap_or(0)));
        let mut evicted = Vec::new();
        while loaded.total > self.bytes {
            evicted.extend(loaded.pop_oldest());
        }
        drop(loaded);

        for (tenant, size) in evicted {
            if !tenant.feed.release() {
                let mut loaded = lock(&self.loaded);
                loaded.remove(&tenant.space.name);
                loaded.push(tenant, size);
            }
        }
    }
}

impl Loaded {
    fn push(&mut self, tenant: Arc<Caches>, size: usize) {
        self.uses += 1;
        self.total += size;
        self.last_use.insert(tenant.space.name.clone(), self.uses);
        self.by_use.insert(self.uses, (tenant, size));
    }

    /// Returns what the tenant was charged.
    fn remove(&mut self, name: &SpaceName) -> Option<usize> {
        let (_, size) = self.by_use.remove(&self.last_use.remove(name)?)?;
        self.total -= size;
        Some(size)
    }

    fn pop_oldest(&mut self) -> Option<(Arc<Caches>, usize)> {
        let (_, (tenant, size)) = self.by_use.pop_first()?;
        self.last_use.remove(&tenant.space.name);
        self.total -= size;
        Some((tenant, size))
    }
}
