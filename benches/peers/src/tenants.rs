//! Ten nodes with up to a thousand tenants, each of which gets a small report from time to time.
//!
//! There are ten reports a second. With 1,000 tenants, that is the shape of Engram's work: three
//! nodes consolidate each tenant every five minutes.
//!
//! For a minute, each report adds two episodes of 36 bytes and a confidence to three beliefs of a
//! random tenant. iroh-docs gets one entry for each of these beliefs. The traffic includes the 15
//! seconds after the last report has arrived.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::measure::{Results, as_number, print_table, repeat, traffic};
use crate::node::{Call, Process};

/// The numbers of tenants, and the systems that run with each. On two cores, ten nodes of iroh-docs
/// do not finish joining 1,000 documents within five minutes.
const CASES: [(usize, &[&str]); 2] = [
    (100, &["consilience", "iroh-docs"]),
    (1000, &["consilience"]),
];
const NODES: usize = 10;
const BELIEFS: usize = 3;
const EPISODE_LENGTH: usize = 36;
const REPORTS: usize = 600;
const INTERVAL: Duration = Duration::from_millis(100);
/// The time for the traffic after a sync to end.
const SETTLE: Duration = Duration::from_secs(15);
const IDLE: Duration = Duration::from_secs(30);
/// The time that the nodes get to receive all reports.
const LIMIT: Duration = Duration::from_mins(5);

/// Two more episodes and a new confidence for one belief.
#[derive(Serialize, Deserialize)]
pub struct Update {
    pub belief: String,
    pub episodes: [String; 2],
    pub confidence: f64,
}

/// The operations of a system that keeps each tenant in a unit of replication of its own.
pub trait Tenants {
    /// Creates this many tenants, and returns an invitation to all of them.
    fn create(&mut self, tenants: usize) -> Result<String>;
    /// Joins the tenants of an invitation.
    fn join(&mut self, invitation: &str) -> Result<()>;
    fn report(&mut self, tenant: usize, updates: &[Update]) -> Result<()>;
    /// The number of episodes in this many tenants.
    fn count(&mut self, tenants: usize) -> Result<usize>;
}

/// A call of a method of [`Tenants`].
#[derive(Serialize, Deserialize)]
pub enum TenantCall {
    Create(usize),
    Join(String),
    Report(usize, Vec<Update>),
    Count(usize),
}

impl TenantCall {
    /// Returns the result as text.
    pub fn run(&self, tenants: &mut dyn Tenants) -> Result<String> {
        match self {
            Self::Create(count) => return tenants.create(*count),
            Self::Count(count) => return Ok(tenants.count(*count)?.to_string()),
            Self::Join(invitation) => tenants.join(invitation)?,
            Self::Report(tenant, updates) => tenants.report(*tenant, updates)?,
        }
        Ok(String::new())
    }
}

pub fn compare(runs: usize) -> Result<()> {
    for (tenants, names) in CASES {
        let systems = repeat(names, runs, |system| run(system, tenants))?;
        println!("{NODES} nodes with {tenants} tenants, and {REPORTS} reports; {runs} runs\n");
        print_table(names, &systems);
        println!();
    }
    Ok(())
}

fn run(system: &str, tenants: usize) -> Result<Results> {
    let folder = tempfile::tempdir()?;
    let start = |number: usize| Process::start(system, &folder.path().join(number.to_string()));
    let mut nodes = (0..NODES).map(start).collect::<Result<Vec<_>>>()?;
    let mut random = fastrand::Rng::with_seed(1);

    let invitation = call(&mut nodes[0], TenantCall::Create(tenants))?;
    for tenant in 0..tenants {
        call(&mut nodes[0], report(tenant, &mut random))?;
    }
    for node in &mut nodes[1..] {
        call(node, TenantCall::Join(invitation.clone()))?;
    }
    await_reports(&mut nodes, tenants, tenants)?;
    sleep(SETTLE);

    let (before, started) = (traffic()?, Instant::now());
    for (number, due) in (0..REPORTS).zip((1..).map(|count| started + INTERVAL * count)) {
        let tenant = random.usize(..tenants);
        call(&mut nodes[number % NODES], report(tenant, &mut random))?;
        sleep(due.saturating_duration_since(Instant::now()));
    }
    let seconds = started.elapsed().as_secs_f64();
    await_reports(&mut nodes, tenants, tenants + REPORTS)?;
    sleep(SETTLE);
    let bytes = traffic()? - before;

    let before = traffic()?;
    sleep(IDLE);
    let idle_bytes = traffic()? - before;

    let kilobytes_per_node = |bytes: f64| bytes / as_number(NODES) / 1e3;
    let payload = as_number(REPORTS * BELIEFS * 2 * EPISODE_LENGTH * (NODES - 1));
    Ok(vec![
        (
            "traffic per node, KB/s",
            kilobytes_per_node(bytes) / seconds,
        ),
        ("bytes received per byte of episodes", bytes / payload),
        (
            "idle traffic per node, KB/s",
            kilobytes_per_node(idle_bytes) / IDLE.as_secs_f64(),
        ),
    ])
}

fn call(node: &mut Process, call: TenantCall) -> Result<String> {
    Ok(node.call(&Call::Tenants(call))?.text)
}

fn report(tenant: usize, random: &mut fastrand::Rng) -> TenantCall {
    let update = |belief| Update {
        belief: format!("belief-{belief}"),
        episodes: [(); 2].map(|()| (0..EPISODE_LENGTH).map(|_| random.digit(16)).collect()),
        confidence: random.f64(),
    };
    TenantCall::Report(tenant, (0..BELIEFS).map(update).collect())
}

/// Waits until every node has the episodes of this many reports.
fn await_reports(nodes: &mut [Process], tenants: usize, reports: usize) -> Result<()> {
    let expected = reports * BELIEFS * 2;
    let started = Instant::now();
    for node in nodes {
        loop {
            let count: usize = call(node, TenantCall::Count(tenants))?.parse()?;
            if count == expected {
                break;
            }
            ensure!(
                started.elapsed() < LIMIT,
                "a node has {count} of {expected} episodes after {LIMIT:?}"
            );
            sleep(Duration::from_secs(1));
        }
    }
    Ok(())
}
