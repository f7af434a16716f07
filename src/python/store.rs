//! The `Store` class: opening, networking, backups and closing.
//!
//! The child of a fork reopens the store from its directory on first use, and never closes its
//! parent's handle.

mod peer;
mod sharing;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf, absolute};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use consilience::{Config, Error, LoadMode, Loaded};
use consilience_memory::Error as MemoryError;
use consilience_memory::backup::{self, Backup};
use consilience_memory::home::{Home, HomeOptions, JoinOptions, RunOptions};
use consilience_memory::remotes::{Location, Remote};
use consilience_memory::router::create_ticket;
use consilience_memory::sharing::missed_keys_warning;
use consilience_memory::support::store::describe_erasures;
use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::prelude::*;

pub use self::peer::Peer;
pub use self::sharing::open_memory;
use self::sharing::{first_error, log_upload, memory_id, read_ticket};
use crate::calls::{detached, seconds, wait, wait_for_drop, write};
use crate::errors::{exception, invalid, not_found, raise, warn};
use crate::logs::init_logging;
use crate::pattern::texts;
use crate::placement::Placement;
use crate::process::{PerProcess, lock};
use crate::space::{DimensionCheck, Space};

/// The directories of all stores opened so far, for `_fork.py`. Only threads attached to Python
/// take the lock.
static FOLDERS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// An open store. Use it in a `with` statement, or call `close`. Several processes can have the
/// same store open.
///
/// After a `fork`, a child accesses the store through its parent, and runs an inherited model on
/// one core. Prefer `spawn` or `forkserver` for children that outlive the parent.
///
/// If Ctrl-C interrupts a write, the write can continue in the background. A note on the exception
/// gives its state.
#[pyclass(frozen, mapping, module = "consilience")]
pub struct Store {
    handle: PerProcess<Opened>,
    /// `None` for an in-memory store.
    folder: Option<PathBuf>,
    connect: bool,
    /// Keeps the child of a fork from reopening a closed store.
    is_closed: AtomicBool,
    pub dimensions: DimensionCheck,
}

/// A store, and its background sync in this process.
#[derive(Clone)]
struct Opened {
    /// `None` for an in-memory store.
    home: Option<Arc<Home>>,
    store: consilience::Store,
}

/// Opens the store in the directory `folder`, creating it if necessary. The default is the user's
/// store, which `consilience mcp` and the `consilience` command also use.
///
/// Several processes can have the same store open. While any of them does, the store and its shared
/// memories sync with their peers and remotes. With `connect=False`, this process syncs only with
/// peers, and only after `Store.connect`.
///
/// `replica` is a fixed name for this node's place in the cluster. A node that returns with an
/// empty directory and the same name replaces its predecessor. No two nodes may have the same name.
#[pyfunction]
#[pyo3(signature = (folder=None, *, connect=true, replica=None))]
pub fn open(folder: Option<PathBuf>, connect: bool, replica: Option<&str>) -> PyResult<Store> {
    let folder = folder
        .map(consilience_cli::expand_home)
        .or_else(consilience_cli::memory_folder);
    let folder = folder
        .ok_or_else(|| invalid("cannot find the home directory: pass the path of the store"))?;
    // The working directory may change later.
    let folder = absolute(folder)?;
    lock(&FOLDERS).insert(folder.clone());
    init_logging();
    let store = detached(|| open_shared(&folder, connect, replica))?;
    Ok(Store::new(store, Some(folder), connect))
}

/// Returns the directories of all stores that this process has opened.
#[pyfunction]
pub fn opened_folders() -> Vec<PathBuf> {
    lock(&FOLDERS).iter().cloned().collect()
}

/// Returns each IP address and port on which a store of this process listens.
#[pyfunction]
pub fn listening_addresses() -> Vec<(String, u16)> {
    let addresses = consilience::listening_addresses().into_iter();
    addresses
        .map(|address| (address.ip().to_string(), address.port()))
        .collect()
}

/// Creates an empty in-memory store. Its contents are lost when it is closed.
#[pyfunction]
pub fn in_memory() -> PyResult<Store> {
    init_logging();
    let store = detached(consilience::Store::in_memory)?;
    Ok(Store::new(Opened { home: None, store }, None, false))
}

fn open_shared(folder: &Path, connect: bool, replica: Option<&str>) -> Result<Opened, MemoryError> {
    let mut options = consilience::Store::options().shared();
    if let Some(name) = replica {
        options = options.replica(name);
    }
    let store = options.open(folder)?;
    let home = Home::new(&store, folder, HomeOptions::default());
    if connect {
        home.record_name();
        home.run(RunOptions::default())?;
    }
    let home = Some(Arc::new(home));
    Ok(Opened { home, store })
}

impl Store {
    fn new(store: Opened, folder: Option<PathBuf>, connect: bool) -> Self {
        Self {
            handle: PerProcess::new(store),
            folder,
            connect,
            is_closed: AtomicBool::new(false),
            dimensions: DimensionCheck::default(),
        }
    }

    pub fn get(&self) -> PyResult<consilience::Store> {
        Ok(self.opened()?.store)
    }

    /// Returns `None` for an in-memory store.
    pub fn directory(&self) -> Option<&Path> {
        self.folder.as_deref()
    }

    pub fn home(&self) -> PyResult<Arc<Home>> {
        // Shared memories are separate stores, which would be opened again.
        self.check_open()?;
        let home = self.opened()?.home;
        home.ok_or_else(|| invalid("an in-memory store has no shared memories or remotes"))
    }

    /// Like [`Store::home`], for calls that need the nodes of the shared memories.
    fn connected_home(&self) -> PyResult<Arc<Home>> {
        let home = self.home()?;
        let message =
            "shared memories are offline, because the store was opened with `connect=False`";
        self.connect
            .then_some(home)
            .ok_or_else(|| exception("NotConnectedError", message.into()))
    }

    fn check_open(&self) -> PyResult<()> {
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(exception("ClosedError", "the store is closed".into()));
        }
        Ok(())
    }

    fn opened(&self) -> PyResult<Opened> {
        self.handle.get(|| {
            self.check_open()?;
            let folder = self.folder.as_deref();
            let folder =
                folder.ok_or_else(|| invalid("an in-memory store cannot be used after a fork"))?;
            detached(|| open_shared(folder, self.connect, None))
        })
    }

    fn call<T: Send>(
        &self,
        call: impl FnOnce(&consilience::Store) -> Result<T, Error> + Send,
    ) -> PyResult<T> {
        let store = self.get()?;
        detached(move || call(&store))
    }
}

#[pymethods]
impl Store {
    /// Returns the space with this name. Its first write creates it, and until then it is empty.
    fn __getitem__(slf: &Bound<Self>, name: &str) -> PyResult<Space> {
        Space::new(slf.clone().unbind(), name)
    }

    fn __contains__(&self, name: &str) -> PyResult<bool> {
        Ok(self
            .call(consilience::Store::spaces)?
            .iter()
            .any(|space| *space == *name))
    }

    /// The names of all spaces.
    fn __iter__(&self, py: Python) -> PyResult<Py<PyAny>> {
        Ok(self
            .spaces()?
            .into_pyobject(py)?
            .try_iter()?
            .into_any()
            .unbind())
    }

    /// The names of all spaces.
    fn spaces(&self) -> PyResult<Vec<String>> {
        self.call(consilience::Store::spaces).map(texts)
    }

    /// Joins a cluster with a ticket from `invite` or `consilience invite` on another machine, and
    /// returns the id of the peer that issued it. From then on, both stores sync whenever they are
    /// open. This uploads all replicated spaces and, unless the store is limited to a list of
    /// spaces, the keys of the shared memories. Both are first logged as a warning. Also warns of
    /// recent erasures, which the other nodes carry out.
    ///
    /// With `leave=True`, the store first leaves its current cluster and stops using its remotes.
    /// It keeps its patterns.
    ///
    /// With `accept_remote=True`, the store also syncs with the git repository that the ticket
    /// names, using your git credentials. The peer may then be offline, and its id is empty.
    #[pyo3(signature = (ticket, *, leave=false, accept_remote=false))]
    fn join(&self, ticket: &str, leave: bool, accept_remote: bool) -> PyResult<String> {
        let ticket = read_ticket(ticket, accept_remote)?;
        let Opened { store, home } = self.opened()?;
        if let Some(erasures) = detached(|| describe_erasures(&store))? {
            warn(&format!("joining uploads {erasures}"))?;
        }

        let memories = self.shared_memories().unwrap_or_default();
        detached(|| log_upload(&store, &ticket, &memories))?;

        let mut options = JoinOptions::default();
        options.replace = leave;
        wait(move || match home {
            Some(home) => home
                .join::<MemoryError>(&ticket, &options, || Ok(()))
                .map(|joined| joined.issuer.map_or_default(|issuer| issuer.peer)),
            None if leave => Ok(store.cluster().leave_and_join(&ticket)?.peer),
            None => Ok(store.cluster().join(&ticket)?.peer),
        })
    }

    /// Creates a ticket with which another node can join this cluster. The ticket contains the
    /// secret that protects the connection, and names the git remote of the store if it has one.
    ///
    /// Pass `addresses` if this node does not know its own public addresses, for example behind
    /// NAT.
    #[pyo3(signature = (addresses=None))]
    fn invite(&self, addresses: Option<Vec<String>>) -> PyResult<String> {
        let addresses = addresses.unwrap_or_default();
        let ticket = match self.opened()?.home {
            Some(home) => wait(move || home.invite(&addresses, false))?,
            None => self.call(|store| create_ticket(store, Path::new(""), &addresses))?,
        };
        Ok(ticket.to_string())
    }

    /// Creates a shared memory if necessary, and returns a ticket for `join_shared`. The ticket
    /// lets anyone read and change that memory, and nothing else. The machines of this store's own
    /// cluster get the memory too, unless either store is limited to a list of spaces.
    ///
    /// `member` is your name as the others see it. `addresses` is as for `invite`.
    #[pyo3(signature = (name, *, member=None, addresses=None))]
    fn share(
        &self,
        name: String,
        member: Option<String>,
        addresses: Option<Vec<String>>,
    ) -> PyResult<String> {
        let home = self.connected_home()?;
        let addresses = addresses.unwrap_or_default();
        let share = move || home.share(&name, member.as_deref(), &addresses, |_| Ok(()));
        Ok(wait::<_, MemoryError>(share)?.ticket.to_string())
    }

    /// Attaches the shared memory of a ticket, syncs it, and returns its name for `Memory`. Nothing
    /// else in this store is shared. `accept_remote` is as for `join`.
    ///
    /// After an `UnreachableError`, the memory stays attached, and syncs once a member is online.
    #[pyo3(signature = (ticket, *, member=None, accept_remote=false))]
    fn join_shared(
        &self,
        ticket: &str,
        member: Option<String>,
        accept_remote: bool,
    ) -> PyResult<String> {
        let home = self.connected_home()?;
        let ticket = read_ticket(ticket, accept_remote)?;
        wait(move || {
            let joined = home.join_shared::<MemoryError>(&ticket, member.as_deref(), |_| Ok(()))?;
            if joined.is_ticket_behind {
                tracing::warn!(
                    "the ticket lacks your newest key: its sender needs a ticket from `share`"
                );
            }
            joined.first_sync.map(|()| joined.memory.name().into())
        })
    }

    /// The names of the attached shared memories.
    fn shared_memories(&self) -> PyResult<Vec<String>> {
        let home = self.home()?;
        let listed = detached(|| home.memories().list())?.into_iter();
        Ok(listed
            .filter(|memory| memory.is_attached)
            .map(|memory| memory.name)
            .collect())
    }

    /// Saves the URL of a git repository or the path of a synced folder as a remote, and syncs with
    /// it. The remote receives the replicated spaces, encrypted, and the shared memories unless the
    /// store is limited to a list of spaces. With `shared`, it receives only that memory. A
    /// location that cannot be read is not saved.
    ///
    /// `branch=True` keeps the files on a branch, for git hosts that refuse other refs.
    #[pyo3(signature = (location, *, shared=None, branch=false))]
    fn add_remote(
        &self,
        #[pyo3(from_py_with = read_location)] location: Location,
        shared: Option<&str>,
        branch: bool,
    ) -> PyResult<()> {
        let home = self.home()?;
        let mut remote = Remote::new(&memory_id(&home, shared)?, location);
        remote.carries_shared = shared.is_none();
        remote.uses_branch = branch;
        wait(move || {
            // A program cannot see a typo in the list of remotes, so fail before saving one.
            remote.location.check(branch)?;
            home.remotes().check_access(&remote.location)?;
            first_error(home.add_remote(&remote)?)
        })
    }

    /// Stops syncing with a remote, and keeps its files. Raises `NotFoundError` if there is none.
    #[pyo3(signature = (location, *, shared=None))]
    #[allow(clippy::needless_pass_by_value)] // PyO3 passes values.
    fn remove_remote(
        &self,
        #[pyo3(from_py_with = read_location)] location: Location,
        shared: Option<&str>,
    ) -> PyResult<()> {
        let home = self.home()?;
        let id = memory_id(&home, shared)?;
        let remote = detached(|| home.remotes().find(&id, &location))?;
        let remote = remote.ok_or_else(|| not_found(format!("there is no remote {location}")))?;
        detached(|| home.remotes().remove(&remote))
    }

    /// The locations of the remotes of the store, or of the memory named `shared`.
    #[pyo3(signature = (*, shared=None))]
    fn remotes(&self, shared: Option<&str>) -> PyResult<Vec<String>> {
        let home = self.home()?;
        let id = memory_id(&home, shared)?;
        let remotes = detached(|| home.remotes().of_memory(&id))?;
        Ok(texts(remotes.iter().map(|remote| &remote.location)))
    }

    /// Syncs with all remotes now. If any fails, raises its error after trying the others.
    fn sync_remotes(&self) -> PyResult<()> {
        let home = self.home()?;
        wait(move || first_error(home.sync_remotes(None)?))
    }

    /// Starts networking with custom settings. Open the store with `connect=False` first, because
    /// a running node keeps all settings but `spaces` and `zone`. The limits of the last
    /// `consilience serve` narrow `mdns`, and the defaults of `listen` and `spaces`.
    ///
    /// - `name`: the name under which peers show this node.
    /// - `listen`: listen addresses, such as "/ip4/0.0.0.0/tcp/4747". Defaults to all interfaces.
    /// - `peers`: addresses to dial, in addition to those that the store remembers.
    /// - `mdns`: whether to discover peers on the local network.
    /// - `cluster_key`: a file with the cluster's secret key, which the store adopts as its own.
    /// - `spaces`: the only spaces to sync. The store saves this list for all programs, in place of
    ///   its last one. By default, the saved list stays, and a new store syncs all spaces. With an
    ///   empty list, the node syncs only the spaces from `add_space`. If `open` has already
    ///   connected the store, other spaces may have been sent, and this call warns of that.
    /// - `zone`: the location of this node, such as a home network. In a large cluster, most
    ///   traffic stays within a zone.
    #[pyo3(signature = (*, name=None, listen=None, peers=None, mdns=true, cluster_key=None, spaces=None, zone=None))]
    #[allow(clippy::too_many_arguments)] // These are optional keyword arguments in Python.
    fn connect(
        &self,
        name: Option<String>,
        listen: Option<Vec<String>>,
        peers: Option<Vec<String>>,
        mdns: bool,
        cluster_key: Option<PathBuf>,
        spaces: Option<Vec<String>>,
        zone: Option<String>,
    ) -> PyResult<()> {
        let is_limited = spaces.is_some();
        let name = name.unwrap_or_else(consilience_cli::host_name);
        let listen = listen.unwrap_or_default();
        let peers = peers.unwrap_or_default();
        let config = Config {
            name,
            listen,
            peers,
            cluster_key,
            mdns,
            spaces,
            ..Config::default()
        };
        let result = self.call(|store| {
            if let Some(directory) = store.status_without_roots()?.folder
                && let Some(warning) = missed_keys_warning(store, &directory, &config)
            {
                tracing::warn!("{warning}");
            }
            store.cluster().connect(config)?;
            zone.map_or(Ok(()), |zone| store.cluster().set_zone(zone))
        });
        // The limit applies first, because a program can turn warnings into errors.
        if is_limited && self.connect {
            warn(
                "`open` has already connected the store, so other spaces may have been sent: use \
                 `open(connect=False)` before `connect(spaces=...)`",
            )?;
        }
        result
    }

    /// Returns the status of the other nodes.
    fn peers(&self) -> PyResult<Vec<Peer>> {
        let peers = self.call(|store| store.cluster().peers())?;
        Ok(peers.into_iter().map(Peer::from).collect())
    }

    /// Lists the spaces of this node with their state and number of replicas, sorted by name.
    ///
    /// Like `add_space` and `drop_space`, this raises `NotConnectedError` unless the store is
    /// connected.
    fn placement(&self) -> PyResult<Vec<Placement>> {
        let placements = self.call(|store| store.cluster().placement())?;
        Ok(placements.into_iter().map(Placement::from).collect())
    }

    /// Starts replicating a space, and creates it if it is missing. Also resumes a paused space,
    /// and takes a dropped one again. Other nodes that replicate the space receive its patterns.
    ///
    /// Their patterns arrive in the background: see `wait_in_sync`. The setting is persistent,
    /// applies in addition to the `spaces` of `connect`, and ends when the node leaves the cluster.
    /// Raises `BusyError` while the space is being dropped.
    fn add_space(&self, name: String) -> PyResult<()> {
        let store = self.get()?;
        write(move || store.cluster().add_space(&name))
    }

    /// Stops sending a space to peers and remotes, until `add_space` is called. The space stays
    /// readable and writable. The setting is persistent.
    ///
    /// Raises `NotFoundError` if the space does not exist.
    fn pause_space(&self, name: &str) -> PyResult<()> {
        self.call(|store| store.cluster().pause_space(name))
    }

    /// Deletes this node's replica of a space, once another node confirms that it has all of the
    /// data on disk. Nothing is deleted on other nodes.
    ///
    /// During the wait, writes to the space raise `BusyError`. Afterwards, using it raises
    /// `ClosedError` with the reason `"space_dropped"`, until `add_space` is called.
    ///
    /// Raises `TimeoutError`, and keeps the space, if no node confirms within `timeout` seconds.
    /// Neither Ctrl-C nor cancelling an asyncio task stops the drop.
    #[pyo3(signature = (name, timeout=60.0))]
    fn drop_space(&self, name: String, timeout: f64) -> PyResult<()> {
        let timeout = seconds(timeout)?;
        let store = self.get()?;
        wait_for_drop(move || store.cluster().drop_space(&name, timeout))
    }

    /// Waits until this store and every reachable peer have all changes that existed when the call
    /// started. If there is no peer yet, waits for one. Raises `TimeoutError` after `timeout`
    /// seconds.
    ///
    /// With `shared`, waits for the members of that shared memory instead.
    #[pyo3(signature = (timeout=30.0, *, shared=None))]
    fn wait_in_sync(&self, timeout: f64, shared: Option<&str>) -> PyResult<()> {
        let timeout = seconds(timeout)?;
        if let Some(name) = shared {
            let home = self.connected_home()?;
            let memory = open_memory(&home, name)?;
            return wait(move || -> consilience_memory::Result<()> {
                let memory = home.connect_shared(memory.id())?;
                Ok(memory.store().cluster().wait(timeout)?)
            });
        }
        let store = self.get()?;
        wait(move || store.cluster().wait(timeout))
    }

    /// Writes a backup to a file, which `load` and the `consilience` command can read. It leaves
    /// out the shared memories.
    fn dump(&self, file: PathBuf) -> PyResult<()> {
        let store = self.get()?;
        let warnings = wait(move || -> Result<_, MemoryError> {
            let mut warnings = Vec::new();
            // An existing backup is replaced only once the new one is complete.
            let written = consilience_cli::replace_with(
                &file,
                consilience::platform::Visibility::Private,
                |new, _| {
                    let mut writer = BufWriter::new(new);
                    warnings = backup::write(&store, &mut writer).map_err(io::Error::other)?;
                    writer.flush()
                },
            );
            // Unwrap store errors, so that they keep their kind.
            written.map(|()| warnings).map_err(|error| {
                error.downcast().unwrap_or_else(|error| {
                    let message = format!("cannot write {}: {error}", file.display());
                    Error::from(io::Error::new(error.kind(), message)).into()
                })
            })
        })?;
        warnings.iter().try_for_each(|warning| warn(warning))
    }

    /// Merges a backup as if syncing with the node that wrote it. Patterns removed there are
    /// removed here, and patterns removed here since then stay removed unless `restore=True`.
    /// What was erased or removed forever stays out, unless `include_erased=True` too.
    ///
    /// Returns the number of patterns that contained something new, as an `int` whose attributes
    /// report anything that was not stored.
    #[pyo3(signature = (file, *, restore=false, include_erased=false))]
    fn load(
        &self,
        py: Python,
        file: PathBuf,
        restore: bool,
        include_erased: bool,
    ) -> PyResult<Py<PyAny>> {
        let mode = match (restore, include_erased) {
            (false, false) => LoadMode::Load,
            (false, true) => {
                return Err(PyValueError::new_err(
                    "`include_erased` needs `restore=True`",
                ));
            }
            (true, false) => LoadMode::Restore,
            (true, true) => LoadMode::RestoreIncludingErased,
        };
        let opened = File::open(&file).or_else(|error| {
            let Some(number) = error.raw_os_error() else {
                return Err(error.into());
            };
            let message = py
                .import("os")?
                .call_method1("strerror", (number,))?
                .unbind();
            // Given an errno, `OSError` picks the matching subclass, such as `FileNotFoundError`.
            Err(PyOSError::new_err((number, message, file)))
        })?;
        let store = self.get()?;
        let (mut warnings, report) = write(move || -> Result<_, MemoryError> {
            let backup = Backup::read(&store, &mut BufReader::new(opened), None, mode)?;
            Ok((Vec::from_iter(backup.origin_warning()), backup.load()?))
        })?;
        for loaded in report
            .spaces
            .iter()
            .filter(|each| each.has_skipped_tombstones)
        {
            warnings.push(format!(
                "the trash and the other records of deletions were not loaded into \"{}\", because \
                 they come from an unrelated space",
                loaded.space
            ));
        }
        warnings.extend(report.erasure_notices("`restore=True, include_erased=True`"));
        warnings.extend(report.pause_notice());
        warnings.iter().try_for_each(|warning| warn(warning))?;
        if report.skipped_pins > 0 {
            warn("some pins are only in the dump: pass `restore=True` to add them")?;
        }
        let loaded = report.spaces;

        let sum = |count: fn(&Loaded) -> usize| loaded.iter().map(count).sum::<usize>();
        let edited = texts(loaded.iter().flat_map(|loaded| &loaded.edited));
        let unknown_fields: BTreeSet<_> = loaded
            .iter()
            .flat_map(|space| &space.unknown_fields)
            .collect();
        let changed = sum(|space| space.changed);
        let patterns = sum(|space| space.patterns);

        let class = py.import("consilience.loaded")?.getattr("Loaded")?;
        Ok(class
            .call1((
                changed,
                patterns,
                sum(|space| space.removed),
                edited,
                texts(unknown_fields),
            ))?
            .into())
    }

    /// Closes the store. Its spaces can no longer be used. With a remote, this can take a few
    /// seconds to upload the last writes.
    fn close(&self) {
        // In the child of a fork, this leaves the parent's store open.
        self.is_closed.store(true, Ordering::Relaxed);
        if let Some(opened) = self.handle.existing() {
            let close = || match &opened.home {
                Some(home) => home.close(),
                None => opened.store.close(),
            };
            Python::attach(|py| py.detach(close));
        }
    }

    fn __enter__(slf: PyRef<'_, Self>) -> PyRef<'_, Self> {
        slf
    }

    fn __exit__(&self, _type: &Bound<PyAny>, _error: &Bound<PyAny>, _trace: &Bound<PyAny>) {
        self.close();
    }

    fn __repr__(&self) -> String {
        let Some(folder) = &self.folder else {
            return "<Store in memory>".into();
        };
        format!("<Store {}>", folder.display())
    }
}

/// Reads a git URL, or a path as a `str` or `os.PathLike`.
fn read_location(value: &Bound<PyAny>) -> PyResult<Location> {
    let text = value.py().import("os")?.call_method1("fspath", (value,))?;
    text.extract::<&str>()?.parse().map_err(raise)
}
