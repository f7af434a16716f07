//! Deterministic simulation of whole clusters, with fault injection.
//!
//! A [`Plan`] is a schedule of writes and faults, generated from a seed. [`run`] executes it on one
//! thread in virtual time, with real replicas and real protocol messages. An [`Oracle`] checks each
//! replica against the state computed from the events alone. The same plan always produces the same
//! run, so `shrink` can minimize a failing plan by removing steps.

mod clones;
mod cluster;
#[cfg(feature = "net")]
pub mod crowd;
mod disk;
pub mod erasure;
mod folder;
mod index;
#[cfg(feature = "net")]
pub mod network;
mod oracle;
mod plan;
#[path = "../support/random.rs"]
mod random;
pub mod sealed;
mod shrink;
pub mod spread;
mod stored;

use std::collections::BTreeMap;

pub use cluster::Cluster;
pub use disk::{Disk, Keep, Medium};
pub use index::CrashingIndex;
pub use oracle::Oracle;
pub use plan::{Network, Plan, Step};
pub use random::Random;
pub use shrink::shrink;
pub use stored::Stored;

/// Statistics accumulated over successful runs.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// The number of simulated clusters.
    pub clusters: u64,
    /// Virtual time, in milliseconds.
    pub time: u64,
    /// How often each kind of fault or outcome occurred.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Totals {
    /// Increments the counter named `what`.
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Adds the totals of other runs.
    pub fn add(&mut self, other: &Self) {
        self.clusters += other.clusters;
        self.time += other.time;
        for (what, count) in &other.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }
}

/// An invariant violation found during a run.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{at} ms: {what}")]
pub struct Failure {
    /// The virtual time of the failure, in milliseconds.
    pub at: u64,
    /// A description of the violation.
    pub what: String,
}

/// Runs a plan, then continues without faults until all nodes converge. Fails at the first
/// invariant violation.
pub fn run(plan: &Plan) -> Result<Totals, Failure> {
    run_on::<Disk>(plan)
}

/// Like [`run`], with storage of type `M`.
pub fn run_on<M: Medium>(plan: &Plan) -> Result<Totals, Failure> {
    let mut cluster = Cluster::<M>::new(plan.nodes, plan.network, plan.seed);
    let result = cluster.run(plan);
    result.map_err(|what| Failure {
        at: cluster.now(),
        what,
    })?;
    Ok(cluster.totals())
}
