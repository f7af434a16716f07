//! The configurations of a node with many tenants, and the operations on them.

use std::fmt::Write;
use std::time::{Duration, SystemTime};
use std::{fs, io, thread};

use consilience::erasure::Erasure;
use consilience::exchange::Exchanger;
use consilience::testing::finish_erasures;
use consilience::{Config, Observation, Space, Store};
use consilience_crdt::model::{Actor, Dot, SpaceName};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(180);
/// The time in which the network threads finish what an operation has caused.
const SETTLE: Duration = Duration::from_millis(100);
/// Covers the timers that fire every second.
const IDLE_TIME: Duration = Duration::from_millis(1100);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Configuration {
    Alone,
    /// Another handle has the store open, and calls go through its socket.
    BesideServer,
    /// The node has lost its disk, and has a confidence of its predecessor with the same name.
    Replaced,
    /// There is an erasure request for every fifth tenant, in spaces that this node never had.
    OldErasures,
    /// A folder is synced after each operation.
    Remote,
    /// A peer replicates all spaces.
    Peer,
    /// This node and a peer name the spaces that they replicate.
    Placed,
}

impl Configuration {
    pub const ALL: [Self; 7] = [
        Self::Alone,
        Self::BesideServer,
        Self::Replaced,
        Self::OldErasures,
        Self::Remote,
        Self::Peer,
        Self::Placed,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    Create,
    Write,
    Read,
    Search,
    Forget,
    /// Writes, and waits until the peer or a second store has the write.
    Sync,
    Idle,
    /// Adds a new tenant to those that the node replicates.
    Place,
    Drop,
    /// Adds a tenant that was dropped.
    AddAgain,
    Status,
    Dump,
    Compact,
}

impl Operation {
    /// In an order in which they can run.
    pub const ALL: [Self; 13] = [
        Self::Create,
        Self::Write,
        Self::Read,
        Self::Search,
        Self::Forget,
        Self::Sync,
        Self::Idle,
        Self::Place,
        Self::Drop,
        Self::AddAgain,
        Self::Status,
        Self::Dump,
        Self::Compact,
    ];

    pub fn writes(self) -> bool {
        !matches!(self, Self::Read | Self::Search | Self::Idle)
    }

    pub fn visits_all(self) -> bool {
        matches!(self, Self::Status | Self::Dump | Self::Compact)
    }
}

pub struct Node {
    /// The handle that operations use.
    store: Store,
    /// The handle that has the store open.
    server: Store,
    /// Where `Sync` sends a write, unless there is a remote.
    other: Store,
    is_connected: bool,
    exchanger: Option<Exchanger>,
    _directory: TempDir,
}

fn name(tenant: usize) -> String {
    format!("tenant-{tenant}")
}

fn belief(episode: &str) -> Observation {
    let belief = Observation::new("belief").episodes([episode]);
    belief.text("likes tea").confidence(0.5)
}

fn send(from: &Space, to: &Store) {
    let to = to.space(from.name()).unwrap();
    let versions = to.replication().versions().unwrap();
    let events = from.replication().events_since(&versions).unwrap();
    to.replication().apply(&events).unwrap();
}

fn fill(store: &Store, tenants: usize) {
    let mut lines = String::new();
    for space in (0..tenants).map(name) {
        let fields = r#""pattern":"belief","episodes":["first"],"text":"likes tea""#;
        writeln!(lines, r#"{{"space":"{space}",{fields}}}"#).unwrap();
    }
    let loaded = store.load_observations(&mut lines.as_bytes(), None);
    assert_eq!(loaded.unwrap().len(), tenants);
}

/// A request for a pattern of a tenant that other nodes have.
fn foreign_erasure(number: usize) -> Erasure {
    let space = SpaceName::new(&format!("elsewhere-{number}")).unwrap();
    let space = Erasure::space_digest(&space);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut request = Erasure::numbered(number as u64, now, vec![space]).unwrap();
    let actor = Actor(7);
    request.events = vec![(space, Dot { actor, counter: 1 })];
    request
}

impl Node {
    pub fn new(configuration: Configuration, tenants: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        let options = Store::options().shared().replica("server");
        let server = options.open(path("store")).unwrap();
        if configuration == Configuration::Replaced {
            let predecessor = options.open(path("lost")).unwrap();
            let space = predecessor.space("inherited").unwrap();
            space.observe(belief("old")).unwrap();
            send(&space, &server);
        }
        fill(&server, tenants);

        let (mut store, mut exchanger) = (server.clone(), None);
        let other = Store::open(path("other")).unwrap();
        let is_connected = matches!(configuration, Configuration::Peer | Configuration::Placed);
        match configuration {
            Configuration::Alone | Configuration::Replaced => {}
            Configuration::BesideServer => {
                store = options.open(path("store")).unwrap();
                assert!(store.is_attached());
            }
            Configuration::OldErasures => {
                let requests = (0..tenants / 5).map(foreign_erasure).collect();
                store.add_erasures(requests).unwrap();
            }
            Configuration::Remote => {
                fs::create_dir(path("folder")).unwrap();
                exchanger = Some(Exchanger::new(&store, &path("folder"), None, None).unwrap());
            }
            Configuration::Peer | Configuration::Placed => {
                let is_placed = configuration == Configuration::Placed;
                let config = Config {
                    listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
                    spaces: is_placed.then(|| (0..tenants).map(name).collect()),
                    ..Config::default()
                };
                store.cluster().connect(config.clone()).unwrap();
                other.cluster().connect(config).unwrap();
                let ticket = store.cluster().invite(&[]).unwrap();
                other.cluster().join(&ticket).unwrap();
                other.cluster().wait(TIMEOUT).unwrap();
                thread::sleep(2 * IDLE_TIME);
            }
        }

        let mut node = Self {
            store,
            server,
            other,
            is_connected,
            exchanger,
            _directory: directory,
        };
        node.settle(true);
        node
    }

    /// Runs an operation, and the background work that it causes. Each `run` uses another tenant.
    pub fn run(&mut self, operation: Operation, run: usize) {
        let (store, tenant) = (&self.store, name(run));
        let space = || store.existing_space(&tenant).unwrap();
        match operation {
            Operation::Create => {
                let space = store.space(format!("new-{run}")).unwrap();
                let feed = space.feed("engine").unwrap();
                assert_eq!(feed.report([belief("first")]).unwrap().changed, 1);
            }
            Operation::Write => space().observe(belief("second")).unwrap(),
            Operation::Read => assert_eq!(space().current_beliefs().unwrap().len(), 1),
            Operation::Search => assert_eq!(space().query().text("tea").run().unwrap().len(), 1),
            Operation::Forget => {
                let maintenance = store.maintenance();
                assert!(maintenance.retract_episodes(&tenant, ["second"]).unwrap());
                assert_eq!(space().get("belief").unwrap().unwrap().episodes.len(), 1);
            }
            Operation::Sync => {
                space().observe(belief("third")).unwrap();
                if self.is_connected {
                    store.cluster().wait(TIMEOUT).unwrap();
                } else if self.exchanger.is_none() {
                    send(&space(), &self.other);
                }
            }
            Operation::Idle => thread::sleep(IDLE_TIME),
            // A store that is not connected has all the spaces that it creates.
            Operation::Place if !self.is_connected => {
                store.space(format!("placed-{run}")).unwrap();
            }
            Operation::Place => store.cluster().add_space(&format!("placed-{run}")).unwrap(),
            Operation::Drop => store.cluster().force_drop_space(&tenant).unwrap(),
            Operation::AddAgain => {
                store.cluster().add_space(&tenant).unwrap();
                // The streams restart after a delay, and their pulls belong to this operation.
                if self.is_connected {
                    store.cluster().wait(TIMEOUT).unwrap();
                    self.other.cluster().wait(TIMEOUT).unwrap();
                }
            }
            Operation::Status => assert!(!store.status().unwrap().spaces.is_empty()),
            Operation::Dump => store.dump(&mut io::sink()).unwrap(),
            Operation::Compact => {
                // Like the command, which first expires the trash of each space.
                for name in store.spaces().unwrap() {
                    store.existing_space(name).unwrap();
                }
                store.maintenance().compact().unwrap();
            }
        }

        self.settle(operation.writes());
    }

    /// Does what background threads would do after a delay.
    fn settle(&mut self, has_written: bool) {
        finish_erasures(&self.server).unwrap();
        if let Some(exchanger) = &mut self.exchanger {
            exchanger.store_digest().unwrap();
            if has_written {
                assert_eq!(exchanger.run_changed().unwrap().problems, [""; 0]);
            }
        }
        if self.is_connected {
            thread::sleep(SETTLE);
        }
    }
}
