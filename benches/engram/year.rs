//! Replays a year of one Engram tenant, and measures whether a consolidation run gets slower. Run
//! it with `cargo bench -p benches --bench year`.
//!
//! Each run finds one pattern with three new episodes. As in Engram, its report repeats all
//! patterns since the server started, which happens every 30 days. The last day of the first and of
//! the last month is replayed run by run. The other days are loaded in one report each.

#[path = "../../examples/engram_adapter.rs"]
#[allow(dead_code)]
mod engram_adapter;

use std::error::Error;
use std::fs;
use std::hint::black_box;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use consilience::{ConnectionSettings, Host, Tenant};
use engram_adapter::MemorySpace;
use engram_adapter::engram_core::completion::{ConsolidationSnapshot, SemanticPattern, run};
use engram_adapter::engram_core::{Confidence, Episode, MemoryStore};
use fastrand::Rng;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const MONTHS: u32 = 12;
const DAYS_PER_MONTH: u32 = 30;
const INTERVAL: Duration = Duration::from_mins(5);
const RUNS_PER_DAY: u32 = 24 * 12;
const EPISODES_PER_RUN: u32 = 3;
const BELIEFS: usize = 20;
/// The number of runs after the last day, each of which follows the deletion of an episode.
const DELETIONS: u32 = 10;

/// Returns the pattern that a run finds. Belief `n` gets a share of about `1 / (n * (n + 1))`.
fn pattern(number: u32) -> SemanticPattern {
    let mut random = Rng::with_seed(number.into());
    let belief = usize::MAX / random.usize(1..) % BELIEFS;
    let value = |dimension| f32::from(dimension % BELIEFS == belief) + random.f32() / 20.0;
    let embedding = std::array::from_fn(value);
    let episodes = (0..EPISODES_PER_RUN).map(|_| format!("episode-{:016x}", random.u64(..)));
    SemanticPattern {
        id: format!("pattern-{number}"),
        embedding,
        source_episodes: episodes.collect(),
        strength: 0.5,
        schema_confidence: Confidence::exact(0.9 + random.f32() / 10.0),
        last_consolidated: (SystemTime::UNIX_EPOCH + INTERVAL * number).into(),
    }
}

fn patterns(days: Range<u32>) -> impl Iterator<Item = SemanticPattern> {
    (days.start * RUNS_PER_DAY..days.end * RUNS_PER_DAY).map(pattern)
}

fn episodes(days: Range<u32>) -> MemoryStore {
    let episodes = patterns(days).flat_map(|pattern| {
        let when = pattern.last_consolidated;
        let ids = pattern.source_episodes.into_iter();
        ids.map(move |id| {
            (
                id,
                Episode {
                    when,
                    what: String::new(),
                },
            )
        })
    });
    MemoryStore(episodes.collect())
}

/// Returns the milliseconds that a run and the next snapshot take.
fn time_run(server: &MemorySpace, report: &ConsolidationSnapshot) -> f64 {
    let start = Instant::now();
    server.consolidate(report);
    black_box(server.cached_snapshot());
    start.elapsed().as_secs_f64() * 1000.0
}

/// Runs a server for a month. If it `is_measured`, prints the mean costs on the last day.
fn replay(directory: &Path, month: u32, is_measured: bool) -> Result<()> {
    let host = Host::open(
        directory.join("store"),
        "node",
        &ConnectionSettings::default(),
    )?;
    let tenant = host.tenant("tenant")?;
    let alert_log = directory.join("alerts.jsonl");
    let mut adapter = MemorySpace::new(Some(tenant.clone()), alert_log.clone());
    let days = month * DAYS_PER_MONTH..(month + 1) * DAYS_PER_MONTH;
    adapter.episodes = episodes(days.clone());

    let loaded = days.start..days.end - u32::from(is_measured);
    for day in loaded.clone() {
        time_run(&adapter, &run(patterns(day..day + 1).collect()));
    }
    if !is_measured {
        return Ok(());
    }

    let alone = MemorySpace::new(None, alert_log.clone());
    let mut report = run(patterns(loaded.clone()).collect());
    let [mut ours, mut theirs] = [0.0; 2];
    for found in patterns(loaded.end..days.end) {
        report.patterns.push(found);
        ours += time_run(&adapter, &report) / f64::from(RUNS_PER_DAY);
        theirs += time_run(&alone, &report) / f64::from(RUNS_PER_DAY);
        fs::remove_file(&alert_log)?;
    }

    let beliefs = tenant.beliefs();
    let total: usize = beliefs.iter().map(|belief| belief.episode_count).sum();
    assert_eq!(
        total,
        usize::try_from(days.end * RUNS_PER_DAY * EPISODES_PER_RUN)?
    );
    let served = adapter.cached_snapshot().ok_or("no snapshot")?.patterns;
    let listed: usize = served.iter().map(|each| each.source_episodes.len()).sum();
    println!(
        "| {} | {total} | {listed} | {ours:.1} ms | {theirs:.1} ms | {:.2} |",
        month + 1,
        ours / theirs
    );

    if month + 1 == MONTHS {
        time_deletions(&tenant, &adapter, report)?;
    }
    Ok(())
}

fn time_deletions(
    tenant: &Tenant,
    adapter: &MemorySpace,
    mut report: ConsolidationSnapshot,
) -> Result<()> {
    let mut numbers = MONTHS * DAYS_PER_MONTH * RUNS_PER_DAY..;
    let mut totals = [0.0; 3];
    for number in 0..DELETIONS {
        let start = Instant::now();
        let episode = &pattern(number).source_episodes[..1];
        tenant.forget(episode)?;
        totals[0] += start.elapsed().as_secs_f64() * 1000.0;

        for total in &mut totals[1..] {
            report.patterns.extend(numbers.next().map(pattern));
            *total += time_run(adapter, &report);
        }
    }
    let [deletion, next, later] = totals.map(|total| total / f64::from(DELETIONS));
    println!("\nDeleting an episode: {deletion:.0} ms. Next run: {next:.0} ms, then {later:.0} ms");
    Ok(())
}

fn main() -> Result<()> {
    let directory = tempfile::tempdir()?;
    println!(
        "| month | episodes | of those listed | run and snapshot | the service alone | ratio |"
    );
    println!("|---:|---:|---:|---:|---:|---:|");
    for month in 0..MONTHS {
        replay(directory.path(), month, month == 0 || month + 1 == MONTHS)?;
    }
    Ok(())
}
