//! Measures a `Host` with 1.6 and with 16 million episodes, beside `SQLite`. Needs Linux.
//!
//! ```text
//! cargo bench -p benches --bench host [-- RUNS | -- retention]
//! ```
//!
//! 100 tenants have 20 beliefs each. In each run, every tenant reports two more episodes for each
//! belief, and lists its beliefs. The episodes before the last `RUNS` runs are loaded in bulk. Each
//! figure is a mean over all runs, and includes the background work of the store.
//!
//! A store is reopened twice, once after its files have left the page cache.
//!
//! The last tables measure a tenant that deletes episodes. `retention` prints only those.
#![allow(clippy::cast_precision_loss)]

#[path = "host/retention.rs"]
mod retention;
#[path = "host/servers.rs"]
mod servers;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{env, fs};

use benches::{cpu_time, directory_size, random_vector};
use fastrand::Rng;

use self::servers::{RECALLED, Result, Server, Update, open};

const SERVERS: [&str; 2] = ["consilience", "SQLite"];
const TENANTS: usize = 100;
const BELIEFS: usize = 20;
const DIMENSIONS: usize = 768;
const EPISODES_PER_BELIEF: [usize; 2] = [800, 8_000];
const EPISODES_PER_RUN: usize = 2;
/// This many runs grow the smaller store from nothing.
const RUNS: usize = 400;
const RUNS_PER_RECALL: usize = 4;
const MEGABYTE: f64 = 1e6;

type Figures = Vec<(String, f64)>;

/// Generates the same reports for each server.
struct Engine {
    random: Rng,
    embeddings: [Vec<f32>; BELIEFS],
}

impl Engine {
    fn new(seed: u64) -> Self {
        let mut random = Rng::with_seed(0);
        Self {
            embeddings: [(); BELIEFS].map(|()| random_vector(&mut random, DIMENSIONS)),
            random: Rng::with_seed(seed),
        }
    }

    fn run(&mut self, episodes: usize) -> Vec<Update> {
        let update = |(belief, embedding): (usize, &Vec<f32>)| Update {
            belief: format!("belief-{belief}"),
            text: format!("likes drink{} on day{belief}", belief / RECALLED),
            embedding: embedding.clone(),
            episodes: (0..episodes).map(|_| uuid(&mut self.random)).collect(),
            confidence: self.random.f64(),
        };
        self.embeddings.iter().enumerate().map(update).collect()
    }
}

fn uuid(random: &mut Rng) -> String {
    let mut id = format!("{:032x}", random.u128(..));
    for position in [20, 16, 12, 8] {
        id.insert(position, '-');
    }
    id
}

/// Calls `work` with the number and name of each of `count` tenants. Returns the mean CPU time in
/// milliseconds.
fn per_tenant(count: usize, mut work: impl FnMut(usize, &str) -> Result) -> Result<f64> {
    let start = cpu_time();
    for number in 0..count {
        work(number, &format!("tenant{number}"))?;
    }
    Ok((cpu_time() - start) / count as f64)
}

/// Reads a number from a file in `/proc/self`.
fn counter(file: &str, name: &str) -> Result<f64> {
    let text = fs::read_to_string(Path::new("/proc/self").join(file))?;
    let mut words = text.split_whitespace().skip_while(|word| *word != name);
    Ok(words.nth(1).ok_or("a counter is missing")?.parse()?)
}

fn memory(name: &str) -> Result<f64> {
    Ok(counter("status", name)? * 1024.0 / MEGABYTE)
}

fn list(server: &dyn Server, tenant: &str) -> Result {
    assert_eq!(server.list(tenant)?, BELIEFS);
    Ok(())
}

/// Runs the engine, and returns the costs of a report and of the two recalls after some reports.
fn run(server: &mut dyn Server, engine: &mut Engine, recalls: bool) -> Result<[f64; 3]> {
    let runs: Vec<_> = (0..TENANTS).map(|_| engine.run(EPISODES_PER_RUN)).collect();
    let report = per_tenant(TENANTS, |number, tenant| {
        server.report(tenant, &runs[number])?;
        list(server, tenant)
    })?;
    if !recalls {
        return Ok([report, 0.0, 0.0]);
    }

    let by_text = per_tenant(TENANTS, |_, tenant| {
        assert_eq!(server.recall_text(tenant, "drink1")?, RECALLED);
        Ok(())
    })?;
    let by_vector = per_tenant(TENANTS, |_, tenant| {
        assert_eq!(
            server.recall_vector(tenant, &engine.embeddings[0])?,
            RECALLED
        );
        Ok(())
    })?;
    Ok([report, by_text, by_vector])
}

fn load(name: &str, directory: &Path, episodes: usize) -> Result<Vec<(&'static str, f64)>> {
    let mut server = open(name, directory)?;
    let mut engine = Engine::new(1);
    per_tenant(TENANTS, |_, tenant| {
        server.report(tenant, &engine.run(episodes))
    })?;
    Ok(Vec::new())
}

fn serve(name: &str, directory: &Path, runs: usize) -> Result<Vec<(&'static str, f64)>> {
    let mut server = open(name, directory)?;
    let mut engine = Engine::new(2);
    // The first run loads the tenants.
    run(&mut *server, &mut engine, true)?;

    let mut sums = [0.0; 3];
    let mut disk = 0;
    for number in 1..runs {
        let costs = run(&mut *server, &mut engine, number % RUNS_PER_RECALL == 0)?;
        sums = std::array::from_fn(|at| sums[at] + costs[at]);
        disk = disk.max(directory_size(directory));
    }

    let start = Instant::now();
    let written = counter("io", "wchar:")?;
    drop(server);
    let recalls = ((runs - 1) / RUNS_PER_RECALL) as f64;
    Ok(vec![
        ("report and listing, ms", sums[0] / (runs - 1) as f64),
        ("recall by text, ms", sums[1] / recalls),
        ("recall by vector, ms", sums[2] / recalls),
        ("peak of memory, MB", memory("VmHWM:")?),
        ("peak of the disk, MB", disk as f64 / MEGABYTE),
        ("closing, s", start.elapsed().as_secs_f64()),
        (
            "written by closing, MB",
            (counter("io", "wchar:")? - written) / MEGABYTE,
        ),
    ])
}

/// Reopens a store whose files are not in the page cache, and lists all tenants.
fn reopen_cold(name: &str, directory: &Path) -> Result<Vec<(&'static str, f64)>> {
    let evict = "sync && find \"$0\" -type f -exec dd if={} iflag=nocache count=0 status=none \\;";
    let mut shell = Command::new("sh");
    assert!(shell.args(["-c", evict]).arg(directory).status()?.success());

    let start = Instant::now();
    let server = open(name, directory)?;
    let opening = start.elapsed();
    per_tenant(TENANTS, |_, tenant| list(&*server, tenant))?;
    let listing = start.elapsed().saturating_sub(opening) / u32::try_from(TENANTS)?;
    Ok(vec![
        ("reopening with a cold disk cache, s", opening.as_secs_f64()),
        (
            "first listing then, elapsed ms",
            listing.as_secs_f64() * 1e3,
        ),
    ])
}

fn reopen(name: &str, directory: &Path) -> Result<Vec<(&'static str, f64)>> {
    let start = Instant::now();
    let mut server = open(name, directory)?;
    let mut figures = vec![
        ("reopening, s", start.elapsed().as_secs_f64()),
        (
            "first listing, ms",
            per_tenant(TENANTS, |_, tenant| list(&*server, tenant))?,
        ),
        ("memory after listing all tenants, MB", memory("VmRSS:")?),
    ];

    // This engine repeats the episodes of the first run.
    let mut engine = Engine::new(2);
    let forget = per_tenant(TENANTS / 5, |_, tenant| {
        server.forget(tenant, &[&engine.run(EPISODES_PER_RUN)[0].episodes[0]])?;
        list(&*server, tenant)
    })?;
    figures.push(("first `forget` and listing, ms", forget));

    let start = cpu_time();
    server.compact()?;
    figures.push(("full compaction, s", (cpu_time() - start) / 1000.0));
    Ok(figures)
}

/// Runs each phase in a process of its own, so that it inherits no memory.
fn measure(name: &str, phases: &[(&str, usize)]) -> Result<Figures> {
    let directory = tempfile::tempdir()?;
    let mut figures = Figures::new();
    for (phase, count) in phases {
        let output = Command::new(env::current_exe()?)
            .args([phase, name, &count.to_string()])
            .arg(directory.path())
            .stderr(Stdio::inherit())
            .output()?;
        figures.extend(serde_json::from_slice::<Figures>(&output.stdout)?);
    }
    Ok(figures)
}

fn compare(title: &str, phases: &[(&str, usize)]) -> Result {
    let [ours, theirs] = SERVERS.map(|name| measure(name, phases));
    println!("| {title} | {} | ratio |", SERVERS.join(" | "));
    println!("|---|---:|---:|---:|");
    let mut theirs = theirs?.into_iter();
    for (label, ours) in ours? {
        match theirs.next() {
            Some((_, theirs)) if theirs > 0.0 => println!(
                "| {label} | {ours:.3} | {theirs:.3} | {:.2} |",
                ours / theirs
            ),
            // The figure is missing, or below the resolution of the CPU clock.
            _ => println!("| {label} | {ours:.3} | | |"),
        }
    }
    println!();
    Ok(())
}

fn main() -> Result {
    let arguments: Vec<_> = env::args()
        .skip(1)
        .filter(|word| word != "--bench")
        .collect();
    if let [phase, name, count, directory] = &arguments[..] {
        let (directory, count) = (directory.as_ref(), count.parse()?);
        let figures = match phase.as_str() {
            "load" => load(name, directory, count),
            "serve" => serve(name, directory, count),
            "cold" => reopen_cold(name, directory),
            "age" => retention::age(name, directory, count),
            "retain" => retention::retain(name, directory),
            "replicate" if name == SERVERS[0] => retention::replicate(directory),
            "replicate" => Ok(Vec::new()),
            _ => reopen(name, directory),
        };
        println!("{}", serde_json::to_string(&figures?)?);
        return Ok(());
    }

    if arguments != ["retention"] {
        let runs = arguments.first().map_or(Ok(RUNS), |runs| runs.parse())?;
        for episodes in EPISODES_PER_BELIEF {
            let loaded = episodes
                .checked_sub(runs * EPISODES_PER_RUN)
                .ok_or("too many runs")?;
            compare(
                &format!("{} episodes", episodes * BELIEFS * TENANTS),
                &[
                    ("load", loaded),
                    ("serve", runs),
                    ("cold", 0),
                    ("reopen", 0),
                ],
            )?;
        }
    }
    for deleted in retention::DELETED {
        compare(
            &format!("{deleted} deleted"),
            &[("age", deleted), ("retain", 0), ("replicate", 0)],
        )?;
    }
    Ok(())
}
