//! The history of a cluster in which every node has its own set of spaces.
//!
//! The cluster forms without faults. Then nodes are added and spaces move, under continuous writes,
//! crashes, and failing dials and disks. `moves.rs` issues the commands, and `ledger.rs` checks the
//! results.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use consilience::net::proto::{Safeguard, Saved};
use consilience_crdt::model::{ReplicaId, SpaceName};

use super::checks::{CONVERGENCE_TIMEOUT, FINAL_BARRIER_TIMEOUT, POLL_INTERVAL};
use super::machine::{Files, Machine, generate_key, generate_peer_id};
use super::moves::{Move, Step};
use super::offers::Newcomer;
use super::store::Store;
use super::{Scenario, Simulation};
use crate::{Failure, Totals};

/// The interval at which the operator and the applications act.
const ROUND: Duration = Duration::from_millis(100);
/// The first nodes start within this many rounds.
const START_ROUNDS: usize = 30;
/// All moves start within this many milliseconds, and faults occur for as long.
const FAULTS_MS: u64 = 10_000;
/// The number of spaces that have many replicas, and the most replicas that they start with.
const WIDE_SPACES: usize = 3;
const WIDE_REPLICAS_MAX: usize = 48;
/// The probability that a replica stops during a drop, in percent.
const CRASHES_DURING_DROPS: u64 = 10;
/// The probability of a new space in each round, in percent.
const SIGN_UPS: u64 = 10;

/// Determines a run with run-time placement completely.
#[derive(Clone, Copy, Debug)]
pub struct Rebalancing {
    /// Seeds the history and all delays.
    pub seed: u64,
    /// The number of nodes that start with their own sets of spaces. At least 3.
    pub nodes: usize,
    /// The number of spaces with two replicas, divided by `nodes`.
    pub spaces_per_node: usize,
    /// The number of further nodes, which replicate every space.
    pub full_nodes: usize,
    /// Whether those create further spaces, and another one joins. Lists of spaces then take many
    /// pages, which can be delayed.
    pub has_sign_ups: bool,
    /// A bug to plant in all nodes.
    pub bug: Option<PlantedBug>,
}

/// A bug that the simulator must notice.
#[derive(Clone, Copy, Debug)]
pub enum PlantedBug {
    /// The state machine runs without this safeguard.
    Without(Safeguard),
    /// A store confirms a handoff while it is dropping the same space.
    ConfirmWhileFenced,
    /// A new stream carries only the changes that the previous one has not been sent.
    ResumeOffers,
}

/// The statistics of a successful [`Rebalancing`].
#[derive(Clone, Debug)]
pub struct Report {
    /// The virtual time, and how often each event occurred.
    pub totals: Totals,
    /// The most connections that any node had at once.
    pub highest_degree: usize,
    /// For each added replica, the time until it had a link to another one. Sorted.
    pub link_delays: Vec<Duration>,
}

impl Rebalancing {
    /// Runs the history, and then continues without faults until the cluster has converged. Fails
    /// at the first violated property.
    pub fn run(self) -> Result<Report, Failure> {
        let mut simulation = self.simulation();
        simulation.rebalance(self)?;

        simulation.totals.clusters = 1;
        simulation.totals.time = simulation.timeline.milliseconds();
        simulation.ledger.link_delays.sort();
        Ok(Report {
            totals: simulation.totals,
            highest_degree: simulation.highest_degree,
            link_delays: simulation.ledger.link_delays,
        })
    }

    /// Runs the history, and returns a line for each step, output and violation.
    pub fn trace(self) -> Vec<String> {
        let mut simulation = self.simulation();
        simulation.trace = Some(Vec::new());
        let result = simulation.rebalance(self);

        let mut trace = simulation.trace.unwrap_or_default();
        trace.extend(result.err().map(|failure| failure.to_string()));
        trace
    }

    fn simulation(self) -> Simulation {
        let mut simulation = Simulation::new(Scenario {
            seed: self.seed,
            nodes: self.nodes,
            disabled: None,
        });
        match self.bug {
            Some(PlantedBug::Without(safeguard)) => simulation.scenario.disabled = Some(safeguard),
            Some(PlantedBug::ConfirmWhileFenced) => simulation.faults.confirms_while_fenced = true,
            Some(PlantedBug::ResumeOffers) => simulation.faults.offers.resumes = true,
            None => {}
        }
        simulation
    }
}

impl Simulation {
    fn rebalance(&mut self, scenario: Rebalancing) -> Result<(), Failure> {
        let faults = &mut self.faults;
        let lost_dials = mem::take(&mut faults.lost_dials);
        let failed_tasks = mem::take(&mut faults.failed_tasks);
        let failed_saves = mem::take(&mut faults.failed_saves);

        let mut spaces = self.place_spaces(scenario);
        self.start_gradually()?;
        self.settle(&spaces[0])?;

        self.faults.lost_dials = lost_dials;
        self.faults.failed_tasks = failed_tasks;
        self.faults.failed_saves = failed_saves;
        let first_added = self.machines.len();
        for _ in 0..(scenario.nodes / 20).max(5) {
            let node = self.add_machine(Some(Vec::new()));
            self.totals.count("nodes added");
            self.start(node);
        }

        let mut moves = self.plan_moves(&spaces, first_added);
        let faults_end = self.now() + Duration::from_millis(FAULTS_MS);
        if scenario.has_sign_ups {
            self.faults.offers.begin();
            self.add_newcomer();
        }
        while self.now() < faults_end {
            if scenario.has_sign_ups {
                self.sign_up(&mut spaces);
            }
            self.inject_faults();
            self.run_round(&spaces, &mut moves, CRASHES_DURING_DROPS)?;
        }

        while let Some(work) = moves.first() {
            if self.now() > faults_end + CONVERGENCE_TIMEOUT {
                let step = work.next_step();
                self.fail(format!("the move of {} is stuck at {step:?}", work.space));
            }
            self.end_faults();
            self.run_round(&spaces, &mut moves, 0)?;
        }
        self.settle(&spaces[0])
    }

    /// Creates the machines and assigns the spaces. Returns all spaces, the wide ones first.
    fn place_spaces(&mut self, scenario: Rebalancing) -> Vec<SpaceName> {
        for _ in 0..scenario.nodes {
            self.add_machine(Some(Vec::new()));
        }
        let full_nodes: Vec<_> = (0..scenario.full_nodes)
            .map(|_| self.add_machine(None))
            .collect();

        let mut spaces = Vec::new();
        for number in 0..WIDE_SPACES + scenario.nodes * scenario.spaces_per_node {
            let space = SpaceName::new(&format!("space-{number}")).expect("the name is valid");
            let count = if number < WIDE_SPACES {
                WIDE_REPLICAS_MAX.min(scenario.nodes * 4 / 5)
            } else {
                2
            };
            let mut nodes = BTreeSet::new();
            while nodes.len() < count {
                nodes.insert(self.random.below(scenario.nodes));
            }

            for (index, &node) in nodes.iter().enumerate() {
                let machine = &mut self.machines[node];
                machine
                    .files
                    .spaces
                    .get_or_insert_default()
                    .push(space.clone());
                // The others create the space once a neighbor offers it.
                if index == 0 {
                    self.write_first_event(node, &space);
                } else if self.random.percent(90) {
                    machine.store.create(space.clone());
                }
            }
            nodes.extend(&full_nodes);
            let replicas = nodes.iter().map(|node| (*node, Duration::ZERO)).collect();
            self.ledger.replicas.insert(space.clone(), replicas);
            self.totals.count("spaces");
            spaces.push(space);
        }
        spaces
    }

    /// Adds a machine that is configured with `spaces`, and with the address of one earlier node.
    fn add_machine(&mut self, spaces: Option<Vec<SpaceName>>) -> usize {
        let node = self.machines.len();
        let mut files = Files {
            peer: generate_peer_id(&mut self.random),
            replica: ReplicaId(self.random.number()),
            is_moved: false,
            key: generate_key(&mut self.random),
            entry_points: Vec::new(),
            spaces,
            saved: Saved::default(),
        };
        if node > 0 {
            let other = &self.machines[self.random.below(node)];
            files.key = other.files.key.clone();
            files.entry_points.push(other.address.clone());
        }

        self.machines
            .push(Machine::new(node, files, Store::default()));
        node
    }

    /// Starts a node that replicates every space, and has none yet.
    fn add_newcomer(&mut self) {
        let used = |machine: &Machine| {
            let spaces = self.ledger.replicas.keys().cloned();
            spaces
                .filter(|space| !machine.store.versions(space).is_empty())
                .collect()
        };
        let spaces = self.machines.iter().map(used).collect();
        let node = self.add_machine(None);
        self.newcomer = Some(Newcomer { node, spaces });

        let now = self.now();
        for nodes in self.ledger.replicas.values_mut() {
            nodes.insert(node, now);
        }
        self.start(node);
    }

    /// May create a space on one of the nodes that select all.
    fn sign_up(&mut self, spaces: &mut Vec<SpaceName>) {
        let mut nodes: Vec<_> = (0..self.machines.len()).collect();
        let checked = self.random.pick(&nodes);
        self.check_reconciled(checked);

        nodes.retain(|node| self.machines[*node].files.spaces.is_none());
        let node = self.random.pick(&nodes);
        if self.machines[node].process.is_none() || !self.random.percent(SIGN_UPS) {
            return;
        }
        self.totals.count("sign-ups");
        let space = SpaceName::new(&format!("space-{}", spaces.len())).expect("the name is valid");
        let replicas = nodes.iter().map(|node| (*node, Duration::ZERO)).collect();
        self.ledger.replicas.insert(space.clone(), replicas);
        self.machines[node].store.create(space.clone());
        self.try_write(node, &space);
        spaces.push(space);

        if self.random.percent(20) {
            let timeout = self.delay(10_000);
            self.write_and_wait(node, timeout);
        }
    }

    fn start_gradually(&mut self) -> Result<(), Failure> {
        let per_round = self.machines.len().div_ceil(START_ROUNDS);
        for node in 0..self.machines.len() {
            self.start(node);
            if (node + 1).is_multiple_of(per_round) {
                // An irregular pause keeps the nodes from ticking in lockstep.
                let pause = self.delay(200);
                self.advance(pause)?;
            }
        }
        Ok(())
    }

    /// Waits until the nodes agree with the ledger, and checks that a barrier then succeeds.
    fn settle(&mut self, wide_space: &SpaceName) -> Result<(), Failure> {
        let deadline = self.now() + CONVERGENCE_TIMEOUT;
        loop {
            self.end_faults();
            self.measure_link_delays();
            match self.compare_with_ledger() {
                Ok(()) if self.calls.is_empty() => break,
                Err(problem) if self.now() > deadline => {
                    self.fail(format!("no convergence: {problem}"));
                }
                _ => {}
            }
            self.advance(POLL_INTERVAL)?;
        }

        for node in 0..self.machines.len() {
            self.check_reconciled(node);
        }
        let passed = |simulation: &Self| simulation.totals.counts.get("barriers passed").copied();
        let passed_before = passed(self);
        let node = self.random.pick(&self.ledger.nodes_with(wide_space));
        self.write_and_wait(node, FINAL_BARRIER_TIMEOUT);
        while !self.calls.is_empty() {
            self.advance(ROUND)?;
        }
        if passed(self) == passed_before {
            self.fail(format!("the barrier of node {node} failed without faults"));
        }
        self.advance(Duration::ZERO)
    }

    /// Moves the wide spaces and a tenth of the others. A few more get drops that must not succeed
    /// unless a third node has the space. Nodes from `first_added` on receive half of the moves.
    fn plan_moves(&mut self, spaces: &[SpaceName], first_added: usize) -> Vec<Move> {
        let mut moves = Vec::new();
        for (number, space) in spaces.iter().enumerate() {
            let mut nodes = self.ledger.nodes_with(space);
            let first = nodes.swap_remove(self.random.below(nodes.len()));
            let second = self.random.pick(&nodes);

            let steps = if number < WIDE_SPACES || number % 10 == 9 {
                self.totals.count("moves");
                let target = self.choose_target(space, first_added);
                let mut steps = vec![Step::Add(target)];
                if self.random.percent(20) {
                    steps.push(Step::TryDropBoth([first, second]));
                }
                steps.push(Step::Drop(first));
                if self.random.percent(20) {
                    self.totals.count("dropped spaces taken again");
                    steps.push(Step::Add(first));
                }
                steps
            } else if number % 50 == 4 {
                vec![Step::TryDropBoth([first, second])]
            } else if number % 100 == 5 {
                vec![
                    Step::Damage(second),
                    Step::TryDrop(first),
                    Step::Repair(second),
                ]
            } else {
                continue;
            };
            let start = self.now() + self.delay(FAULTS_MS * 2 / 3);
            moves.push(Move::new(space.clone(), steps, start));
        }
        moves
    }

    fn choose_target(&mut self, space: &SpaceName, first_added: usize) -> usize {
        loop {
            let first = self.random.pick(&[0, first_added]);
            let node = first + self.random.below(self.machines.len() - first);
            if !self.ledger.is_replica(node, space) {
                return node;
            }
        }
    }

    /// Stops and restarts nodes, resets streams, and starts barriers.
    fn inject_faults(&mut self) {
        for node in 0..self.machines.len() {
            if self.machines[node].process.is_none() {
                if self.random.percent(4) {
                    self.start(node);
                }
                continue;
            }

            match self.random.below(5000) {
                0 => self.stop_after(node, Duration::ZERO),
                1..3 => self.reset_stream(node),
                _ => {}
            }
        }

        let node = self.random.below(self.machines.len());
        if self.machines[node].process.is_some() && self.random.percent(4) {
            let timeout = self.delay(10_000);
            self.write_and_wait(node, timeout);
        }
    }

    /// Continues the moves, and writes about once per node and second, often to a moving space.
    fn run_round(
        &mut self,
        spaces: &[SpaceName],
        moves: &mut Vec<Move>,
        crashes: u64,
    ) -> Result<(), Failure> {
        moves.retain_mut(|work| !self.continue_move(work, crashes));

        let now = self.now();
        let moving: Vec<_> = moves.iter().filter(|work| work.has_started(now)).collect();
        for _ in 0..self.machines.len().div_ceil(10) {
            let space = if !moving.is_empty() && self.random.percent(50) {
                &self.random.pick(&moving).space
            } else {
                &spaces[self.random.below(spaces.len())]
            };
            let node = self.random.pick(&self.ledger.nodes_with(space));
            self.try_write(node, space);
        }

        self.advance(ROUND)?;
        self.measure_link_delays();
        Ok(())
    }
}
