//! Runs the nodes of all shared memories inside a long-running program.
//!
//! A supervisor thread polls the list of attached memories. It opens new ones, closes detached ones
//! and applies new keys. Of several processes, the one that has a memory's store open connects it.
//! A memory that fails is reported once and tried again, and does not affect the others.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consilience::{Claim, Config, Problems, Run, SpaceName, Ticket, Worker};

use super::claims::{Role, inherit_limits, reporting_limits, shared_claim, with_any_port};
use super::dialer::Dialer;
use super::memories::SharedMemories;
use super::shared_memory::SharedMemory;
use crate::error::Result;
use crate::search::semantic::{BackgroundEmbedder, embed_in_background};
use crate::support::store::is_connected;
use crate::support::system::host_name;
use crate::sync::remotes::{BackgroundSync, Remotes, UnsavedFolder};
use crate::sync::router::{OpenPort, open_port};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node updates its entry in the membership and its address in the user's list.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Longer than a final exchange, and bounded because another process may have stopped responding.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Receives messages for the user, from several threads.
type Report = Arc<dyn Fn(&str) + Send + Sync>;

/// The settings of a [`Supervisor`], which apply to every shared memory. They are usually those of
/// the personal node.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools)] // They are independent.
pub struct SupervisorOptions {
    /// The name that peers show for this machine. Defaults to the host name.
    pub name: String,
    /// The addresses to listen on, such as `/ip4/127.0.0.1/tcp/4747`. Ports are ignored, because
    /// each memory needs its own. Defaults to all interfaces.
    pub listen: Vec<String>,
    /// Whether to connect the memories to the network. Defaults to `true`.
    pub is_online: bool,
    /// Whether to discover members on the local network. Defaults to `true`.
    pub mdns: bool,
    /// Whether to open a port on the router for each memory, with UPnP. Defaults to `false`.
    pub router: bool,
    /// A shared folder to also sync through, whatever `is_online` says. Defaults to none.
    pub exchange: Option<PathBuf>,
    /// See [`ServerOptions::keeps_limits`](crate::home::ServerOptions::keeps_limits).
    pub(crate) keeps_limits: bool,
}

impl Default for SupervisorOptions {
    fn default() -> Self {
        Self {
            name: host_name(),
            listen: Vec::new(),
            is_online: true,
            mdns: true,
            router: false,
            exchange: None,
            keeps_limits: false,
        }
    }
}

impl SupervisorOptions {
    fn config(&self) -> Config {
        Config {
            name: self.name.clone(),
            listen: with_any_port(&self.listen),
            mdns: self.mdns,
            ..Config::default()
        }
    }
}

/// Keeps the shared memories of a personal store in sync, on background threads.
///
/// It follows the list of attached memories, so it also serves those that other processes or
/// machines attach later. It does not connect the personal store, through which this machine learns
/// of them and of replaced keys. Several processes can each run a supervisor for one store.
///
/// Dropping it runs a final exchange and [closes](SharedMemories::close) the memories. That blocks
/// for up to 8 seconds.
///
/// ```
/// use std::sync::Arc;
///
/// use consilience::Store;
/// use consilience_memory::sharing::{SharedMemories, Supervisor, SupervisorOptions};
///
/// let directory = tempfile::tempdir()?;
/// let personal = Store::open(directory.path())?;
/// let memories = Arc::new(SharedMemories::new(&personal, directory.path()));
///
/// let mut options = SupervisorOptions::default();
/// options.mdns = false;
/// let _supervisor = Supervisor::start(memories, options, |message| eprintln!("{message}"))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[must_use = "dropping the supervisor stops it"]
pub struct Supervisor {
    _worker: Worker,
}

impl Supervisor {
    /// Starts the supervisor, without waiting for any memory. Fails only if it cannot create a
    /// thread.
    ///
    /// `report` receives messages for the user: each new problem, and the result of opening a port
    /// on the router. What has failed is tried again, and does not affect the other memories.
    pub fn start(
        memories: Arc<SharedMemories>,
        options: SupervisorOptions,
        report: impl Fn(&str) + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::start_as(None, memories, options, Arc::new(report))
    }

    /// Without a `role`, the supervisor neither makes nor respects claims.
    pub(crate) fn start_as(
        role: Option<Role>,
        memories: Arc<SharedMemories>,
        options: SupervisorOptions,
        report: Report,
    ) -> Result<Self> {
        let exchange = options.exchange.as_ref().map(|path| {
            let mut folder = UnsavedFolder::new(path);
            folder.is_only_for_shared = true;
            let report = report.clone();
            let remotes = Remotes::new(memories.clone()).through(folder);
            BackgroundSync::start(remotes, move |problem| report(problem))
        });
        let mut nodes = Nodes {
            exchange: exchange.transpose()?,
            role,
            claim: shared_claim(memories.personal_directory()),
            memories,
            options,
            report,
            running: BTreeMap::new(),
            problems: Problems::default(),
        };
        nodes.claim_if_server();
        let worker = Worker::builder("consilience-shared")
            .with_last_run()
            .waiting_at_most(SHUTDOWN_TIMEOUT)
            .start(move |run| nodes.run(run))?;
        Ok(Self { _worker: worker })
    }
}

/// The state of the supervisor thread.
struct Nodes {
    exchange: Option<BackgroundSync>,
    memories: Arc<SharedMemories>,
    options: SupervisorOptions,
    report: Report,
    /// By the id of the memory.
    running: BTreeMap<String, Node>,
    role: Option<Role>,
    claim: Arc<Claim>,
    problems: Problems,
}

/// The services of one open memory, which stop when this is dropped.
struct Node {
    memory: Arc<SharedMemory>,
    network: Option<Network>,
    last_upkeep: Option<Instant>,
    _embedder: BackgroundEmbedder,
}

/// The part of a [`Node`] that exists once this process has connected the store.
struct Network {
    /// The ticket that was last passed to the user's other machines.
    published: Option<Ticket>,
    _port: Option<OpenPort>,
    _dialer: Worker,
}

impl Nodes {
    fn run(&mut self, run: Run) -> Option<Duration> {
        if run == Run::Last {
            self.exchange = None;
            self.running.clear();
            self.memories.close();
            return None;
        }
        let problems = self.poll();
        self.problems.update(problems, &*self.report);
        Some(POLL_INTERVAL)
    }

    /// Brings the nodes in line with the list, and returns the current problems.
    fn poll(&mut self) -> Vec<String> {
        self.claim_if_server();
        let opened = self.memories.open_all();
        let mut problems = opened.problems;
        self.running.retain(|_, node| {
            let mut memories = opened.memories.iter();
            memories.any(|memory| Arc::ptr_eq(memory, &node.memory))
        });

        for memory in opened.memories {
            let taken = self.take_or_leave(&memory);
            let node = self
                .running
                .entry(memory.id().into())
                .or_insert_with(|| Node {
                    _embedder: embed_in_background(memory.store()),
                    memory: memory.clone(),
                    network: None,
                    last_upkeep: None,
                });

            let results = [
                taken.and_then(|()| {
                    node.start_network(self.role, &self.memories, &self.options, &self.report)
                }),
                node.keep_up(&self.memories),
            ];
            let errors = results.into_iter().filter_map(Result::err);
            let name = memory.name();
            problems.extend(errors.map(|error| format!("shared memory \"{name}\": {error}")));
        }
        problems
    }

    /// A server that is attached to another process only serves HTTP, and claims nothing.
    fn claim_if_server(&self) {
        if self.role == Some(Role::Server) && !self.memories.personal().is_attached() {
            self.claim.try_take();
        }
    }

    /// Leaves a memory to the process that claims it, or takes over from one that has left.
    fn take_or_leave(&self, memory: &SharedMemory) -> Result<()> {
        let store = memory.store();
        if self.role.is_some() {
            store.respect_claims(vec![self.claim.clone()])?;
        }
        if store.is_attached() {
            // Any call takes over.
            store.spaces()?;
        }
        Ok(())
    }
}

impl Node {
    fn start_network(
        &mut self,
        role: Option<Role>,
        memories: &Arc<SharedMemories>,
        options: &SupervisorOptions,
        report: &Report,
    ) -> Result<()> {
        let store = self.memory.store();
        if self.network.is_some() || store.is_attached() || !options.is_online {
            return Ok(());
        }
        let dialer = Dialer::new(memories, &self.memory)?;

        if role != Some(Role::Server) || options.keeps_limits {
            inherit_limits(store, memories.personal())?;
        }
        if role == Some(Role::Server) {
            let cluster = store.cluster();
            let report = |lifted: &str| report(&format!("in \"{}\", {lifted}", self.memory.name()));
            reporting_limits(store, report, || {
                cluster.connect_server(options.config(), None, options.keeps_limits)
            })?;
        } else {
            store.cluster().connect(options.config())?;
        }
        if let Ok(space) = SpaceName::new(SharedMemory::SPACE)
            && let Some(withheld) = store.cluster().space_policy()?.withholds(&space)
        {
            let name = self.memory.name();
            report(&format!(
                "the shared memory \"{name}\" does not sync, because its space is {withheld}"
            ));
        }
        let report = report.clone();
        let report = move |message: &str| report(message);
        let port = options
            .router
            .then(|| open_port(store, self.memory.directory(), report));
        let port = port.transpose()?;

        self.network = Some(Network {
            published: None,
            _port: port,
            _dialer: dialer.repeat()?,
        });
        self.last_upkeep = None;
        Ok(())
    }

    /// Updates this machine's entries, and forgets the nodes that are no longer members.
    fn keep_up(&mut self, memories: &SharedMemories) -> Result<()> {
        let is_due = self
            .last_upkeep
            .is_none_or(|last| last.elapsed() >= UPKEEP_INTERVAL);
        let store = self.memory.store();
        let Some(network) = self
            .network
            .as_mut()
            .filter(|_| is_due && !store.is_attached())
        else {
            return Ok(());
        };

        memories.register(&self.memory)?;
        let ticket = store.cluster().invite(&[])?.without_rotations();
        if network.published.as_ref() != Some(&ticket) {
            memories.add_contact(&ticket)?;
            network.published = Some(ticket);
        }

        let former = self.memory.membership()?.former_peers();
        for peer in store.cluster().peers()? {
            if former.contains(&peer.id) && !is_connected(peer.state) {
                store.cluster().forget(&peer.id.parse()?)?;
            }
        }
        self.last_upkeep = Some(Instant::now());
        Ok(())
    }
}
