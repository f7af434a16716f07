//! Replays a year of one Engram tenant on two connected nodes, and measures whether a consolidation
//! run gets slower. Run it with `cargo bench -p benches --bench year`.
//!
//! The nodes take turns. Each run reports one pattern with three new episodes. The first and the
//! last week are replayed run by run, and the weeks between them are loaded in one report each.

use std::error::Error;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use consilience::{CachedFeed, Observation, Pattern, Space, Store};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const WEEKS: u32 = 52;
const INTERVAL: Duration = Duration::from_secs(5 * 60);
const RUNS_PER_WEEK: u32 = 7 * 24 * 12;
const EPISODES_PER_RUN: u32 = 3;
const BELIEFS: u32 = 20;
const DIMENSIONS: u32 = 768;
const TIMEOUT: Duration = Duration::from_secs(600);
/// A snapshot copies every episode, so only one run in this many takes one.
const SNAPSHOT_INTERVAL: u32 = 21;

struct Node {
    store: Store,
    space: Space,
    feed: CachedFeed<Vec<String>>,
}

impl Node {
    fn open(directory: &Path) -> Result<Self> {
        let store = Store::open(directory)?;
        benches::listen(&store)?;
        let space = store.space("tenant")?;
        let episodes =
            |belief: &Pattern| Some(belief.episodes.iter().map(ToString::to_string).collect());
        let feed = CachedFeed::new(space.feed("engram")?.by_meaning()?, episodes);
        Ok(Self { store, space, feed })
    }

    fn join(&self, other: &Self) -> Result<()> {
        self.store
            .cluster()
            .join(&other.store.cluster().invite(&[])?)?;
        self.wait()
    }

    fn wait(&self) -> Result<()> {
        Ok(self.store.cluster().wait(TIMEOUT)?)
    }

    fn report(&self, patterns: impl IntoIterator<Item = Observation> + Clone) -> Result<()> {
        let report = self.feed.report(patterns, ())?;
        assert!(
            report.changed > 0 && report.refused.is_empty(),
            "{report:?}"
        );
        Ok(())
    }
}

/// Maps consecutive numbers to ones that look random.
fn scatter(number: u32) -> u64 {
    (u64::from(number) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Returns the pattern that a run finds. Belief `n` gets a share of about `1 / (n * (n + 1))`.
fn pattern(run: u32) -> Observation {
    let belief = (u64::MAX / scatter(run)) % u64::from(BELIEFS);
    let value = |dimension| f32::from(u64::from(dimension % BELIEFS) == belief);
    let embedding: Vec<f32> = (0..DIMENSIONS).map(value).collect();
    let episodes = run * EPISODES_PER_RUN..(run + 1) * EPISODES_PER_RUN;

    let id = format!("pattern-{run}");
    Observation::new(&id)
        .episodes(episodes.map(|episode| format!("episode-{:016x}", scatter(episode))))
        .embedding(&id, &embedding)
        .confidence(0.9 + f64::from(run % 97) / 1000.0)
        .at(SystemTime::UNIX_EPOCH + INTERVAL * run)
}

fn runs(week: u32) -> std::ops::Range<u32> {
    week * RUNS_PER_WEEK..(week + 1) * RUNS_PER_WEEK
}

fn milliseconds(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    work()?;
    Ok(start.elapsed().as_secs_f64() * 1000.0)
}

/// Returns the mean times of a report, of the wait for equal roots, and of a snapshot.
fn replay(nodes: &[Node; 2], week: u32) -> Result<[f64; 3]> {
    let [mut report, mut wait, mut snapshot] = [0.0; 3];
    for (run, node) in runs(week).zip(nodes.iter().cycle()) {
        let found = pattern(run);
        report += milliseconds(|| node.report([found]))?;
        wait += milliseconds(|| node.wait())?;
        if run % SNAPSHOT_INTERVAL == 0 {
            snapshot += milliseconds(|| {
                node.feed.snapshot();
                Ok(())
            })?;
        }
    }
    let totals = [report, wait, snapshot * f64::from(SNAPSHOT_INTERVAL)];
    Ok(totals.map(|total| total / f64::from(RUNS_PER_WEEK)))
}

fn main() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let open = |name: &str| Node::open(&directory.path().join(name));
    let nodes = [open("a")?, open("b")?];
    nodes[1].join(&nodes[0])?;

    let first = replay(&nodes, 0)?;
    for (week, node) in (1..WEEKS - 1).zip(nodes.iter().cycle()) {
        node.report(runs(week).map(pattern))?;
        node.wait()?;
    }
    let last = replay(&nodes, WEEKS - 1)?;

    println!("| mean time | first week | last week | ratio |");
    println!("|---|---:|---:|---:|");
    let rows = [
        "storing a run",
        "then waiting for equal roots",
        "building a snapshot",
    ];
    for ((row, first), last) in rows.into_iter().zip(first).zip(last) {
        println!(
            "| {row} | {first:.2} ms | {last:.2} ms | {:.1} |",
            last / first
        );
    }

    let new = open("c")?;
    let sync = milliseconds(|| new.join(&nodes[0]))?;
    let mut sizes: Vec<usize> = new.feed.snapshot().beliefs.iter().map(Vec::len).collect();
    sizes.sort_unstable();
    let total = WEEKS * RUNS_PER_WEEK * EPISODES_PER_RUN;
    assert_eq!(sizes.iter().sum::<usize>(), usize::try_from(total)?);
    println!(
        "\nFirst sync of {total} episodes in {} patterns: {sync:.0} ms",
        new.space.len()?
    );
    println!("Episodes per belief: {sizes:?}");
    Ok(())
}
