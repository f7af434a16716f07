//! Soak test: five nodes keep writing through crashes, network partitions and clock jumps.

use std::env;
use std::fmt::Write as _;
use std::fs;
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience_sim::Random;
use serde_json::json;

use super::hosts::Networks;
use super::{Machine, are_in_sync, join, machines};
use crate::seeds::seeds;
use crate::shim::library;
use crate::sync::oracle::{Oracle, check};
use crate::until;

const NODES: usize = 5;
/// The number of patterns with embeddings per node. Only that node writes them.
const OWN_PATTERNS: usize = 100;
/// The number of patterns that all nodes write.
const SHARED_PATTERNS: usize = 10;
const DIMENSIONS: usize = 1_000;
/// The total size of all embeddings, in bytes.
const PAYLOAD: usize = NODES * OWN_PATTERNS * DIMENSIONS * 4;
/// The nodes are compared and measured after each part of the run.
const PARTS: u32 = 6;

/// The log may grow to twice the live bytes plus 16 MiB, with one more 8 MiB file during
/// compaction. sled rotates through up to five 8 MiB segments, however small the index is.
const DISK_MAX: usize = 2 * PAYLOAD + (16 + 8 + 5 * 8) * MIB;
/// sled allocates and frees buffers of this size.
const MEMORY_MARGIN: usize = 8 * MIB;
/// An event hash takes 5 bytes in the log and 11 bytes in sled's memory, plus some overhead.
const HASH_BYTES: usize = 16;
/// The log has one to four files, and a second connection to each peer may be about to close.
const FILES_MARGIN: usize = 3 + NODES - 1;

const MIB: usize = 1024 * 1024;
const HOUR: i64 = 3600;
const YEAR: i64 = 365 * 24 * HOUR;

struct Soak {
    random: Random,
    machines: Vec<Machine>,
    networks: Networks,
    /// The expected result of all writes.
    oracle: Oracle,
    writes: usize,
    /// A write produces one event per pattern.
    events: usize,
    restarts: usize,
    cuts: usize,
    jumps: usize,
}

/// The resource usage of a node, in bytes and open files.
#[derive(Clone, Copy, Debug)]
struct Usage {
    memory: usize,
    files: usize,
    disk: usize,
}

/// Builds a command for a machine whose wall clock can be skewed.
fn consilience(arguments: &str) -> String {
    let library = library().display();
    format!("env LD_PRELOAD={library} SHIM_CLOCK=clock consilience --store memories {arguments}")
}

impl Machine {
    /// Changes the wall clock by this many seconds.
    fn set_clock(&self, offset: i64) {
        fs::write(self.folder.path().join("clock"), offset.to_string()).unwrap();
    }

    fn usage(&self) -> Usage {
        let process = format!("/proc/{}", self.node.as_ref().unwrap().id());
        let status = fs::read_to_string(format!("{process}/status")).unwrap();
        let memory = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .unwrap();
        let number = |text: &str| {
            text.split_whitespace()
                .next()
                .unwrap()
                .parse::<usize>()
                .unwrap()
        };
        Usage {
            memory: number(memory) * 1024,
            files: fs::read_dir(format!("{process}/fd")).unwrap().count(),
            disk: number(&self.run("du --summarize --block-size=1 memories")),
        }
    }
}

impl Soak {
    /// Chooses a write for a node, adds it to the oracle, and returns the command.
    fn write(&mut self, node: usize) -> String {
        self.writes += 1;
        self.events += 1;
        let random = &mut self.random;
        let confidence = f64::from(u32::try_from(self.writes % 1000).unwrap()) / 1000.0;
        // Keep this set small, so that the patterns do not grow without bound.
        let episode = format!("{node}-{}", random.below(10));
        let first = random.below(OWN_PATTERNS);
        let own = |number: usize| format!("own-{node}-{number}");
        match random.below(10) {
            0 if self.oracle.remove(&own(first)).is_some() => format!("remove {}", own(first)),
            0..=3 => {
                let shared = format!("shared-{}", random.below(SHARED_PATTERNS));
                let line = format!("observe {shared} {episode} --confidence {confidence}");
                self.oracle
                    .entry(shared)
                    .or_default()
                    .observe(node, [episode].into(), confidence);
                line
            }
            _ => {
                let embedding: Vec<_> = (0..DIMENSIONS).map(|_| random.below(1000)).collect();
                let mut lines = String::new();
                for pattern in (first..OWN_PATTERNS).map(own) {
                    let line = json!({
                        "pattern": pattern,
                        "embedding": embedding,
                        "episodes": [episode],
                        "confidence": confidence,
                        "last_consolidated": jiff::Timestamp::now().to_string(),
                    });
                    writeln!(lines, "{line}").unwrap();
                    let expected = self.oracle.entry(pattern).or_default();
                    expected.observe(node, [episode.clone()].into(), confidence);
                }
                self.events += OWN_PATTERNS - first - 1;
                fs::write(
                    self.machines[node].folder.path().join("observations"),
                    lines,
                )
                .unwrap();
                "load --as-observations observations".into()
            }
        }
    }

    /// Writes on all nodes concurrently, possibly while injecting a fault.
    fn round(&mut self) {
        let lines: Vec<_> = (0..NODES).map(|node| self.write(node)).collect();
        let start = |(machine, line): (&Machine, &String)| {
            let mut command = machine.command(&consilience(line));
            command
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap()
        };
        let writes: Vec<_> = self.machines.iter().zip(&lines).map(start).collect();
        sleep(Duration::from_millis(self.random.between(0, 300)));
        let stopped = if self.random.percent(60) {
            self.inject_fault()
        } else {
            None
        };
        for (node, (write, line)) in writes.into_iter().zip(lines).enumerate() {
            let output = write.wait_with_output().unwrap();
            let machine = &mut self.machines[node];
            if stopped == Some(node) {
                machine.serve(&consilience("serve --no-mdns"));
            }
            if !output.status.success() {
                let errors = String::from_utf8_lossy(&output.stderr);
                assert_eq!(stopped, Some(node), "node {node}, {line}: {errors}");
                // The write may have been applied, in which case there may be nothing left to
                // remove.
                let (output, errors) = machine.output(&consilience(&line));
                assert!(
                    matches!(output.status.code(), Some(0 | 1)),
                    "again {line}: {errors}"
                );
            }
        }
    }

    /// Injects a fault. Returns the node that is no longer running, if any.
    fn inject_fault(&mut self) -> Option<usize> {
        let random = &mut self.random;
        let node = random.below(NODES);
        match random.below(5) {
            // The first node is never restarted, so that any leak accumulates there.
            0 | 1 if node > 0 => {
                self.restarts += 1;
                if random.percent(50) {
                    self.machines[node].kill();
                } else {
                    self.machines[node].signal("-TERM");
                    let process = self.machines[node].node.take();
                    assert!(
                        process.unwrap().wait().unwrap().success(),
                        "node {node} fails"
                    );
                }
                return Some(node);
            }
            0..=2 => {
                self.cuts += 1;
                self.networks.set_links(&self.machines[node].host, "down");
            }
            3 => self.networks.set_links(&self.machines[node].host, "up"),
            _ => {
                self.jumps += 1;
                let offsets = [-50 * YEAR, -YEAR, -3 * HOUR, 0, 3 * HOUR, YEAR, 50 * YEAR];
                self.machines[node].set_clock(random.pick(&offsets));
            }
        }
        None
    }

    /// Reconnects all nodes, waits until they are in sync, and checks them against the oracle.
    fn compare(&self) {
        for machine in &self.machines {
            self.networks.set_links(&machine.host, "up");
        }
        until("the nodes are in sync", || are_in_sync(&self.machines));
        for machine in &self.machines {
            check(
                &machine.run("consilience --store memories dump"),
                &self.oracle,
            );
        }
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_long_running_cluster_converges_with_bounded_resources() {
    seeds(1, 1).for_each(run_history);
}

fn run_history(seed: u64) {
    let (networks, mut machines) = machines(NODES);
    let minutes = env::var("CONSILIENCE_SOAK_MINUTES").unwrap_or_else(|_| "0.2".into());
    machines[0].set_clock(-YEAR);
    join(&mut machines, &consilience("serve --no-mdns"));
    let status = crate::json(&machines[0].run("consilience --store memories status --json"));
    let last_contact = status["peers"][0]["last_contact_seconds"].as_i64().unwrap();
    assert!(
        last_contact > YEAR - HOUR,
        "the node does not use the skewed clock"
    );
    machines[0].run("consilience --store memories remove the-last-join");

    let random = Random::new(seed);
    let oracle = Oracle::new();
    let writes = 0;
    let events = 0;
    let restarts = 0;
    let cuts = 0;
    let jumps = 0;
    let mut soak = Soak {
        random,
        machines,
        networks,
        oracle,
        writes,
        events,
        restarts,
        cuts,
        jumps,
    };
    let part = Duration::from_secs_f64(minutes.parse::<f64>().unwrap() * 60.0) / PARTS;
    let start = Instant::now();
    let mut usages = Vec::new();
    println!(
        "| minutes | writes | events | restarts | cuts | clock jumps | memory | open files | disk |"
    );
    println!("|---:|---:|---:|---:|---:|---:|---:|---:|---:|");
    for _ in 0..PARTS {
        let part_start = Instant::now();
        while part_start.elapsed() < part {
            soak.round();
        }
        soak.compare();
        let all: Vec<_> = soak.machines.iter().map(Machine::usage).collect();
        let Usage {
            memory,
            files,
            disk,
        } = all[0];
        println!(
            "| {:.1} | {} | {} | {} | {} | {} | {} MiB | {files} | {} MiB |",
            start.elapsed().as_secs_f64() / 60.0,
            soak.writes,
            soak.events,
            soak.restarts,
            soak.cuts,
            soak.jumps,
            memory / MIB,
            disk / MIB,
        );
        let disk_max = DISK_MAX + HASH_BYTES * soak.events;
        assert!(
            all.iter().all(|usage| usage.disk <= disk_max),
            "disk usage exceeds the limit: {all:?}"
        );
        usages.push((all[0], soak.events));
    }
    // Buffers are still filling up at the start of the run.
    if part >= Duration::from_mins(5) {
        let ((middle, before), (end, after)) =
            (usages[usages.len() / 2 - 1], usages[usages.len() - 1]);
        let margin = MEMORY_MARGIN + HASH_BYTES * (after - before);
        assert!(end.memory <= middle.memory + margin, "the memory grows");
        assert!(
            end.files <= middle.files + FILES_MARGIN,
            "the number of open files grows"
        );
    }
    for machine in &soak.machines {
        machine.run("consilience --store memories verify");
        let log = fs::read_to_string(machine.folder.path().join("log")).unwrap();
        // Gossipsub logs this error if it has a message for a peer that has just disconnected.
        let is_expected = |line: &&str| line.contains("Could not send rpc to connection handler");
        for line in log.lines().filter(|line| !is_expected(line)) {
            assert!(
                !line.contains("ERROR") && !line.contains("panicked"),
                "{line}"
            );
        }
    }
}
