//! The workload, and the table of results.
//!
//! Each of the 10,000 patterns has an id, a label, three episodes and a random embedding with 384
//! dimensions.
//!
//! 1. The writer stores all patterns. Each batch of 250 is durable before the next one starts.
//! 2. An empty reader joins. The initial sync ends when it can read all patterns.
//! 3. After one second to settle, the nodes idle for 5 seconds. Then disk use is measured.
//! 4. The writer replaces the embeddings of 1 % of the patterns in one batch.
//! 5. The writer replaces 100 embeddings one by one. The table shows the median latency.

use std::fs::read_dir;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::slice;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};

use crate::node::{Call, Process};
use crate::pattern::Patterns;

pub const PATTERNS: usize = 10_000;
const LIVE_WRITES: usize = 100;
/// The pause between two live writes.
const PAUSE: Duration = Duration::from_millis(20);
/// How long to wait after a sync for its last messages to be sent.
const SETTLE: Duration = Duration::from_secs(1);
const IDLE: Duration = Duration::from_secs(5);
const MB: f64 = 1e6;

const INSERTS: &str = "durable inserts per second";
const FIRST_SYNC: &str = "initial sync: seconds";
const UPDATE: &str = "1 % update: seconds";
const LATENCY: &str = "one write until the other node reads it, ms";

/// Names and values, in the order of the table.
pub type Results = Vec<(&'static str, f64)>;

/// Runs a workload on the systems in turn, and returns the results of each system.
pub fn repeat(
    systems: &[&str],
    runs: usize,
    run: impl Fn(&str) -> Result<Results>,
) -> Result<Vec<Vec<Results>>> {
    let mut all = vec![Vec::new(); systems.len()];
    for number in 1..=runs {
        for (system, results) in systems.iter().zip(&mut all) {
            eprintln!("run {number} of {runs}: {system}");
            results.push(run(system).with_context(|| format!("{system} failed"))?);
        }
    }
    Ok(all)
}

/// Runs the workload once, on two new nodes.
pub fn run(system: &str) -> Result<Results> {
    let folder = tempfile::tempdir()?;
    let folders = ["writer", "reader"].map(|name| folder.path().join(name));
    let mut writer = Process::start(system, &folders[0])?;
    let mut reader = Process::start(system, &folders[1])?;

    let all = Patterns {
        numbers: 0..PATTERNS,
        version: 0,
    };
    let payload = size(&all);
    reader.call(&Call::Expect(all.clone()))?;
    let inserted = writer.call(&Call::Load(all.clone()))?;
    let inserts = as_number(PATTERNS) / seconds(inserted.started, inserted.ended)?;

    let before = traffic()?;
    let invitation = writer.call(&Call::Invite)?.text;
    let joined = reader.call(&Call::Join(invitation))?;
    let arrived = reader.call(&Call::WaitFor(all))?;
    let first_time = seconds(joined.started, arrived.ended)?;
    sleep(SETTLE);
    let first_bytes = traffic()? - before;
    let memory = [writer.peak_memory()?, reader.peak_memory()?];

    let before = traffic()?;
    sleep(IDLE);
    let idle_bytes = traffic()? - before;
    let disk = [disk_use(&folders[0])?, disk_use(&folders[1])?];

    let newer = Patterns {
        numbers: 0..PATTERNS / 100,
        version: 1,
    };
    let newer_payload = size(&newer);
    let before = traffic()?;
    let newer_time = send(&mut writer, slice::from_mut(&mut reader), newer, None)?;
    sleep(SETTLE);
    let newer_bytes = traffic()? - before;

    let mut live = Vec::new();
    for number in (PATTERNS / 2..).take(LIVE_WRITES) {
        let one = Patterns {
            numbers: number..number + 1,
            version: 1,
        };
        live.push(send(&mut writer, slice::from_mut(&mut reader), one, None)? * 1e3);
        sleep(PAUSE);
    }
    Ok(vec![
        (INSERTS, inserts),
        (
            "initial sync: bytes, as a multiple of the payload",
            first_bytes / payload,
        ),
        (FIRST_SYNC, first_time),
        (
            "1 % update: bytes, as a multiple of that payload",
            newer_bytes / newer_payload,
        ),
        (UPDATE, newer_time),
        (LATENCY, Spread::new(live).median),
        ("peak memory of the writer, MB", memory[0] / MB),
        ("peak memory of the reader, MB", memory[1] / MB),
        ("traffic in 5 idle seconds, KB", idle_bytes / 1e3),
        ("disk use of the writer, MB", disk[0] / MB),
        ("disk use of the reader, MB", disk[1] / MB),
    ])
}

/// How many times as fast `ours` is as the fastest of `peers`, for each timed step of one run.
pub fn speedups(ours: &Results, peers: &[&Results]) -> Results {
    let speedup = |(row, &(name, value)): (usize, &(&str, f64))| {
        let theirs = Spread::new(peers.iter().map(|results| results[row].1).collect());
        match name {
            INSERTS => Some(("durable inserts", value / theirs.highest)),
            FIRST_SYNC => Some(("initial sync", theirs.lowest / value)),
            UPDATE => Some(("1 % update", theirs.lowest / value)),
            LATENCY => Some(("one write until it is read", theirs.lowest / value)),
            _ => None,
        }
    };
    ours.iter().enumerate().filter_map(speedup).collect()
}

/// Writes patterns on `writer`, and returns the seconds until all `readers` can read them, or
/// have given up after `limit`.
pub fn send(
    writer: &mut Process,
    readers: &mut [Process],
    patterns: Patterns,
    limit: Option<Duration>,
) -> Result<f64> {
    for reader in &mut *readers {
        reader.call(&Call::Expect(patterns.clone()))?;
        reader.send(&match limit {
            Some(limit) => Call::WaitAtMost(patterns.clone(), limit),
            None => Call::WaitFor(patterns.clone()),
        })?;
    }
    let started = writer.call(&Call::Write(patterns))?.started;

    let mut ended = started;
    for reader in readers {
        ended = ended.max(reader.receive()?.ended);
    }
    seconds(started, ended)
}

/// The payload size of these patterns, in bytes.
fn size(patterns: &Patterns) -> f64 {
    as_number(patterns.size())
}

#[allow(clippy::cast_precision_loss)]
pub fn as_number(count: usize) -> f64 {
    count as f64
}

pub fn seconds(from: SystemTime, to: SystemTime) -> Result<f64> {
    Ok(to.duration_since(from)?.as_secs_f64())
}

/// The total bytes sent over the loopback interface so far, including headers.
pub fn traffic() -> Result<f64> {
    let interfaces = std::fs::read_to_string("/proc/net/dev")?;
    let loopback = interfaces
        .lines()
        .find_map(|line| line.trim().strip_prefix("lo:"));
    let received = loopback.and_then(|line| line.split_whitespace().next());
    Ok(received.context("no loopback interface")?.parse()?)
}

/// The disk space allocated to the files under a directory, in bytes.
fn disk_use(folder: &Path) -> Result<f64> {
    let mut sum = 0.0;
    for entry in read_dir(folder)? {
        let entry = entry?;
        let data = entry.metadata()?;
        let blocks = || as_number(usize::try_from(data.blocks()).unwrap_or(usize::MAX));
        sum += if data.is_dir() {
            disk_use(&entry.path())?
        } else {
            blocks() * 512.0
        };
    }
    Ok(sum)
}

/// The range and median of one measurement over several runs.
pub struct Spread {
    lowest: f64,
    pub median: f64,
    highest: f64,
}

impl Spread {
    /// There must be at least one value.
    pub fn new(mut values: Vec<f64>) -> Self {
        values.sort_by(f64::total_cmp);
        let highest = values[values.len() - 1];
        Self {
            lowest: values[0],
            median: values[values.len() / 2],
            highest,
        }
    }
}

/// Prints a table with one column per system, summarizing all runs.
pub fn print_table(names: &[&str], systems: &[Vec<Results>]) {
    println!("| median (lowest to highest) | {} |", names.join(" | "));
    println!("|---|{}", "---:|".repeat(names.len()));
    for (row, (name, _)) in systems[0][0].iter().enumerate() {
        let cells = systems.iter().map(|runs| {
            let spread = Spread::new(runs.iter().map(|results| results[row].1).collect());
            let [median, lowest, highest] =
                [spread.median, spread.lowest, spread.highest].map(rounded);
            format!("{median} ({lowest} to {highest})")
        });
        println!("| {name} | {} |", cells.collect::<Vec<_>>().join(" | "));
    }
}

/// Formats a value with about three significant digits.
fn rounded(value: f64) -> String {
    match value {
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        1.0.. => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}
