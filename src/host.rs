//! [`Host`]: a store, its network and its monitor, for a server that has a consolidation engine.
//!
//! This layer stores nothing of its own. A [`Tenant`] is a space with a cached feed by meaning.

mod tenant;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

pub use self::tenant::Tenant;
use crate::model::SpaceName;
use crate::monitor::Monitor;
use crate::net::ConnectionSettings;
use crate::store::Store;
use crate::writer::{Error, ErrorKind, Result, lock};

/// Replicates the results of a server's consolidation engine, for any number of tenants.
///
/// Clones are cheap. The store closes when the last host and [`Tenant`] are dropped. Every method
/// except [`store`](Self::store) can wait for the disk.
///
/// ```
/// use consilience::{ConnectionSettings, Host, Observation};
///
/// # let directory = tempfile::tempdir()?;
/// let host = Host::open(&directory, "node-1", &ConnectionSettings::default())?;
/// let tenant = host.tenant("acme")?;
///
/// let run = [Observation::new("rain").episodes(["ep-1", "ep-2"]).vector(&[1.0, 0.0])];
/// let report = tenant.report(run, |_episode| None)?;
/// assert!(report.refused.is_empty());
/// assert_eq!(tenant.recall_vector(&[0.9, 0.1], 0.7, 10)?.len(), 1);
///
/// tenant.forget(["ep-1"])?;
/// assert_eq!(tenant.beliefs()[0].episode_count, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Host(Arc<Inner>);

struct Inner {
    store: Store,
    monitor: Monitor,
    quotes_episodes: bool,
    tenants: Mutex<BTreeMap<SpaceName, Tenant>>,
}

impl Host {
    /// Opens or creates the store in `directory`, and [connects](crate::Cluster::connect_with) it.
    ///
    /// `node_id` must be empty or unique in the cluster. It is the default name of the node, and
    /// lets a server with an empty disk [replace its predecessor](crate::OpenOptions::replica).
    ///
    /// A command that has the store open, such as a backup, steps aside, and this call waits for
    /// that. It fails with [`ErrorKind::Locked`] after a few seconds if another server keeps it.
    pub fn open(
        directory: impl AsRef<Path>,
        node_id: &str,
        settings: &ConnectionSettings,
    ) -> Result<Self> {
        let mut options = Store::options().claimed();
        let mut settings = settings.clone();
        if !node_id.trim().is_empty() {
            options = options.replica(node_id);
            settings.name.get_or_insert_with(|| node_id.into());
        }
        Self::new(options.open(directory)?, &settings)
    }

    /// Like [`Host::open`], for a store that this process already has open.
    pub fn new(store: Store, settings: &ConnectionSettings) -> Result<Self> {
        store.cluster().connect_with(settings)?;
        Ok(Self(Arc::new(Inner {
            monitor: Monitor::new(&store, settings.node_name(), settings.alert_after())?,
            store,
            quotes_episodes: settings.quote_episodes,
            tenants: Mutex::default(),
        })))
    }

    /// Returns the tenant whose patterns are in the space `name`, which is created if it is
    /// missing. A space that was [dropped](crate::Cluster::drop_space) stays dropped.
    pub fn tenant(&self, name: impl AsRef<str>) -> Result<Tenant> {
        let name = SpaceName::new(name.as_ref())?;
        if name.is_local() {
            let message = format!("tenant name \"{name}\" must not start with a dot");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        if let Some(tenant) = lock(&self.0.tenants).get(&name) {
            return Ok(tenant.clone());
        }

        let new = Tenant::open(self.0.store.clone(), name.clone(), self.0.quotes_episodes)?;
        Ok(lock(&self.0.tenants).entry(name).or_insert(new).clone())
    }

    /// Checks the store and its peers, and returns the result as JSON. `Err` means unhealthy and
    /// lists the reasons; serve it with HTTP status 503.
    pub fn health(&self) -> Result<String, String> {
        self.0.monitor.update();
        self.0.monitor.health()
    }

    /// Returns the current metrics in the Prometheus text format, or why they cannot be read.
    pub fn metrics(&self) -> Result<String, String> {
        self.0.monitor.update();
        self.0.monitor.metrics(false)
    }

    /// Returns the store, for tasks such as backups and the placement of tenants.
    pub fn store(&self) -> &Store {
        &self.0.store
    }
}
