//! Deterministic simulation of the network state machine.
//!
//! Every node runs the real [`State`](consilience::net::proto::State), on one thread and in virtual
//! time. The simulator plays the driver, the transport and the store. A seed determines a history
//! of commands and faults. Safety properties are checked throughout, and the cluster must converge
//! once the faults end. In a [`Scenario`] every node replicates all spaces, and in a
//! [`Rebalancing`] each has its own set.
//!
//! Not simulated: mDNS, address changes, clock jumps, hostile peers, paused spaces, erasure
//! requests, catch-ups, and the loss of gossip subscriptions.

mod calls;
mod checks;
mod clones;
mod connections;
mod dials;
mod driver;
mod drops;
mod gossip;
mod history;
mod ledger;
mod machine;
mod moves;
mod offers;
mod rebalancing;
mod store;
mod streams;
mod timeline;
mod traffic;
mod writer;

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::time::Duration;

use self::calls::Call;
use self::history::Faults;
use self::ledger::Ledger;
use self::machine::{Machine, Process};
use self::offers::Newcomer;
pub use self::rebalancing::{PlantedBug, Rebalancing, Report};
use self::timeline::Timeline;
pub use self::traffic::{Cost, Workload};
use consilience::net::proto::{CallId, Safeguard};

use super::{Failure, Random, Totals};

/// The node that the others join. It can be dialed, and is never revoked, cloned or moved to
/// another cluster, so every history has a way to converge.
const FOUNDER: usize = 0;

/// Determines a run completely.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Seeds the history and all delays.
    pub seed: u64,
    /// The number of nodes before any is cloned. At least 3.
    pub nodes: usize,
    /// A safeguard to disable on all nodes.
    pub disabled: Option<Safeguard>,
}

impl Scenario {
    /// Runs the history, and then continues without faults until the cluster has converged. Fails
    /// at the first violated property.
    pub fn run(self) -> Result<Totals, Failure> {
        Simulation::new(self).run()
    }

    /// Like [`Scenario::run`], but streams often fail while they carry the message of a barrier.
    pub fn run_losing_barrier_messages(self) -> Result<Totals, Failure> {
        let mut simulation = Simulation::new(self);
        simulation.faults.lost_barrier_messages = 30;
        simulation.run()
    }

    /// Runs the scenario, and returns a line for each step, output and violation.
    pub fn trace(self) -> Vec<String> {
        let mut simulation = Simulation::new(self);
        simulation.trace = Some(Vec::new());
        let result = simulation.run();

        let mut trace = simulation.trace.unwrap_or_default();
        trace.extend(result.err().map(|failure| failure.to_string()));
        trace
    }
}

/// All nodes, and the network between them. A node is identified by its index in `machines`.
struct Simulation {
    scenario: Scenario,
    random: Random,
    timeline: Timeline,
    machines: Vec<Machine>,
    faults: Faults,
    /// The commands that have not been answered.
    calls: BTreeMap<CallId, Call>,
    /// The nodes whose revocation the founder has acknowledged, and that no node ever admits.
    banned: Vec<usize>,
    /// Empty unless the run is a [`Rebalancing`].
    ledger: Ledger,
    /// The node whose first sync has yet to be checked.
    newcomer: Option<Newcomer>,
    /// The most connections that any node has had.
    highest_degree: usize,
    cost: Cost,
    last_id: u64,
    totals: Totals,
    /// The first violation.
    failure: Option<Failure>,
    trace: Option<Vec<String>>,
}

impl Simulation {
    fn new(scenario: Scenario) -> Self {
        let mut random = Random::new(scenario.seed);
        Self {
            scenario,
            faults: Faults::generate(&mut random),
            random,
            timeline: Timeline::new(),
            machines: Vec::new(),
            calls: BTreeMap::new(),
            banned: Vec::new(),
            ledger: Ledger::default(),
            newcomer: None,
            highest_degree: 0,
            cost: Cost::default(),
            last_id: 0,
            totals: Totals::default(),
            failure: None,
            trace: None,
        }
    }

    fn run(&mut self) -> Result<Totals, Failure> {
        self.create_cluster();
        self.run_history()?;
        self.end_faults();
        self.await_convergence()?;
        self.await_final_barrier()?;

        self.totals.clusters = 1;
        self.totals.time = self.timeline.milliseconds();
        Ok(self.totals.clone())
    }

    /// Processes events for `duration`, or until a property is violated.
    fn advance(&mut self, duration: Duration) -> Result<(), Failure> {
        let end = self.now() + duration;
        while self.failure.is_none()
            && let Some((process, event)) = self.timeline.next_until(end)
        {
            if self.is_running(process) {
                self.on_event(process.node, event);
            }
        }

        self.check_deadlines();
        self.failure.take().map_or(Ok(()), Err)
    }

    fn now(&self) -> Duration {
        self.timeline.elapsed()
    }

    fn process(&mut self, node: usize) -> &mut Process {
        let process = self.machines[node].process.as_mut();
        process.expect("only running nodes handle events")
    }

    /// Returns a number that is unique within the run.
    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns a random duration of up to `milliseconds`.
    fn delay(&mut self, milliseconds: u64) -> Duration {
        Duration::from_micros(self.random.between(1, milliseconds * 1000))
    }

    /// Decides whether a fault with a probability of `percent` occurs, and counts it as `name`.
    fn injects(&mut self, percent: u64, name: &'static str) -> bool {
        let occurs = self.random.percent(percent);
        if occurs {
            self.totals.count(name);
        }
        occurs
    }

    fn fail(&mut self, what: String) {
        let at = self.timeline.milliseconds();
        self.failure.get_or_insert(Failure { at, what });
    }

    fn log(&mut self, node: usize, message: Arguments<'_>) {
        let now = self.now();
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{now:.6?} node {node}: {message}"));
        }
    }
}
