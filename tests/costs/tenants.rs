//! What the work of one tenant costs beside few and many others, in each configuration of a node.
//!
//! Visiting a space or decoding a row allocates, so the number of allocations counts both.
//! Allocated bytes also show lists of names, and I/O shows what is read from or written to files.

#[path = "tenants/node.rs"]
mod node;

use std::fmt;
use std::fs;

use itertools::Itertools;
use stats_alloc::Region;

use self::node::{Configuration, Node, Operation};
use crate::{ALLOCATOR, exclusive};

const FEW: usize = 100;
const MANY: usize = 10 * FEW;
/// The minimum or median of this many runs leaves out periodic work, and the first use of a cache.
const RUNS: usize = 5;
/// The most nodes of one size that are measured in a configuration.
const NODES_MAX: usize = 4;

/// The cost of each operation.
type Costs = [Cost; Operation::ALL.len()];

#[derive(Clone, Copy, Debug)]
struct Cost {
    allocations: usize,
    allocated_bytes: usize,
    io_bytes: usize,
}

impl Cost {
    /// Measures all threads of the process while `work` runs.
    fn of(work: impl FnOnce()) -> Self {
        let before = io_bytes();
        let region = Region::new(ALLOCATOR);
        work();
        let change = region.change();
        Self {
            allocations: change.allocations,
            allocated_bytes: change.bytes_allocated,
            io_bytes: io_bytes() - before,
        }
    }

    fn min(self, other: Self) -> Self {
        Self {
            allocations: self.allocations.min(other.allocations),
            allocated_bytes: self.allocated_bytes.min(other.allocated_bytes),
            io_bytes: self.io_bytes.min(other.io_bytes),
        }
    }

    fn minimum(costs: &[Self]) -> Self {
        costs.iter().copied().reduce(Self::min).unwrap()
    }

    /// The lower median of each part.
    fn median(costs: &[Self]) -> Self {
        let [allocations, allocated_bytes, io_bytes] = [0, 1, 2].map(|part| {
            let values = costs.iter().map(|cost| cost.parts()[part]);
            values.sorted().nth((costs.len() - 1) / 2).unwrap()
        });
        Self {
            allocations,
            allocated_bytes,
            io_bytes,
        }
    }

    fn parts(self) -> [usize; 3] {
        [self.allocations, self.allocated_bytes, self.io_bytes]
    }
}

/// The bytes that this process has read and written. Only Linux counts them.
fn io_bytes() -> usize {
    let counters = fs::read_to_string("/proc/self/io").unwrap_or_default();
    let counters = counters.lines().filter_map(|line| line.split_once(": "));
    counters
        .filter(|(name, _)| ["rchar", "wchar"].contains(name))
        .map(|(_, bytes)| bytes.parse::<usize>().unwrap())
        .sum()
}

/// What each further tenant adds to the parts of a [`Cost`].
struct Growth([f64; 3]);

impl Growth {
    #[allow(clippy::cast_precision_loss)]
    fn between(few: Cost, many: Cost) -> Self {
        let added = |part: usize| many.parts()[part].saturating_sub(few.parts()[part]);
        Self([0, 1, 2].map(|part| added(part) as f64 / (MANY - FEW) as f64))
    }

    fn exceeds(&self, bound: &Self) -> bool {
        self.0.iter().zip(bound.0).any(|(own, bound)| *own > bound)
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [allocations, bytes, io] = self.0;
        write!(
            f,
            "{allocations:.2} allocations, {bytes:.0} bytes, {io:.0} bytes of I/O"
        )
    }
}

/// Less than a visit of each space would cost. What remains is noise, and the depth of trees.
const NONE: Growth = Growth([0.9, 64.0, 8.0]);

/// Returns how much an operation on one tenant may cost for each other tenant.
fn bound(configuration: Configuration, operation: Operation) -> Growth {
    match (configuration, operation) {
        // An exchange lists the folder, to which other nodes write, and reports the versions of all
        // spaces. It opens no other space and no other file.
        (Configuration::Remote, _) if operation.writes() => Growth([12.0, 2000.0, 8.0]),
        // Both ends of a stream remember what a dropped space had, so the streams start again, and
        // both nodes compare every space once.
        (Configuration::Peer | Configuration::Placed, Operation::AddAgain) => {
            Growth([80.0, 40_000.0, 8.0])
        }
        // Other nodes know the selection by a hash of all its names, and by up to 2,048 keys.
        (Configuration::Placed, Operation::Place | Operation::Drop) => Growth([0.9, 400.0, 8.0]),
        _ => NONE,
    }
}

fn measure(configuration: Configuration, tenants: usize, summarize: fn(&[Cost]) -> Cost) -> Costs {
    let mut node = Node::new(configuration, tenants);
    Operation::ALL.map(|operation| {
        let runs = match operation {
            Operation::Idle => 2,
            Operation::Dump | Operation::Compact => 1,
            _ => RUNS,
        };
        let costs = (0..runs).map(|run| Cost::of(|| node.run(operation, run)));
        summarize(&costs.collect_vec())
    })
}

/// Prints the row of each operation, and returns those that exceed their bound.
fn rows_over_bound(configuration: Configuration, [few, many]: [Costs; 2]) -> Vec<String> {
    let mut failures = Vec::new();
    for (operation, few, many) in itertools::izip!(Operation::ALL, few, many) {
        let growth = Growth::between(few, many);
        let row = format!("{configuration:?}, {operation:?}: {growth} for each tenant");
        println!("{row}");

        let is_too_large = if operation.visits_all() {
            // Quadratic work would grow a hundredfold.
            many.allocations > 15 * few.allocations + 2 * MANY
        } else {
            growth.exceeds(&bound(configuration, operation))
        };
        failures.extend(is_too_large.then_some(row));
    }
    failures
}

/// Network timers can add their work to every run of an operation, so further nodes are measured
/// until the minimum of all is within the bounds. A single run can also need one pull fewer than
/// usual, so the baseline is a median.
fn check(configuration: Configuration) -> Vec<String> {
    let measure_both = || {
        [
            measure(configuration, FEW, Cost::median),
            measure(configuration, MANY, Cost::minimum),
        ]
    };
    let mut lowest = measure_both();
    for _ in 1..NODES_MAX {
        if rows_over_bound(configuration, lowest).is_empty() {
            return Vec::new();
        }
        let next = measure_both();
        for (cost, next) in lowest
            .as_flattened_mut()
            .iter_mut()
            .zip(next.as_flattened())
        {
            *cost = cost.min(*next);
        }
    }
    rows_over_bound(configuration, lowest)
}

#[test]
#[ignore = "slow"]
fn the_work_of_one_tenant_does_not_grow_with_the_others() {
    let _guard = exclusive();
    let failures: Vec<_> = Configuration::ALL.into_iter().flat_map(check).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
