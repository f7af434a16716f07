//! Compares one durable addition to a large set of episodes with `SQLite` and Automerge.
//!
//! The set grows to 60,000 random ids, ten at a time. The result is the mean time of 5,000 further
//! additions, each in a transaction of its own. `SQLite` has one row per episode and
//! `synchronous=FULL`, and Automerge one key per episode.
//!
//! The clock stops only after the set has been read and closed, so that work which a system puts
//! off counts too.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use automerge::transaction::Transactable;
use automerge::{AutoCommit, ObjId, ObjType, ROOT, ReadDoc};
use consilience::{Space, Store};
use rusqlite::Connection;

use crate::measure::{as_number, print_table};

const SYSTEMS: [&str; 3] = ["consilience", "SQLite", "Automerge"];
const PATTERN: &str = "belief";
const EPISODES: usize = 60_000;
/// The set grows to its initial size by this many episodes at a time, as in the runs of an engine.
const GROWTH: usize = 10;
/// Enough for several checkpoints of the write-ahead log, and within the limit of a pattern.
const ADDITIONS: usize = 5_000;

/// A set of episodes on disk.
trait DurableSet: Sized {
    fn create(folder: &Path) -> Result<Self>;
    /// Adds episodes in one transaction, and returns when they are durable.
    fn add(&mut self, episodes: &[String]) -> Result<()>;
    /// Reads all episodes, closes the set, and returns their number.
    fn finish(self) -> Result<usize>;
}

/// Measures the systems in turn, and prints a table. Each ratio compares times of the same run.
pub fn compare(runs: usize) -> Result<()> {
    let mut systems = vec![Vec::new(); SYSTEMS.len()];
    for run in 1..=runs {
        eprintln!("run {run} of {runs}: a large set");
        let consilience = mean_microseconds::<ConsilienceSet>()?;
        let sqlite = mean_microseconds::<SqliteSet>()?;
        let automerge = mean_microseconds::<AutomergeSet>()?;
        for (results, time) in systems.iter_mut().zip([consilience, sqlite, automerge]) {
            results.push(vec![
                ("one durable addition, µs", time),
                ("as a multiple of SQLite's time", time / sqlite),
                ("as a multiple of Automerge's time", time / automerge),
            ]);
        }
    }

    println!("The mean of {ADDITIONS} additions to a set of {EPISODES} episodes; {runs} runs\n");
    print_table(&SYSTEMS, &systems);
    Ok(())
}

fn mean_microseconds<S: DurableSet>() -> Result<f64> {
    let mut random = fastrand::Rng::with_seed(1);
    let episodes: Vec<String> = (0..EPISODES + ADDITIONS)
        .map(|_| format!("{:032x}", random.u128(..)))
        .collect();
    let (initial, additions) = episodes.split_at(EPISODES);

    let folder = tempfile::tempdir()?;
    let mut set = S::create(folder.path())?;
    for batch in initial.chunks(GROWTH) {
        set.add(batch)?;
    }

    let start = Instant::now();
    for addition in additions.chunks(1) {
        set.add(addition)?;
    }
    let count = set.finish()?;
    let elapsed = start.elapsed();

    ensure!(count == episodes.len(), "the set has {count} episodes");
    Ok(elapsed.as_secs_f64() * 1e6 / as_number(ADDITIONS))
}

/// One pattern.
struct ConsilienceSet(Space);

impl DurableSet for ConsilienceSet {
    fn create(folder: &Path) -> Result<Self> {
        Ok(Self(Store::open(folder.join("store"))?.space("default")?))
    }

    fn add(&mut self, episodes: &[String]) -> Result<()> {
        self.0.cite(PATTERN, episodes)?;
        Ok(())
    }

    fn finish(self) -> Result<usize> {
        // The root needs the digest of the pattern.
        self.0.replication().root()?;
        Ok(self.0.get(PATTERN)?.context("no pattern")?.episodes.len())
    }
}

/// One row for each episode.
struct SqliteSet(Connection);

impl DurableSet for SqliteSet {
    fn create(folder: &Path) -> Result<Self> {
        let connection = Connection::open(folder.join("episodes.db"))?;
        connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
            CREATE TABLE episodes (pattern TEXT, episode TEXT, PRIMARY KEY (pattern, episode))
            WITHOUT ROWID;",
        )?;
        Ok(Self(connection))
    }

    fn add(&mut self, episodes: &[String]) -> Result<()> {
        let transaction = self.0.transaction()?;
        for episode in episodes {
            transaction
                .prepare_cached("INSERT OR IGNORE INTO episodes VALUES (?1, ?2)")?
                .execute([PATTERN, episode.as_str()])?;
        }
        Ok(transaction.commit()?)
    }

    fn finish(self) -> Result<usize> {
        let mut select = self
            .0
            .prepare("SELECT episode FROM episodes WHERE pattern = ?1")?;
        let rows = select.query_map([PATTERN], |row| row.get::<_, String>(0))?;
        let episodes = rows.collect::<Result<Vec<_>, _>>()?;
        Ok(episodes.len())
    }
}

/// A map with one key for each episode. Changes are appended to a file.
struct AutomergeSet {
    document: AutoCommit,
    episodes: ObjId,
    file: File,
}

impl DurableSet for AutomergeSet {
    fn create(folder: &Path) -> Result<Self> {
        let mut document = AutoCommit::new();
        let episodes = document.put_object(ROOT, PATTERN, ObjType::Map)?;
        Ok(Self {
            document,
            episodes,
            file: File::create(folder.join("episodes.automerge"))?,
        })
    }

    fn add(&mut self, episodes: &[String]) -> Result<()> {
        for episode in episodes {
            self.document.put(&self.episodes, episode, true)?;
        }
        self.file.write_all(&self.document.save_incremental())?;
        Ok(self.file.sync_data()?)
    }

    fn finish(self) -> Result<usize> {
        Ok(self.document.keys(&self.episodes).count())
    }
}
