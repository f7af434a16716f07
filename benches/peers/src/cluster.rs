//! Ten nodes under steady writes: the traffic, and the time until all of them have a write.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::measure::{Results, Spread, as_number, print_table, repeat, send, traffic};
use crate::node::{Call, Process};
use crate::pattern::Patterns;

/// Automerge has no network layer that could connect more than two nodes.
const SYSTEMS: [&str; 2] = ["consilience", "iroh-docs"];
const NODES: usize = 10;
const WRITES: usize = 200;
const INTERVAL: Duration = Duration::from_millis(100);
/// iroh-docs sometimes does not report the content of an entry on every node, even after minutes.
const GIVE_UP: Duration = Duration::from_millis(1200);
/// The time for the nodes to find each other, and for the traffic after the last write to end.
const SETTLE: Duration = Duration::from_secs(8);

pub fn compare(runs: usize) -> Result<()> {
    let systems = repeat(&SYSTEMS, runs, run)?;
    println!("{NODES} nodes take turns with {WRITES} writes; {runs} runs\n");
    print_table(&SYSTEMS, &systems);
    Ok(())
}

fn run(system: &str) -> Result<Results> {
    let folder = tempfile::tempdir()?;
    let start = |number: usize| Process::start(system, &folder.path().join(number.to_string()));
    let mut nodes = (0..NODES).map(start).collect::<Result<Vec<_>>>()?;
    let invitation = nodes[0].call(&Call::Invite)?.text;
    nodes[0].call(&Call::Watch)?;
    for node in &mut nodes[1..] {
        node.call(&Call::Join(invitation.clone()))?;
    }
    sleep(SETTLE);

    // A node may open some of its connections only when it first needs them.
    write_in_turns(
        &mut nodes,
        &Patterns {
            numbers: 0..2 * NODES,
            version: 0,
        },
    )?;
    let patterns = Patterns {
        numbers: 2 * NODES..2 * NODES + WRITES,
        version: 0,
    };
    let before = traffic()?;
    let times = write_in_turns(&mut nodes, &patterns)?;
    let late = times.iter().filter(|seconds| **seconds > 1.0).count();
    sleep(SETTLE);

    let payload = as_number(patterns.size() * (NODES - 1));
    Ok(vec![
        (
            "bytes received per byte written",
            (traffic()? - before) / payload,
        ),
        (
            "until all nodes read a write: median, ms",
            Spread::new(times).median * 1e3,
        ),
        ("writes that take over a second", as_number(late)),
    ])
}

/// Writes each pattern on the next node. Returns the seconds until all others could read each.
fn write_in_turns(nodes: &mut [Process], patterns: &Patterns) -> Result<Vec<f64>> {
    let mut times = Vec::new();
    for number in patterns.numbers.clone() {
        let start = Instant::now();
        nodes.rotate_left(1);
        let (writer, readers) = nodes.split_first_mut().context("no nodes")?;
        let one = Patterns {
            numbers: number..number + 1,
            version: patterns.version,
        };
        times.push(send(writer, readers, one, Some(GIVE_UP))?);
        sleep(INTERVAL.saturating_sub(start.elapsed()));
    }
    Ok(times)
}
