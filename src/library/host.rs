//! [`Host`]: a store, its network and its monitor, for a server that has a consolidation engine.
//!
//! This layer stores nothing of its own. A [`Tenant`] is a space with a cached feed by meaning.
//!
//! No read waits for a commit. One thread does the writes that reads leave undone (`shared.rs`),
//! and another one takes the readings of the monitor.

mod caches;
mod shared;
mod tenant;
mod tenants;

use std::fmt;
use std::io::{self, BufRead, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::shared::Shared;
pub use self::tenant::Tenant;
use consilience_crdt::model::SpaceName;

use crate::concurrency::{Run, Worker};
use crate::error::{Error, ErrorKind, Result};
use crate::monitor::Monitor;
use crate::net::ConnectionSettings;
use crate::platform::environment;
use crate::platform::sync_data;
use crate::process::PeerState;
use crate::store::{Store, checked_threshold};
use crate::transfer::Loaded;
use crate::transfer::backup::BackupWriter;

/// The pause between two readings of the monitor that nobody has asked for.
const READ_INTERVAL: Duration = Duration::from_secs(2);
/// How long a health check waits for a new reading. Kubernetes gives a probe one second by default.
const READ_WAIT: Duration = Duration::from_millis(500);
/// How long a closing host waits for its background work, and then for its peers. Kubernetes allows
/// 30 s for the whole shutdown.
const HANDOVER_TIME: Duration = Duration::from_secs(3);

/// Replicates the results of a server's consolidation engine, for any number of tenants.
///
/// Clones are cheap. The store closes when the last host and [`Tenant`] are dropped. Only opening
/// and closing wait for the disk.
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

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("store", &self.0.store)
            .finish_non_exhaustive()
    }
}

struct Inner {
    store: Store,
    monitor: Arc<Monitor>,
    readings: Worker,
    shared: Arc<Shared>,
}

impl Host {
    /// Opens or creates the store in `directory`, and [connects](crate::Cluster::connect_with) it.
    ///
    /// `node_id` must be empty or unique in the cluster. It is the default name of the node, and
    /// lets a server with an empty disk [replace its predecessor](crate::OpenOptions::replica).
    ///
    /// A store that was copied or restored stays offline and [unhealthy](Host::health) until it is
    /// [released](crate::Cluster::release), which `settings` with a key file and peers do.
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
        let threshold = settings
            .belief_threshold
            .map(checked_threshold)
            .transpose()?;
        store.cluster().connect_with(settings)?;
        store.note_feed();

        let monitor =
            Monitor::without_changes(&store, settings.node_name(), settings.alert_after())?;
        let monitor = Arc::new(monitor);
        Ok(Self(Arc::new(Inner {
            readings: start_readings(&store, monitor.clone())?,
            monitor,
            shared: Shared::start(store.clone(), settings.quote_episodes, threshold)?.into(),
            store,
        })))
    }

    /// Returns the tenant whose patterns are in the space `name`. Writes nothing: the first report
    /// or deletion creates the space. One that was [dropped](crate::Cluster::drop_space) stays
    /// dropped. Fails only if the name is invalid.
    pub fn tenant(&self, name: impl AsRef<str>) -> Result<Tenant> {
        let name = SpaceName::new(name.as_ref())?;
        if name.is_local() {
            let message = format!("tenant name \"{name}\" must not start with a dot");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Tenant::open(&name, self.0.shared.clone())
    }

    /// Writes a backup of one tenant: its patterns, removals, deleted episodes and belief
    /// threshold, and nothing of another tenant. Reports may continue.
    ///
    /// Fails if this node does not have the tenant, or [cannot list](Tenant::try_beliefs) its
    /// beliefs.
    pub fn export(&self, tenant: impl AsRef<str>, output: &mut dyn Write) -> Result<()> {
        let tenant = self.tenant(tenant)?;
        tenant.try_beliefs()?;
        let space = self.0.store.existing_space(tenant.name())?;
        if !space.tombstone_space().exists()? {
            // An import cannot tell a backup without tombstones from a plain dump.
            space.trash().create()?;
        }

        let mut backup = BackupWriter::new(output);
        for warning in backup.add_whole_space(&space)? {
            tracing::warn!("{warning}");
        }
        backup.finish()
    }

    /// Merges an [export](Host::export) or a backup into the tenant of the same name, and ignores
    /// any other tenant in it. Repeating an import is safe, and a later export adds what is new.
    ///
    /// Stores nothing, and fails with [`ErrorKind::Invalid`], if the removals of the tenant would
    /// be left behind: the input is a plain dump, or this node has an unrelated tenant of that
    /// name. The same goes for a tenant that was erased here since the export. The cause of a damaged
    /// input is logged and not returned, because it can quote another tenant.
    pub fn import(&self, tenant: impl AsRef<str>, input: &mut dyn BufRead) -> Result<Loaded> {
        let tenant = self.tenant(tenant)?;
        let store = &self.0.store;
        self.0
            .shared
            .write(|| store.load_whole_space(input, tenant.name()))
    }

    /// Checks the store and its peers, and returns the result as JSON. `Err` means unhealthy and
    /// lists the reasons; serve it with HTTP status 503.
    ///
    /// Waits at most half a second for a new reading, and otherwise uses the last one. A disk that
    /// stalls fails the check within 20 seconds, even if nothing is being written.
    pub fn health(&self) -> Result<String, String> {
        self.0.readings.run_now(READ_WAIT);
        self.0.monitor.health()
    }

    /// Returns the metrics in the Prometheus text format, or why they cannot be read. Waits no
    /// longer than [`health`](Self::health).
    pub fn metrics(&self) -> Result<String, String> {
        self.0.readings.run_now(READ_WAIT);
        self.0.monitor.metrics(false)
    }

    /// Like [`metrics`](Self::metrics), with a size that does not grow with the tenants: see
    /// [`Monitor::metrics_summary`].
    pub fn metrics_summary(&self) -> Result<String, String> {
        self.0.readings.run_now(READ_WAIT);
        self.0.monitor.metrics_summary(false)
    }

    /// Gives the background writes up to three seconds, finishes the reports and deletions in
    /// progress, gives the connected peers up to three seconds to receive all writes, and
    /// [closes](Store::close) the store. Later writes fail with [`ErrorKind::Closed`]. Waits for
    /// the disk, however long that takes.
    ///
    /// Logs a warning if a peer has not confirmed in time. That peer gets the writes from another
    /// node, or after this one's next start.
    pub fn close(&self) {
        self.0.shared.upkeep.run_now(HANDOVER_TIME);
        self.0.shared.end_writes();

        let cluster = self.0.store.cluster();
        let mut peers = cluster.peers().unwrap_or_default().into_iter();
        if peers.any(|peer| !matches!(peer.state, PeerState::Unreachable { .. }))
            && let Err(error) = cluster.wait(HANDOVER_TIME)
        {
            tracing::warn!(%error, "closing before all peers have the last writes");
        }
        self.0.store.close();
    }

    /// Returns the store, for tasks such as backups and the placement of tenants.
    pub fn store(&self) -> &Store {
        &self.0.store
    }
}

/// Starts the thread that updates `monitor`. The readings stop, and grow old, if the disk stalls.
fn start_readings(store: &Store, monitor: Arc<Monitor>) -> Result<Worker> {
    let store = store.clone();
    let mut probed_at = Instant::now();
    let builder = Worker::builder("consilience-monitor").after(READ_INTERVAL);
    Ok(builder.start(move |run| {
        if run == Run::Due && !environment::allows_upkeep() {
            return Some(READ_INTERVAL);
        }
        if probed_at.elapsed() >= READ_INTERVAL {
            let error = store.directory().and_then(|path| probe_disk(&path).err());
            let problem = error.map(|error| format!("The disk cannot be written: {error}."));
            monitor.set_other_problems(Vec::from_iter(problem));
            probed_at = Instant::now();
        }
        monitor.update();
        Some(READ_INTERVAL)
    })?)
}

/// Writes and syncs one byte, in a file without a name.
fn probe_disk(directory: &Path) -> io::Result<()> {
    let mut file = match tempfile::tempfile_in(directory) {
        // A store that was moved keeps working.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    file.write_all(&[0])?;
    sync_data(&file)
}
