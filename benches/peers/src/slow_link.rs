//! A new node joins a cluster over a slow link: the time and the traffic of its initial sync.

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::measure::{Results, as_number, print_table, repeat, seconds, traffic};
use crate::node::{Call, Process, SYSTEMS};
use crate::pattern::Patterns;

const PATTERNS: usize = 4000;
/// The nodes that have the data. Automerge gets one, because it has no network layer.
const SOURCES: usize = 3;
/// The other nodes are idle, so a limit on loopback as a whole is one on the link of the new node.
const LIMIT: &str = "qdisc add dev lo root tbf rate 8mbit burst 16k latency 200ms";
const SETTLE: Duration = Duration::from_secs(2);

/// Slows down loopback, so it must run in a network namespace of its own.
pub fn compare(runs: usize) -> Result<()> {
    let systems = repeat(&SYSTEMS, runs, run)?;
    println!("a new node receives {PATTERNS} patterns at 8 Mbit/s; {runs} runs\n");
    print_table(&SYSTEMS, &systems);
    Ok(())
}

fn run(system: &str) -> Result<Results> {
    let folder = tempfile::tempdir()?;
    let sources = if system == "automerge" { 1 } else { SOURCES };
    let start = |number: usize| Process::start(system, &folder.path().join(number.to_string()));
    let mut nodes = (0..=sources).map(start).collect::<Result<Vec<_>>>()?;
    let all = Patterns {
        numbers: 0..PATTERNS,
        version: 0,
    };
    nodes[0].call(&Call::Load(all.clone()))?;
    let invitation = nodes[0].call(&Call::Invite)?.text;

    let join = |node: &mut Process| {
        node.call(&Call::Expect(all.clone()))?;
        let joined = node.call(&Call::Join(invitation.clone()))?;
        let arrived = node.call(&Call::WaitFor(all.clone()))?;
        sleep(SETTLE);
        seconds(joined.started, arrived.ended)
    };
    for node in &mut nodes[1..sources] {
        join(node)?;
    }

    traffic_control(LIMIT)?;
    let before = traffic()?;
    let time = join(&mut nodes[sources])?;
    let bytes = traffic()? - before;
    traffic_control("qdisc del dev lo root")?;
    Ok(vec![
        ("initial sync: seconds", time),
        (
            "bytes, as a multiple of the payload",
            bytes / as_number(all.size()),
        ),
    ])
}

fn traffic_control(line: &str) -> Result<()> {
    let status = Command::new("tc").args(line.split(' ')).status();
    ensure!(
        status.context("cannot run tc")?.success(),
        "tc {line} failed"
    );
    Ok(())
}
