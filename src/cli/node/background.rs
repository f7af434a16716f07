//! The sync that every long-running process runs, according to the store's saved settings.

use std::path::Path;
use std::sync::Arc;

use consilience::{Config, Store};
use consilience_memory::remotes::{BackgroundSync, Remotes};
use consilience_memory::sharing::{SharedMemories, Supervisor, SupervisorOptions};
use consilience_memory::support::system::host_name;
use consilience_memory::{Follower, Following};

use crate::ui::terminal::say;

/// Receives a problem. None is fatal, because a store also works offline.
type Report = fn(&str);

/// Syncs with the remotes and runs the nodes of the shared memories, until it is dropped.
pub struct Syncing {
    /// Dropped first, so that the last sync includes its last import.
    _notes: Follower,
    /// Its last sync needs the shared memories.
    _remotes: BackgroundSync,
    _supervisor: Option<Supervisor>,
}

impl Syncing {
    /// Runs all saved settings of the store in `directory`, including its own node.
    pub(crate) fn start_all(
        store: &Store,
        directory: &Path,
        report: Report,
    ) -> Result<Self, consilience_memory::Error> {
        let memories = Arc::new(SharedMemories::new(store, directory));
        Self::start_with(store, directory, memories, report)
    }

    /// Runs all saved settings of the store, for a caller that also uses its shared `memories`.
    pub fn start_with(
        store: &Store,
        directory: &Path,
        memories: Arc<SharedMemories>,
        report: Report,
    ) -> Result<Self, consilience_memory::Error> {
        connect_when_opened(store, None, report);
        Self::start(
            store,
            directory,
            Some(memories),
            SupervisorOptions::default(),
            report,
        )
    }

    /// Leaves it to the caller to connect `store` itself.
    pub(crate) fn start(
        store: &Store,
        directory: &Path,
        memories: Option<Arc<SharedMemories>>,
        options: SupervisorOptions,
        report: Report,
    ) -> Result<Self, consilience_memory::Error> {
        let remotes = Remotes::of_store(store, directory, memories.clone());
        let supervisor = memories.map(|memories| Supervisor::start(memories, options, report));
        Ok(Self {
            _notes: Following::of(directory).start(store, report)?,
            _supervisor: supervisor.transpose()?,
            _remotes: BackgroundSync::start(remotes, report)?,
        })
    }
}

/// Connects the store to its cluster, if it has one, once this process has it open. `spaces` is
/// [`Config::spaces`].
pub fn connect_when_opened(store: &Store, spaces: Option<Vec<String>>, report: Report) {
    store.when_opened(move |store| {
        let config = Config {
            name: host_name(),
            mdns: true,
            spaces,
            ..Config::default()
        };
        if let Err(error) = store.cluster().connect_when_needed(config) {
            report(&format!("cannot sync with other machines: {error}"));
        }
    });
}

/// Prints a problem to stderr.
pub fn print_problem(problem: &str) {
    say!("{problem}");
}
