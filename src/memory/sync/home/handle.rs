//! The handle itself, and how it starts or finds the nodes of its stores.

use std::any::Any;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience::{Config, Membership, Store, lock};

use crate::error::{ErrorKind, Result, require};
use crate::facts::import::follow::{Follower, Following};
use crate::search::semantic::BackgroundEmbedder;
use crate::support::system::host_name;
use crate::sync::remotes::{BackgroundSync, Remotes, Report};
use crate::sync::sharing::claims::{Role, inherit_limits, reporting_limits, shared_claim};
use crate::sync::sharing::{
    SharedMemories, SharedMemory, Supervisor, SupervisorOptions, missed_keys_warning,
};

/// How long a background sync gets to start the node of a new memory.
const START_TIMEOUT: Duration = Duration::from_secs(15);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A personal store, its shared memories, their remotes and their background sync.
pub struct Home {
    /// Dropped in this order: the last sync includes the last import, and needs the stores.
    syncing: Mutex<Option<(Follower, BackgroundSync, Option<Supervisor>)>>,
    pub(super) embedder: Mutex<Option<BackgroundEmbedder>>,
    memories: Arc<SharedMemories>,
    pub(super) options: HomeOptions,
}

impl fmt::Debug for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Home").finish_non_exhaustive()
    }
}

/// The settings of a [`Home`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct HomeOptions {
    /// Whether the process exits after one workflow. Joins then wait for the first sync with the
    /// ticket's issuer, and other processes are preferred for running nodes.
    pub is_short_lived: bool,
    /// Whether the background sync leaves out the shared memories.
    pub skips_shared: bool,
    /// A key file for the personal node: see [`Config::cluster_key`].
    pub cluster_key: Option<PathBuf>,
    /// Receives the problems that do not fail a call. By default, they are logged as warnings.
    pub report: Option<fn(&str)>,
    /// Called when a workflow starts to sync with remotes. The result is dropped when that ends.
    pub progress: Option<fn() -> Box<dyn Any>>,
}

impl Home {
    /// Creates a handle for the store in `directory`, without reading or starting anything.
    pub fn new(store: &Store, directory: &Path, options: HomeOptions) -> Self {
        Self::with_memories(SharedMemories::new(store, directory).into(), options)
    }

    /// Like [`Home::new`], for a caller that already has the store's shared memories.
    pub fn with_memories(memories: Arc<SharedMemories>, options: HomeOptions) -> Self {
        Self {
            syncing: Mutex::default(),
            embedder: Mutex::default(),
            memories,
            options,
        }
    }

    /// Returns the personal store.
    pub fn store(&self) -> &Store {
        self.memories.personal()
    }

    /// Returns the directory of the personal store.
    pub fn directory(&self) -> &Path {
        self.memories.personal_directory()
    }

    /// Returns the shared memories.
    pub fn memories(&self) -> &Arc<SharedMemories> {
        &self.memories
    }

    /// Returns the shared memories, unless the handle [skips](HomeOptions::skips_shared) them.
    pub fn served_memories(&self) -> Option<Arc<SharedMemories>> {
        (!self.options.skips_shared).then(|| self.memories.clone())
    }

    /// Returns the remotes of all memories.
    pub fn remotes(&self) -> Remotes {
        Remotes::new(self.memories.clone())
    }

    /// Opens a shared memory by its name or id, to write to it or to sync it.
    pub fn open_shared(&self, name: &str) -> Result<Arc<SharedMemory>> {
        let memory = self.memories.open(name)?;
        self.memories.register(&memory)?;
        Ok(memory)
    }

    /// Runs [`Remotes::sync`], and reports its problems.
    pub fn sync_remotes(&self, memory: Option<&str>) -> Result<Vec<Report>> {
        self.reporting(|remotes| remotes.sync(memory))
    }

    pub(super) fn reporting(
        &self,
        sync: impl FnOnce(Remotes) -> Result<Vec<Report>>,
    ) -> Result<Vec<Report>> {
        self.record_name();
        let indicator = self.options.progress.map(|start| start());
        let reports = sync(self.remotes())?;
        drop(indicator);
        for problem in reports.iter().flat_map(Report::problems) {
            self.reporter()(&problem);
        }
        Ok(reports)
    }

    /// Records the host name as the name of this machine, unless it has one or is in no cluster.
    pub fn record_name(&self) {
        if self.store().cluster().membership() != Membership::Private {
            self.store().cluster().record_name(&host_name());
        }
    }

    pub(super) fn reporter(&self) -> fn(&str) {
        let log = |problem: &str| tracing::warn!("{problem}");
        self.options.report.unwrap_or(log)
    }

    /// Syncs the remotes, shared memories and followed notes until the handle is closed or dropped.
    /// This is one part of [`Home::run`].
    pub fn start_sync(&self, options: SupervisorOptions) -> Result<()> {
        self.start_sync_as(None, options)
    }

    pub(super) fn start_sync_as(
        &self,
        role: Option<Role>,
        options: SupervisorOptions,
    ) -> Result<()> {
        let mut syncing = lock(&self.syncing);
        require(syncing.is_none(), ErrorKind::Usage, "already syncing")?;
        let (memories, report) = (self.served_memories(), self.reporter());
        let remotes = Remotes::of_store(self.store(), self.directory(), memories.clone());
        let supervisor = memories
            .map(|memories| Supervisor::start_as(role, memories, options, Arc::new(report)));
        *syncing = Some((
            Following::of(self.directory()).start(self.store(), report)?,
            BackgroundSync::start_as(role, remotes, report)?,
            supervisor.transpose()?,
        ));
        Ok(())
    }

    /// Ends the background sync, after a last upload that can block for several seconds.
    pub fn stop_sync(&self) {
        *lock(&self.syncing) = None;
    }

    /// Stops syncing, and closes all stores, even if other threads still hold them.
    pub fn close(&self) {
        self.stop_sync();
        *lock(&self.embedder) = None;
        self.memories.close();
        self.store().close();
    }

    /// Connects the personal store to its cluster, if it has one, once this process has it open.
    /// `spaces` is [`Config::spaces`].
    pub fn connect_when_opened(&self, spaces: Option<Vec<String>>) {
        self.connect_as_guest(spaces, false);
    }

    pub(super) fn connect_as_guest(&self, spaces: Option<Vec<String>>, lifts_space_limit: bool) {
        let mut config = config(self.options.cluster_key.clone(), spaces);
        config.mdns = true;
        let directory = self.directory().to_owned();
        let report = self.reporter();
        self.store().when_opened(move |store| {
            if lifts_space_limit
                && let Err(error) = reporting_limits(store, report, || {
                    store
                        .cluster()
                        .change_lists(|lists| lists.named = None)
                        .map(drop)
                })
            {
                report(&format!("cannot lift the limit on spaces: {error}"));
            }
            if let Some(warning) = missed_keys_warning(store, &directory, &config) {
                report(&format!("warning: {warning}"));
            }
            if let Err(error) = store.cluster().connect_when_needed(config) {
                report(&format!("cannot sync with other machines: {error}"));
            }
        });
    }

    /// Starts the personal node, unless it is running or another process has the store open.
    pub fn connect(&self) -> Result<()> {
        self.connect_with(None)
    }

    /// Starts the personal node of a short-lived process, to manage the cluster's membership.
    ///
    /// The node replicates only the spaces from `placement add`: a machine that is about to be locked
    /// out could otherwise pull the latest writes. That limit is not saved.
    pub fn connect_for_membership(&self) -> Result<()> {
        if !self.options.is_short_lived {
            return Ok(());
        }
        self.connect_with(Some(Vec::new()))
    }

    fn connect_with(&self, spaces: Option<Vec<String>>) -> Result<()> {
        let key = self.options.cluster_key.clone();
        if self.store().is_attached() {
            let why = "--cluster-key has no effect, because another process has the store open";
            require(key.is_none(), ErrorKind::Usage, why)?;
        } else {
            self.store()
                .cluster()
                .connect_for_command(config(key, spaces))?;
        }
        self.publish_lists();
        Ok(())
    }

    /// Encrypts the replicated lists with the current cluster key, which reading them does.
    pub(super) fn publish_lists(&self) {
        if let Err(error) = self.memories.list().and_then(|_| self.remotes().links()) {
            self.reporter()(&format!("cannot list the memories and remotes: {error}"));
        }
    }

    /// Opens a shared memory, and returns it once its node runs. If there is a background sync,
    /// that starts the node, so that its settings apply and the node outlives the call. The call
    /// then fails with `NotConnected` if the node does not start.
    pub fn connect_shared(&self, name: &str) -> Result<Arc<SharedMemory>> {
        let memory = self.memories.open(name)?;
        memory.store().cluster().check_released()?;
        if lock(&self.syncing).is_some() && !self.options.skips_shared {
            wait_for_node(|| Ok(memory.store().clone()));
            memory.store().cluster().peer_id()?;
            return self.open_shared(memory.id());
        }
        let is_claimed = shared_claim(self.directory()).is_held_by_other();
        if (is_claimed || memory.store().is_attached()) && self.options.is_short_lived {
            self.memories.close();
            wait_for_node(|| Store::options().attached().open(memory.directory()));
        }

        connect_unless_attached(self.memories.open(memory.id())?.store(), self.store())?;
        self.open_shared(memory.id())
    }
}

pub(super) fn connect_unless_attached(store: &Store, personal: &Store) -> Result<()> {
    if !store.is_attached() {
        inherit_limits(store, personal)?;
        store.cluster().connect_for_command(config(None, None))?;
    }
    Ok(())
}

fn config(cluster_key: Option<PathBuf>, spaces: Option<Vec<String>>) -> Config {
    Config {
        name: host_name(),
        cluster_key,
        spaces,
        ..Config::default()
    }
}

fn wait_for_node(open: impl Fn() -> Result<Store, consilience::Error>) {
    let start = Instant::now();
    let is_running = || open().and_then(|store| store.cluster().peer_id()).is_ok();
    while !is_running() && start.elapsed() < START_TIMEOUT {
        sleep(POLL_INTERVAL);
    }
}
