//! Runs the workload of `tenants.py` through feeds by meaning, which Python does not offer. Run it
//! with `cargo bench -p benches --bench feed`. Needs Linux.
//!
//! Like Engram, each tenant reads the summaries of its beliefs after each report. The peers are
//! direct writes to a store, and `SQLite`. Both are told the belief, and read nothing back.

use std::error::Error;
use std::fs;
use std::hint::black_box;
use std::path::Path;

use benches::random_vector;
use consilience::{ConnectionSettings, Host, Observation, Store};
use fastrand::Rng;
use rusqlite::{Connection, params};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;
/// Durably writes the updates of the tenant with a number, one for each belief.
type Write = Box<dyn FnMut(u32, &[Update]) -> Result>;
type Open = fn(&Path) -> Result<Write>;

const BELIEFS: usize = 20;
const DIMENSIONS: usize = 768;
const EPISODES_PER_RUN: usize = 2;
/// Each figure is the mean of this many updates, which is 40 runs of 100 tenants.
const UPDATES_PER_FIGURE: u32 = 80_000;
const TENANTS: u32 = 100;
/// The runs after which the costs are printed.
const REPORTED_RUNS: [u32; 2] = [120, 400];
const RUNS_PER_FIGURE: u32 = 40;
/// The unit of the CPU times in `/proc`.
const MICROSECONDS_PER_TICK: f64 = 10_000.0;

struct Update {
    belief: String,
    episodes: [String; EPISODES_PER_RUN],
    confidence: f64,
}

impl Update {
    fn observation(&self) -> Observation {
        Observation::new(&self.belief)
            .episodes(&self.episodes)
            .confidence(self.confidence)
    }
}

fn feeds(directory: &Path) -> Result<Write> {
    let host = Host::open(
        directory.join("store"),
        "node",
        &ConnectionSettings::default(),
    )?;
    let mut random = Rng::with_seed(2);
    let embeddings = [(); BELIEFS].map(|()| random_vector(&mut random, DIMENSIONS));
    Ok(Box::new(move |tenant, updates| {
        let tenant = host.tenant(format!("tenant-{tenant}"))?;
        let observations = updates
            .iter()
            .zip(&embeddings)
            .map(|(update, embedding)| update.observation().vector(embedding));
        assert_eq!(tenant.report(observations, |_| None)?.changed, BELIEFS);
        black_box(tenant.beliefs());
        Ok(())
    }))
}

fn direct(directory: &Path) -> Result<Write> {
    let store = Store::open(directory.join("store"))?;
    Ok(Box::new(move |tenant, updates| {
        let space = store.space(format!("tenant-{tenant}"))?;
        space.observe_all(updates.iter().map(Update::observation))?;
        Ok(())
    }))
}

fn sqlite(directory: &Path) -> Result<Write> {
    let mut database = Connection::open(directory.join("store.db"))?;
    database.execute_batch(
        "PRAGMA journal_mode = WAL;
        PRAGMA synchronous = FULL;
        CREATE TABLE beliefs (tenant, id, confidence, PRIMARY KEY (tenant, id)) WITHOUT ROWID;
        CREATE TABLE episodes (tenant, id, episode, PRIMARY KEY (tenant, id, episode))
            WITHOUT ROWID;",
    )?;

    Ok(Box::new(move |tenant, updates| {
        let tenant = format!("tenant-{tenant}");
        let batch = database.transaction()?;
        for update in updates {
            let mut replace = batch.prepare_cached("REPLACE INTO beliefs VALUES (?, ?, ?)")?;
            replace.execute(params![tenant, update.belief, update.confidence])?;
            let mut insert = batch.prepare_cached("INSERT INTO episodes VALUES (?, ?, ?)")?;
            for episode in &update.episodes {
                insert.execute(params![tenant, update.belief, episode])?;
            }
        }
        Ok(batch.commit()?)
    }))
}

/// Returns the CPU time of this process in microseconds, and the kilobytes that it has read and
/// written.
fn counters() -> Result<[f64; 3]> {
    let field = |file, index| -> Result<f64> {
        let text = fs::read_to_string(file)?;
        let field = text.split_whitespace().nth(index);
        Ok(field.ok_or("a file in /proc is too short")?.parse()?)
    };
    let ticks = field("/proc/self/stat", 13)? + field("/proc/self/stat", 14)?;
    Ok([
        ticks * MICROSECONDS_PER_TICK,
        field("/proc/self/io", 1)? / 1000.0,
        field("/proc/self/io", 3)? / 1000.0,
    ])
}

/// Returns the [`counters`] per update, for each of the reported runs.
fn measure(open: Open) -> Result<Vec<[f64; 3]>> {
    let directory = tempfile::tempdir()?;
    let mut write = open(directory.path())?;
    let mut random = Rng::with_seed(1);
    let mut figures = Vec::new();
    let mut before = counters()?;
    for run in 1..=REPORTED_RUNS[1] {
        for tenant in 0..TENANTS {
            let updates: [_; BELIEFS] = std::array::from_fn(|belief| Update {
                belief: format!("belief-{belief}"),
                // As long as a UUID.
                episodes: std::array::from_fn(|_| format!("{:032x}0000", random.u128(..))),
                confidence: random.f64(),
            });
            write(tenant, &updates)?;
        }

        if run % RUNS_PER_FIGURE == 0 {
            let after = counters()?;
            let mean = |at: usize| (after[at] - before[at]) / f64::from(UPDATES_PER_FIGURE);
            if REPORTED_RUNS.contains(&run) {
                figures.push(std::array::from_fn(mean));
            }
            before = after;
        }
    }
    Ok(figures)
}

fn main() -> Result {
    let columns = [measure(feeds)?, measure(direct)?, measure(sqlite)?];
    for (table, run) in REPORTED_RUNS.iter().enumerate() {
        println!("| run {run} | feed | direct | SQLite | feed / SQLite |");
        println!("|---|---:|---:|---:|---:|");
        for (row, label) in ["CPU time, µs", "read, KB", "written, KB"]
            .iter()
            .enumerate()
        {
            let [feed, direct, sqlite] = columns.each_ref().map(|column| column[table][row]);
            let ratio = feed / sqlite;
            println!("| {label} | {feed:.1} | {direct:.1} | {sqlite:.1} | {ratio:.2} |");
        }
        println!();
    }
    Ok(())
}
