//! Counts the bytes that nodes receive, in workloads without random faults.

use std::ops::Range;
use std::time::Duration;

use consilience_crdt::model::{Actor, SpaceName};

use super::driver::Exit;
use super::history::data_spaces;
use super::machine::FRAME_TIME;
use super::store::Delta;
use super::{FOUNDER, Scenario, Simulation};
use crate::Failure;

/// The size of an event with an embedding.
pub const EVENT_BYTES: u64 = 3000;
/// The events in one frame of a long answer.
pub const FRAME_EVENTS: u64 = 10;
/// The bytes of a gossip message with one short event, with the headers of its packet.
pub const SHORT_GOSSIP_BYTES: u64 = 250;
/// The headers of the packets for a batch of pulls and its answer.
pub const BATCH_HEADER_BYTES: u64 = 300;
/// The request and the response of one pull in a batch that finds nothing new.
pub const CHECK_BYTES: u64 = 30;
/// The time in which a new cluster forms, and its first pulls end.
const SETTLE: Duration = Duration::from_secs(30);
/// The time between two writes, and between two checks for convergence.
const STEP: Duration = Duration::from_millis(100);
/// The number of writes in a steady workload.
const WRITES: usize = 100;
const CONVERGENCE_MAX: Duration = Duration::from_secs(3600);
/// A slow link takes this many times as long as the others.
const SLOW_FACTOR: u32 = 20;

/// The work of a cluster that has formed.
#[derive(Clone, Copy, Debug)]
pub enum Workload {
    /// Random nodes write ten times a second.
    SteadyWrites,
    /// The link between two nodes goes silent, and one of them writes.
    SilentLink,
    /// All nodes have these many `spaces`. One node writes ten times a second, to each of the
    /// `active` ones in turn.
    Tenants {
        /// The number of spaces with events.
        spaces: usize,
        /// How many of them are written.
        active: usize,
        /// How many nodes, other than the writer, select their spaces by name.
        selective_nodes: usize,
    },
    /// All nodes have these many `spaces`, and one node creates another one.
    SignUp {
        /// The number of spaces with events.
        spaces: usize,
    },
    /// One node of two imports what their link can carry in `download`. After `delay`, another
    /// space gets a write that gossip does not deliver.
    BesideImport {
        /// The time that the import needs.
        download: Duration,
        /// The time from the import to the write.
        delay: Duration,
        /// Whether that write creates the space.
        is_new: bool,
    },
    /// A node returns, and lacks what one link can carry in `download`.
    LongSync {
        /// The time that a single peer needs.
        download: Duration,
        /// How many of the peers have a slow link.
        slow_peers: usize,
    },
}

/// The cost of a [`Workload`].
#[derive(Clone, Copy, Default, Debug)]
pub struct Cost {
    /// The bytes of all events that nodes have received.
    pub received_bytes: u64,
    /// Those that the receiver already had, or has discarded.
    pub duplicate_bytes: u64,
    /// The bytes of all gossip and pulls, with their headers, if events are short.
    pub wire_bytes: u64,
    /// The names of spaces in all hellos and offers.
    pub offered_names: u64,
    /// How often a node has reconciled a space.
    pub visited_names: u64,
    /// The time from the last write, or the return of the node, until all nodes have all events.
    pub time: Duration,
}

fn tenant(number: usize) -> SpaceName {
    SpaceName::new(&format!("tenant-{number:04}")).expect("the name is valid")
}

impl Scenario {
    /// Runs a workload in place of the random history.
    pub fn measure(self, workload: Workload) -> Result<Cost, Failure> {
        Simulation::new(self).measure(workload)
    }
}

impl Simulation {
    /// Call this before a node applies the events of a peer.
    pub(super) fn count_received(&mut self, node: usize, space: &SpaceName, delta: &Delta) {
        let events = delta.event_count();
        if events > 0 {
            let new = delta.new_events(&self.machines[node].store.versions(space));
            self.cost.received_bytes += EVENT_BYTES * events;
            self.cost.duplicate_bytes += EVENT_BYTES * (events - new);
        }
    }

    pub(super) fn count_discarded(&mut self, delta: &Delta) {
        let bytes = EVENT_BYTES * delta.event_count();
        self.cost.received_bytes += bytes;
        self.cost.duplicate_bytes += bytes;
    }

    fn measure(&mut self, workload: Workload) -> Result<Cost, Failure> {
        let [mut space, _] = data_spaces();
        self.faults.has_gossip = true;
        self.faults.lost_gossip = 0;
        self.faults.lost_dials = 0;
        self.faults.failed_tasks = 0;
        self.faults.failed_saves = 0;
        if let Workload::Tenants { .. } | Workload::SignUp { .. } = workload {
            // Every poll of such a stream would pull all spaces.
            self.faults.overflowing_polls = 0;
        }
        self.create_cluster();
        for machine in &mut self.machines {
            machine.is_dialable = true;
        }
        self.write(FOUNDER, space.clone());
        if let Workload::Tenants {
            spaces,
            selective_nodes,
            ..
        } = workload
        {
            self.create_tenants(spaces, selective_nodes)?;
        }
        if let Workload::SignUp { spaces } = workload {
            self.create_tenants(spaces, 0)?;
        }
        if let Workload::BesideImport { is_new: false, .. } = workload {
            self.create_tenants(1, 0)?;
        }
        self.advance(SETTLE)?;
        self.cost = Cost::default();
        let earlier_visits = self.visits();

        match workload {
            Workload::SteadyWrites => self.write_steadily(&space)?,
            Workload::SilentLink => {
                self.write_steadily(&space)?;
                self.silence_link(FOUNDER, FOUNDER + 1);
                self.write(FOUNDER, space.clone());
            }
            Workload::Tenants { spaces, active, .. } => {
                for number in 0..WRITES {
                    self.advance(STEP)?;
                    // The last spaces are the least likely to have a topic of their own.
                    space = tenant(spaces - 1 - number % active);
                    self.write(FOUNDER, space.clone());
                }
            }
            Workload::SignUp { spaces } => {
                space = tenant(spaces);
                self.write(FOUNDER, space.clone());
            }
            Workload::BesideImport {
                download, delay, ..
            } => {
                self.faults.lost_gossip = 100;
                self.add_events(FOUNDER..FOUNDER + 1, &space, download);
                self.write(FOUNDER, space);
                self.advance(delay)?;
                space = tenant(0);
                self.write(FOUNDER, space.clone());
            }
            Workload::LongSync {
                download,
                slow_peers,
            } => self.miss_events(&space, download, slow_peers)?,
        }

        let start = self.now();
        while !self.all_agree_on(&space) && self.now() < start + CONVERGENCE_MAX {
            self.advance(STEP)?;
        }
        self.cost.time = self.now().saturating_sub(start);
        self.advance(SETTLE)?;
        self.cost.visited_names = self.visits().saturating_sub(earlier_visits);
        Ok(self.cost)
    }

    fn visits(&self) -> u64 {
        let processes = self.machines.iter().flat_map(|machine| &machine.process);
        processes.map(|process| process.state.visits()).sum()
    }

    fn create_tenants(&mut self, count: usize, selective_nodes: usize) -> Result<(), Failure> {
        // A restart would interrupt a join.
        self.advance(SETTLE)?;

        let tenants: Vec<_> = (0..count).map(tenant).collect();
        for node in (FOUNDER + 1..).take(selective_nodes) {
            self.machines[node].files.spaces = Some(tenants.clone());
            self.stop(node, Exit::Clean);
            self.start(node);
        }
        for space in tenants {
            self.write(FOUNDER, space);
        }
        Ok(())
    }

    fn write_steadily(&mut self, space: &SpaceName) -> Result<(), Failure> {
        for _ in 0..WRITES {
            self.advance(STEP)?;
            let node = self.random.below(self.machines.len());
            self.write(node, space.clone());
        }
        Ok(())
    }

    fn silence_link(&mut self, a: usize, b: usize) {
        for (node, other) in [(a, b), (b, a)] {
            for connection in self.process(node).connections.values_mut() {
                connection.is_broken |= connection.remote.node == other;
            }
        }
    }

    /// Restarts the last node, after giving all others the same new events.
    fn miss_events(
        &mut self,
        space: &SpaceName,
        download: Duration,
        slow_peers: usize,
    ) -> Result<(), Failure> {
        let last = self.machines.len() - 1;
        self.stop(last, Exit::Clean);
        self.advance(STEP)?;
        // A pull in flight would ask for the events that its sender is about to be given.
        while self.has_open_request() {
            self.advance(STEP)?;
        }

        self.add_events(0..last, space, download);
        for machine in &mut self.machines[..slow_peers] {
            machine.frame_time *= SLOW_FACTOR;
        }
        self.start(last);
        Ok(())
    }

    /// Gives these nodes the same new events, as many as a link can carry in `download`.
    fn add_events(&mut self, nodes: Range<usize>, space: &SpaceName, download: Duration) {
        let actor = Actor(self.new_id());
        let events = download.as_millis() / FRAME_TIME.as_millis() * u128::from(FRAME_EVENTS);
        for machine in &mut self.machines[nodes] {
            let replica = machine.store.create(space.clone());
            for _ in 0..events {
                replica.write(actor);
            }
        }
    }

    fn all_agree_on(&self, space: &SpaceName) -> bool {
        let first = self.machines[FOUNDER].store.versions(space);
        self.machines
            .iter()
            .all(|machine| machine.store.versions(space) == first)
    }
}
