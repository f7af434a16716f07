//! Measures the CPU time of a consolidation run in Engram, with and without the adapter in
//! `examples/engram_adapter.rs`. Run it with `cargo bench -p benches --bench adapter`.

#[path = "../../examples/engram_adapter.rs"]
#[allow(dead_code)]
mod engram_adapter;

use std::hint::black_box;
use std::path::Path;

use benches::cpu_time;
use consilience::{ConnectionSettings, Host};
use engram_adapter::MemorySpace;
use engram_adapter::engram_core::completion::{
    ConsolidationSnapshot, SemanticPattern, run, sample_pattern,
};
use engram_adapter::engram_core::metrics;
use fastrand::Rng;

const ALERT_LOG: &str = "updates.jsonl";
const READS: u32 = 100;
/// The number of times that runs with and without a removal are compared.
const ROUNDS: usize = 5;
/// Each comparison reports this many patterns, to take many ticks of the CPU clock.
const PATTERNS_PER_ROUND: usize = 20_000;

fn measure(runs: u32, mut run: impl FnMut()) -> f64 {
    let start = cpu_time();
    for _ in 0..runs {
        run();
    }
    (cpu_time() - start) / f64::from(runs)
}

fn pattern(number: usize, random: &mut Rng) -> SemanticPattern {
    let episodes: Vec<String> = (0..5)
        .map(|at| format!("episode-{}", number * 3 + at))
        .collect();
    let episodes: Vec<&str> = episodes.iter().map(String::as_str).collect();
    let embedding = std::array::from_fn(|_| random.f32());
    SemanticPattern {
        embedding,
        ..sample_pattern(&format!("pattern-{number}"), &episodes, 0.5)
    }
}

fn with_adapter(host: &Host, name: &str, folder: &Path) -> MemorySpace {
    let tenant = host.tenant(name).expect("an open store");
    MemorySpace::new(Some(tenant), folder.join(ALERT_LOG))
}

fn print(what: &str, service: &MemorySpace, snapshot: &ConsolidationSnapshot) {
    let run = || service.consolidate(snapshot);
    let first = measure(1, run);
    let unchanged = measure(5, run);

    let cached = service.cached_snapshot().expect("patterns");
    assert_eq!(cached.patterns.len(), snapshot.patterns.len());
    drop(cached);

    let read = measure(READS, || drop(black_box(service.cached_snapshot())));
    let count = snapshot.patterns.len();
    println!("| {count} | {what} | {first:.0} ms | {unchanged:.0} ms | {read:.1} ms |");
}

/// Returns the cost of an unchanged run after removing one belief that the engine keeps reporting,
/// relative to the same run in a space without a removal.
fn removal_ratio(host: &Host, folder: &Path, snapshot: &ConsolidationSnapshot) -> f64 {
    let adapters = ["kept", "removed"].map(|name| {
        let adapter = with_adapter(host, name, folder);
        adapter.consolidate(snapshot);
        adapter
    });
    let space = host.store().space("removed").expect("an open store");
    let ids = space.inspect().ids().expect("an open store");
    assert!(space.remove(&ids[0]).expect("an open store"));

    // The first two runs record the suppressed evidence and read it back. The others alternate
    // between the spaces, so that other load on the machine affects both alike.
    let runs = u32::try_from(PATTERNS_PER_ROUND / snapshot.patterns.len()).expect("a small number");
    let mut totals = [0.0; 2];
    for _ in 0..2 {
        adapters[1].consolidate(snapshot);
    }
    for _ in 0..ROUNDS {
        for (adapter, total) in adapters.iter().zip(&mut totals) {
            let run = || adapter.consolidate(snapshot);
            *total += measure(runs, run);
        }
    }

    let beliefs = space.current_beliefs().expect("an open store");
    assert_eq!(beliefs.len(), snapshot.patterns.len() - 1);
    totals[1] / totals[0]
}

fn main() {
    metrics::init();
    println!("| patterns | service | first run | unchanged run | `cached_snapshot` |");
    println!("|---:|---|---:|---:|---:|");
    let mut ratios = Vec::new();
    for count in [1_000, 10_000] {
        let folder = tempfile::tempdir().expect("a writable disk");
        let mut random = Rng::with_seed(1);
        let snapshot = run((0..count)
            .map(|number| pattern(number, &mut random))
            .collect());
        let unchanged = MemorySpace::new(None, folder.path().join(ALERT_LOG));
        print("Engram's own", &unchanged, &snapshot);

        let settings = ConnectionSettings::default();
        let host =
            Host::open(folder.path().join("store"), "node", &settings).expect("a writable disk");
        let adapter = with_adapter(&host, "default", folder.path());
        print("with the adapter", &adapter, &snapshot);
        ratios.push((count, removal_ratio(&host, folder.path(), &snapshot)));
    }

    println!("\n| patterns | unchanged run after a removal, relative to one without |");
    println!("|---:|---:|");
    for (count, ratio) in ratios {
        println!("| {count} | {ratio:.2} |");
    }
}
