//! Generates the random history of a run: the cluster, the commands and the faults.
//!
//! Histories avoid situations from which no protocol could recover. Every node knows the founder,
//! nodes that may be revoked make no decisions themselves, and clones can be dialed.

use std::collections::BTreeSet;
use std::time::Duration;

use consilience::net::proto::links::overlay::is_small;
use consilience::net::proto::{Command, Saved, Ticket};
use consilience::process::{Admission, Decision};
use consilience_crdt::model::{ReplicaId, SpaceName};

use super::calls::Promise;
use super::driver::Exit;
use super::machine::{Files, Machine, generate_key, generate_peer_id};
use super::offers::OfferFaults;
use super::store::Store;
use super::{FOUNDER, Simulation};
use crate::{Failure, Random};

const HISTORY_LENGTH: Duration = Duration::from_secs(60);
/// The longest pause between two steps, in milliseconds.
const PAUSE_MS: u64 = 2000;
const CLONES_MAX: usize = 2;
/// May be revoked, and is never admitted.
const OUTLAW: usize = 1;
/// May be revoked and admitted, also concurrently.
const SUSPECT: usize = 2;

/// The conditions of the network and the disks. Probabilities are in percent.
pub struct Faults {
    /// The longest one-way delay, in milliseconds.
    pub latency_ms: u64,
    /// The longest time for which a job's result waits for its group commit, in milliseconds.
    pub sync_ms: u64,
    pub has_gossip: bool,
    pub lost_gossip: u64,
    pub lost_dials: u64,
    pub failed_tasks: u64,
    pub failed_saves: u64,
    /// Requests and replies of barriers that are lost along with their stream.
    pub lost_barrier_messages: u64,
    /// Streams whose polls name no spaces, as if too many had changed.
    pub overflowing_polls: u64,
    /// See [`PlantedBug::ConfirmWhileFenced`](super::PlantedBug::ConfirmWhileFenced).
    pub confirms_while_fenced: bool,
    pub offers: OfferFaults,
    /// The nodes on one side of the latest partition.
    side: BTreeSet<usize>,
    partition_end: Duration,
}

impl Faults {
    pub fn generate(random: &mut Random) -> Self {
        Self {
            latency_ms: random.pick(&[1, 10, 50]),
            sync_ms: random.pick(&[2, 30, 100]),
            has_gossip: random.percent(70),
            lost_gossip: random.pick(&[0, 10, 60]),
            lost_dials: random.pick(&[0, 5, 20]),
            failed_tasks: random.pick(&[0, 0, 1, 5]),
            failed_saves: random.pick(&[0, 5, 30]),
            lost_barrier_messages: 0,
            overflowing_polls: 10,
            confirms_while_fenced: false,
            offers: OfferFaults::NONE,
            side: BTreeSet::new(),
            partition_end: Duration::ZERO,
        }
    }

    /// When the latest partition ends or has ended, or zero if it does not separate the nodes.
    pub fn partitioned_until(&self, a: usize, b: usize) -> Duration {
        if self.side.contains(&a) == self.side.contains(&b) {
            Duration::ZERO
        } else {
            self.partition_end
        }
    }
}

/// The spaces that applications write to.
pub fn data_spaces() -> [SpaceName; 2] {
    ["notes", "tasks"].map(|name| SpaceName::new(name).expect("the name is valid"))
}

impl Simulation {
    /// Starts the nodes. Some are configured with the cluster key, and the others join by ticket.
    pub(super) fn create_cluster(&mut self) {
        let firewalls = self.random.pick(&[0, 30, 70]);
        for node in 0..self.scenario.nodes {
            let mut files = Files {
                peer: generate_peer_id(&mut self.random),
                replica: ReplicaId(self.random.number()),
                is_moved: false,
                key: generate_key(&mut self.random),
                entry_points: Vec::new(),
                spaces: None,
                saved: Saved::default(),
            };
            if node != FOUNDER && self.random.percent(60) {
                let founder = &self.machines[FOUNDER];
                files.key = founder.files.key.clone();
                files.entry_points.push(founder.address.clone());
            }

            let mut machine = Machine::new(node, files, Store::default());
            machine.is_dialable = node == FOUNDER || !self.random.percent(firewalls);
            self.machines.push(machine);
            self.start(node);
            if self.is_outside(node) {
                self.call(node, Command::Join(self.ticket()), Promise::Nothing);
            }
        }
    }

    pub(super) fn run_history(&mut self) -> Result<(), Failure> {
        while self.now() < HISTORY_LENGTH {
            let pause = self.delay(PAUSE_MS);
            self.advance(pause)?;

            let node = self.random.below(self.machines.len());
            if self.machines[node].process.is_some() {
                self.step(node)?;
            } else {
                self.start(node);
            }
        }
        Ok(())
    }

    /// Repairs the disks and the network, starts all nodes, and lifts the operators' restrictions.
    /// Firewalls stay, and so does the loss of gossip.
    pub(super) fn end_faults(&mut self) {
        self.faults.lost_dials = 0;
        self.faults.failed_tasks = 0;
        self.faults.failed_saves = 0;
        self.faults.lost_barrier_messages = 0;
        self.faults.offers.end();

        for node in 0..self.machines.len() {
            if self.machines[node].process.is_none() {
                self.start(node);
            }

            let rules = self.process(node).rules.clone();
            if !rules.isolated.is_empty() {
                self.call(node, Command::Isolate(BTreeSet::new()), Promise::Nothing);
            }
            // After a failed save, the policy in force differs from the one after a restart.
            let saved_admission = self.machines[node].files.saved.admission;
            if [rules.admission, saved_admission].contains(&Admission::Listed) {
                self.call(
                    node,
                    Command::SetAdmission(Admission::Open),
                    Promise::Nothing,
                );
            }
        }
    }

    /// Has the members that are in another cluster join the founder's, unless they are busy.
    pub(super) fn rejoin_members(&mut self) {
        for node in self.members() {
            if self.is_outside(node) && !self.calls.values().any(|call| call.node == node) {
                self.call(node, Command::LeaveAndJoin(self.ticket()), Promise::Nothing);
            }
        }
    }

    pub(super) fn running_nodes(&self) -> Vec<usize> {
        let is_running = |node: &usize| self.machines[*node].process.is_some();
        (0..self.machines.len()).filter(is_running).collect()
    }

    pub(super) fn write_any(&mut self, node: usize) {
        let spaces = data_spaces();
        let space = spaces[self.random.below(spaces.len())].clone();
        self.write(node, space);
    }

    fn step(&mut self, node: usize) -> Result<(), Failure> {
        match self.random.below(100) {
            0..15 => self.write_any(node),
            15..40 => {
                self.write_any(node);
                let timeout = self.delay(20_000);
                self.wait_in_sync(node, timeout);
            }
            40..50 => return self.decide_repeatedly(),
            50..72 => {
                let command = self.random_command(node);
                self.call(node, command, Promise::Nothing);
            }
            72..80 => {
                let exit = self.random.pick(&Exit::ALL);
                self.totals.count("nodes stopped");
                self.stop(node, exit);
                if self.random.percent(50) {
                    self.start(node);
                }
            }
            80..86 => self.break_connection(node),
            86..92 => self.reset_stream(node),
            92..95 => self.partition(),
            _ => self.clone_node(node),
        }
        Ok(())
    }

    fn random_command(&mut self, node: usize) -> Command {
        let other = &self.machines[self.random.below(self.machines.len())];
        let peer = other.files.peer;
        let address = other.address.clone();
        let may_move = node != FOUNDER;

        match self.random.below(14) {
            _ if self.is_outside(node) => Command::LeaveAndJoin(self.ticket()),
            0 if may_move => Command::Leave(generate_key(&mut self.random)),
            1 if may_move => Command::RotateKey(generate_key(&mut self.random)),
            // Nodes that have forgotten each other would have no reason to reconnect.
            0..3 if !may_move => Command::Forget(peer),
            3 => Command::Join(self.ticket()),
            4 => Command::Isolate([peer].into()),
            5 => Command::Isolate(BTreeSet::new()),
            6 => Command::SetAdmission(Admission::Listed),
            7 => Command::SetAdmission(Admission::Open),
            8 => Command::SetZone(self.random.pick(&["", "east"]).into()),
            9 => Command::ErasureStatus("request".into()),
            _ => Command::SyncWith(address, self.delay(10_000)),
        }
    }

    /// Makes decisions in quick succession, so that they race with reads of the member list.
    fn decide_repeatedly(&mut self) -> Result<(), Failure> {
        for _ in 0..self.random.between(1, 4) {
            let node = self.random.below(self.machines.len());
            let node = if [OUTLAW, SUSPECT].contains(&node) {
                FOUNDER
            } else {
                node
            };
            let subject = self.random.below(self.machines.len());
            let decision = match subject {
                OUTLAW => Decision::Revoked,
                SUSPECT => self.random.pick(&[Decision::Admitted, Decision::Revoked]),
                _ => Decision::Admitted,
            };

            if self.machines[node].process.is_some() {
                let command = Command::Decide(self.machines[subject].files.peer, decision);
                let promise = match subject {
                    OUTLAW => Promise::Banned(subject),
                    _ => Promise::Nothing,
                };
                self.totals.count("decisions");
                self.call(node, command, promise);
            }
            let pause = self.delay(40);
            self.advance(pause)?;
        }
        Ok(())
    }

    /// Drops a connection, either with a reset or silently.
    fn break_connection(&mut self, node: usize) {
        let connections = self.process(node).connection_ids();
        if connections.is_empty() {
            return;
        }

        let id = self.random.pick(&connections);
        self.totals.count("connections dropped");
        self.log(node, format_args!("{id:?} is dropped"));
        if self.random.percent(50) {
            return self.close(node, id);
        }
        for process in self.machines.iter_mut().filter_map(|m| m.process.as_mut()) {
            if let Some(connection) = process.connections.get_mut(&id) {
                connection.is_broken = true;
            }
        }
    }

    pub(super) fn reset_stream(&mut self, node: usize) {
        let peers = self.process(node).neighbors();
        if !peers.is_empty() {
            let peer = self.random.pick(&peers);
            self.totals.count("streams reset");
            self.log(node, format_args!("the stream to {peer} is reset"));
            self.fail_outbound(node, peer);
        }
    }

    fn partition(&mut self) {
        if self.faults.partition_end > self.now() {
            return;
        }

        let nodes = 0..self.machines.len();
        let side: BTreeSet<_> = nodes.filter(|_| self.random.percent(40)).collect();
        let end = self.now() + self.delay(40_000);
        self.totals.count("partitions");
        self.log(FOUNDER, format_args!("{side:?} are cut off until {end:?}"));
        self.faults.side = side;
        self.faults.partition_end = end;
    }

    /// Copies the files of a node to a new machine, and starts that.
    fn clone_node(&mut self, original: usize) {
        let node = self.machines.len();
        let machine = &self.machines[original];
        if original <= SUSPECT || !machine.is_dialable || node == self.scenario.nodes + CLONES_MAX {
            return;
        }

        let mut files = machine.files.clone();
        // A copy of a whole disk does not notice that it has moved.
        files.is_moved = self.random.percent(50);
        // Clones with their own peer ids meet only as neighbors, which a full mesh guarantees.
        if is_small(self.scenario.nodes) && self.random.percent(30) {
            files.peer = generate_peer_id(&mut self.random);
        }

        let store = machine.store.copy(&mut self.random);
        self.machines.push(Machine::new(node, files, store));
        self.log(node, format_args!("is a clone of node {original}"));
        self.start(node);
    }

    fn is_outside(&self, node: usize) -> bool {
        self.machines[node].files.key != self.machines[FOUNDER].files.key
    }

    fn ticket(&self) -> Ticket {
        let founder = &self.machines[FOUNDER];
        Ticket {
            key: founder.files.key.clone(),
            peer: founder.files.peer,
            addresses: vec![founder.address.clone()],
        }
    }
}
