//! The discrete-event loop and the life cycle of simulated nodes.
//!
//! Tasks run in order of virtual time, with ties broken by scheduling order. All randomness derives
//! from the seed, so reordering calls to the generator changes the run that a seed produces.
//! Replicas are written through `Cluster::change`, which commits each change before any peer can
//! see it.

mod checks;
mod links;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;

use consilience_crdt::model::codec::Assembler;
use consilience_crdt::model::{
    Author, Change, Dot, Embedding, EpisodeId, Event, Label, Metadata, NewDescription, Observation,
    PatternId, Ratio, ReplicaId, Text, Versions,
};
use consilience_crdt::replica::{Client, Error, Replica, Rewrite, Server, VersionRow};
use crdts::CvRDT;

use super::clones::Opinions;
use super::disk::{Keep, Medium};
use super::folder::Folder;
use super::oracle::Oracle;
use super::plan::{Contents, Network, Plan};
use super::{Random, Totals};

/// The name of the simulated space.
pub(super) const SPACE: &str = "space";
/// The time limit for convergence after all faults have ended, in milliseconds.
const CONVERGENCE_TIMEOUT: u64 = 300_000;
/// The mean interval between a node's pulls from a random peer, in milliseconds.
const PULL_INTERVAL: u64 = 1_000;
/// The maximum cluster size. More nodes would only slow a run down.
const NODES_MAX: usize = 24;

/// A running cluster.
pub struct Cluster<M> {
    pub(super) now: u64,
    pub(super) random: Random,
    network: Network,
    pub(super) nodes: Vec<Node<M>>,
    links: BTreeMap<(usize, usize), Link>,
    /// The time at which the partition between each pair of nodes heals.
    partitions: BTreeMap<(usize, usize), u64>,
    /// Pending tasks, keyed by due time and sequence number.
    queue: BTreeMap<(u64, u64), Task>,
    scheduled: u64,
    pub(super) oracle: Oracle,
    /// Backups, each with the node's index, identity, disk and last written dot.
    backups: Vec<(usize, Identity, M, Option<Dot>)>,
    suspended: Vec<(Identity, Replica<M>)>,
    pub(super) folder: Folder,
    pub(super) opinions: Opinions,
    pub(super) totals: Totals,
    /// A violation detected during the current task. Honest nodes must never close a connection
    /// because of an error, or report damage that was not injected.
    failure: Option<String>,
    /// Whether a pattern was deliberately dropped from an index without an error.
    has_silent_loss: bool,
}

pub(super) struct Node<M> {
    pub id: ReplicaId,
    /// The peer id. Clones share it until they meet.
    pub key: u64,
    /// The incarnation number, which is higher for processes that started later.
    pub started: u64,
    process: Process<M>,
    /// The offset of the node's clock from virtual time.
    clock: u64,
    /// The virtual time of the last cloning, set on both the clone and the original.
    pub cloned_at: u64,
    /// The local time at which the clone was started or the node restored. See [`Author`].
    since: u64,
    /// The version vector of committed events, which must survive a crash.
    durable: Versions,
    /// The last dot that the previous process wrote. The next process may continue that actor.
    last: Option<Dot>,
    /// The unfinished rewrite of the log, and the incarnation that began it.
    rewrite: Option<(u64, Rewrite)>,
}

/// A node's replica id and peer id.
type Identity = (ReplicaId, u64);

enum Process<M> {
    Up(Box<Replica<M>>),
    Down(Box<M>),
    Gone,
}

/// A connection between two nodes. `ends[0]` belongs to the node with the lower index.
struct Link {
    number: u64,
    ends: [End; 2],
    /// The latest arrival time in each direction, used to deliver messages in order.
    last_arrival: [u64; 2],
    /// The node, if any, that sends only invalid messages over this connection.
    hostile: Option<usize>,
}

#[derive(Default)]
struct End {
    client: Client,
    server: Server,
    requests: Assembler,
    responses: Assembler,
}

pub(super) enum Task {
    /// A frame arrives at `to`.
    Frame {
        from: usize,
        to: usize,
        link: u64,
        is_request: bool,
        frame: Vec<u8>,
    },
    /// A server can send its next response to a peer.
    Answer { node: usize, peer: usize, link: u64 },
    /// An event arrives by gossip.
    Gossip {
        from: usize,
        to: usize,
        event: Event,
    },
    /// A connection ends.
    HangUp { a: usize, b: usize, link: u64 },
    /// A node's periodic timer fires.
    Tick { node: usize },
    /// A process starts.
    Start { node: usize },
    /// A clone takes a new id, unless its process has restarted since this was scheduled.
    Separate {
        node: usize,
        started: u64,
        from: ReplicaId,
        in_common: Vec<VersionRow>,
    },
}

pub(super) type Result<T> = std::result::Result<T, String>;

/// Returns the id of the simulated pattern with this number.
pub fn pattern(number: usize) -> PatternId {
    PatternId::new(&format!("pattern-{number}")).expect("a short id")
}

/// Returns the id of the simulated episode with this number.
pub fn episode(number: usize) -> EpisodeId {
    EpisodeId::new(&format!("episode-{number}")).expect("a short id")
}

fn observation(number: usize, contents: Contents) -> Change {
    let has = |bit: usize| contents >> bit & 1 == 1;
    let episodes: BTreeSet<_> = (0..4).filter(|bit| has(*bit)).map(episode).collect();
    // Use only a few distinct embeddings, so that some are written again after their removal.
    let angle = f32::from(contents % 3);
    let label = Label::new(&format!("label {}", contents % 3)).expect("a short label");
    let embedding = Embedding::f32(&[angle, 1.0]).expect("finite numbers");
    let text = Text::new(&format!("text {}", contents % 3)).expect("a short text");
    let metadata = Metadata::new(&BTreeMap::from([("n", contents % 3)])).expect("a short map");
    let description = NewDescription {
        label: has(5).then_some(label),
        embedding: (has(5) != has(6)).then_some(embedding),
        text: has(7).then_some(text),
        metadata: (has(3) && has(7)).then_some(metadata),
    };

    let confidence = Ratio::new(f64::from(contents) / 256.0).expect("a finite number");
    Change::Observe(Observation {
        pattern: pattern(number),
        episodes,
        opinion: has(4).then_some(((!has(2)).then_some(confidence), Ratio::ONE)),
        description: (description != NewDescription::default()).then_some(description),
        weight: None,
        at: None,
    })
}

impl<M: Medium> Cluster<M> {
    /// Creates a cluster of empty nodes.
    pub fn new(nodes: usize, network: Network, seed: u64) -> Self {
        let mut cluster = Self {
            now: 0,
            random: Random::new(!seed),
            network,
            nodes: Vec::new(),
            links: BTreeMap::new(),
            partitions: BTreeMap::new(),
            queue: BTreeMap::new(),
            scheduled: 0,
            oracle: Oracle::default(),
            backups: Vec::new(),
            suspended: Vec::new(),
            folder: Folder::new(),
            opinions: Opinions::default(),
            totals: Totals {
                clusters: 1,
                ..Totals::default()
            },
            failure: None,
            has_silent_loss: false,
        };

        for _ in 0..nodes {
            let key = cluster.random.number();
            cluster.join(ReplicaId(key), key, M::default());
        }
        cluster
    }

    /// The virtual time in milliseconds.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Returns the statistics of the run so far.
    pub fn totals(&self) -> Totals {
        Totals {
            time: self.now,
            ..self.totals.clone()
        }
    }

    /// Executes a plan, waits for convergence, and then checks that silent data loss is repaired.
    pub fn run(&mut self, plan: &Plan) -> Result<()> {
        for (pause, step) in &plan.steps {
            self.advance(self.now + pause)?;
            self.execute(*step)?;
            if self.network.is_manual || self.random.percent(10) {
                self.check()?;
            }
        }

        self.heal_and_converge()?;
        self.inject_silent_loss()
    }

    fn join(&mut self, id: ReplicaId, key: u64, disk: M) {
        let node = self.nodes.len();
        let clock = self.random.pick(&[0, 1_000, 100_000_000_000]);
        let process = Process::Down(Box::new(disk));

        self.nodes.push(Node {
            id,
            key,
            started: 0,
            process,
            clock,
            cloned_at: 0,
            since: 0,
            durable: Versions::new(),
            last: None,
            rewrite: None,
        });
        self.schedule(0, Task::Start { node });
    }

    pub(super) fn next_incarnation(&mut self) -> u64 {
        self.scheduled += 1;
        self.scheduled
    }

    fn identity(&self, node: usize) -> Identity {
        (self.nodes[node].id, self.nodes[node].key)
    }

    pub(super) fn schedule(&mut self, delay: u64, task: Task) {
        self.scheduled += 1;
        self.queue.insert((self.now + delay, self.scheduled), task);
    }

    /// Advances virtual time to `until`, running every task that is due by then.
    fn advance(&mut self, until: u64) -> Result<()> {
        while let Some(entry) = self.queue.first_entry()
            && entry.key().0 <= until
        {
            let ((now, _), task) = entry.remove_entry();
            self.now = now;
            self.execute_task(task)?;
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
        }
        self.now = until;
        Ok(())
    }

    fn execute_task(&mut self, task: Task) -> Result<()> {
        match task {
            Task::Frame {
                from,
                to,
                link,
                is_request,
                frame,
            } => {
                if self.is_current(from, to, link) {
                    self.receive(from, to, is_request, &frame);
                }
            }
            Task::Answer { node, peer, link } => {
                if self.is_current(node, peer, link) {
                    self.answer(node, peer);
                }
            }
            Task::HangUp { a, b, link } => {
                if self.is_current(a, b, link) {
                    self.disconnect(a, b);
                }
            }
            Task::Gossip { from, to, event } => self.gossip_arrives(from, to, &event)?,
            Task::Tick { node } => self.tick(node)?,
            Task::Start { node } => self.start(node)?,
            Task::Separate {
                node,
                started,
                from,
                in_common,
            } => {
                if self.nodes[node].started == started {
                    self.separate(node, from, &in_common)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn replica(&mut self, node: usize) -> Option<&mut Replica<M>> {
        match &mut self.nodes[node].process {
            Process::Up(replica) => Some(replica),
            _ => None,
        }
    }

    /// Runs `change` on a node's replica and commits the result. Returns `None` if the node is down
    /// or its disk is full.
    ///
    /// A full disk crashes and restarts the process. The change may then be lost, but no other node
    /// has seen it.
    pub(super) fn change<T>(
        &mut self,
        node: usize,
        change: impl FnOnce(&mut Replica<M>) -> std::result::Result<T, Error>,
    ) -> Result<Option<T>> {
        let Some(replica) = self.replica(node) else {
            return Ok(None);
        };
        let event_count = |replica: &Replica<M>| {
            replica
                .versions()
                .iter()
                .map(|dot| dot.counter)
                .sum::<u64>()
        };

        let before = event_count(replica);
        let result = change(replica).and_then(|value| {
            replica.storage_mut().commit()?;
            Ok(value)
        });

        let versions = replica.versions().clone();
        if event_count(replica) < before {
            return Err(format!("node {node} lost events that it had applied"));
        }

        match result {
            Ok(value) => {
                self.nodes[node].durable = versions;
                Ok(Some(value))
            }
            Err(Error::Storage(error)) if error.kind() == ErrorKind::StorageFull => {
                self.totals.count("writes to a full disk");
                self.crash(node, Keep::Batches(0), 1_000);
                Ok(None)
            }
            Err(error) => Err(error_text(error)),
        }
    }

    fn crash(&mut self, node: usize, keep: Keep, ms: u64) {
        self.disconnect_all(node);
        let process = std::mem::replace(&mut self.nodes[node].process, Process::Gone);
        self.nodes[node].process = match process {
            Process::Up(replica) => {
                self.nodes[node].last = replica.last_written();
                let disk = replica.into_storage().crash(keep, &mut self.random);
                self.schedule(ms, Task::Start { node });
                Process::Down(Box::new(disk))
            }
            other => other,
        };
    }

    fn start(&mut self, node: usize) -> Result<()> {
        let process = std::mem::replace(&mut self.nodes[node].process, Process::Gone);
        let Process::Down(disk) = process else {
            self.nodes[node].process = process;
            return Ok(());
        };

        let last = self.nodes[node].last.take();
        let replica = self.open(node, *disk, last.as_ref())?;
        let mut versions = replica.versions().clone();
        if let Some((merging, _)) = replica.merging().map_err(error_text)? {
            versions.merge(merging);
        }

        let before = std::mem::take(&mut self.nodes[node].durable);
        let is_missing = |dot: crdts::Dot<&_>| {
            versions.get(dot.actor) < dot.counter && !replica.forks().contains(dot.actor)
        };
        if before.iter().any(is_missing) {
            return Err(format!("node {node} lost an acknowledged write in a crash"));
        }

        self.nodes[node].process = Process::Up(Box::new(replica));
        self.change(node, |_| Ok(()))?;
        self.nodes[node].started = self.next_incarnation();
        self.rewrite_hidden_opinions(node)?;
        if !self.network.is_manual {
            self.schedule(1, Task::Tick { node });
        }
        Ok(())
    }

    fn open(&mut self, node: usize, disk: M, last: Option<&Dot>) -> Result<Replica<M>> {
        let Node { id, since, .. } = self.nodes[node];
        let author = Author { since, ..id.into() };
        let mut random = Random::new(self.random.number());
        let random = Box::new(move || random.number());
        let mut replica = Replica::open(SPACE, author, disk, random).map_err(error_text)?;
        if let Some(last) = last {
            replica.reuse_actor(last);
        }
        Ok(replica)
    }

    /// Runs a node's background work: one step of a pending merge, or else a pull from a random
    /// peer.
    fn tick(&mut self, node: usize) -> Result<()> {
        let Some(replica) = self.replica(node) else {
            return Ok(());
        };
        if replica.is_merging() {
            self.change(node, |replica| replica.merge_next(1))?;
            self.schedule(2, Task::Tick { node });
            return Ok(());
        }

        let peer = self.random.below(self.nodes.len());
        self.pull(node, peer);
        let delay = self
            .random
            .between(PULL_INTERVAL / 2, PULL_INTERVAL * 3 / 2);
        self.schedule(delay, Task::Tick { node });
        Ok(())
    }
}

fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

#[allow(clippy::needless_pass_by_value)] // for `map_err`
fn error_text(error: impl ToString) -> String {
    error.to_string()
}
