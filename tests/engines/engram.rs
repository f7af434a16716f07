//! Tests Engram's consolidation service through the adapter in `examples/engram_adapter.rs`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use consilience::storage::TemporaryFiles;
use consilience::testing::store_with_log;
use consilience::{Config, Monitor, Space, Store};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::support::{child, pull, tenant};

#[expect(clippy::map_unwrap_or, reason = "this copy is never edited")]
mod adapter_ed8b0d28;
#[allow(dead_code)] // Its `main` runs elsewhere.
#[path = "../../examples/engram_adapter.rs"]
mod engram_adapter;

use engram_adapter::MemorySpace;
use engram_adapter::engram_core::completion::{
    ConsolidationSnapshot, SemanticPattern, run, sample_pattern,
};
use engram_adapter::engram_core::consolidation::{
    ConsolidationCacheSource, ConsolidationService, InMemoryConsolidationService,
};
use engram_adapter::engram_core::{Confidence, DateTime, Episode, MemoryStore, metrics};

/// Serializes these tests, because Engram's metrics are global to the process.
static METRICS_LOCK: Mutex<()> = Mutex::new(());

fn engine(space: &Space, folder: &Path) -> MemorySpace {
    MemorySpace::new(Some(tenant(space)), folder.join("alerts/updates.jsonl"))
}

/// Returns the id that the engine has reported for a belief.
fn reported_id(id: &str) -> &str {
    id.split('~').next().unwrap()
}

fn remove_the_belief(space: &Space) {
    assert!(space.remove(&space.inspect().ids().unwrap()[0]).unwrap());
}

fn scheduled(engine: &MemorySpace, patterns: Vec<SemanticPattern>) -> ConsolidationSnapshot {
    let run = run(patterns);
    engine.consolidate(&run);
    run
}

/// A fixed time with millisecond precision, which the store preserves.
fn date() -> DateTime {
    DateTime("2024-12-20T10:30:00.125Z".parse().unwrap())
}

/// Runs an engine once, and waits for the process to be killed.
fn run_engine_once(folder: &Path) {
    let space = Store::open(folder.join("store"))
        .unwrap()
        .space("default")
        .unwrap();
    let pattern = SemanticPattern {
        last_consolidated: date(),
        ..sample_pattern("rain", &["1", "2"], 0.5)
    };
    scheduled(&engine(&space, folder), vec![pattern]);
    println!("\nrecorded");
    std::thread::sleep(Duration::from_secs(60));
}

#[test]
fn engram_shows_the_patterns_of_all_nodes_after_a_restart() {
    if let Some(folder) = child::input() {
        return run_engine_once(Path::new(&folder));
    }

    let _guard = METRICS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = tempfile::tempdir().unwrap();
    let mut process = child::command(folder.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(process.stdout.take().unwrap());
    assert!(output.lines().any(|line| line.unwrap() == "recorded"));
    process.kill().unwrap();
    process.wait().unwrap();

    let a = Store::open(folder.path().join("store"))
        .unwrap()
        .space("default")
        .unwrap();
    let b = Store::in_memory().unwrap().space("default").unwrap();
    let engine_a = engine(&a, folder.path());
    let engine_b = engine(&b, folder.path());
    let snapshot = engine_a.cached_snapshot().unwrap();
    assert_eq!(
        (snapshot.generated_at, snapshot.patterns.len()),
        (date(), 1)
    );
    assert_eq!(snapshot.patterns[0].last_consolidated, date());
    assert!(engine_b.cached_snapshot().unwrap().patterns.is_empty());

    // The first engine finds the same pattern again, and the second finds more.
    let run = scheduled(&engine_a, vec![sample_pattern("rain", &["1", "2"], 0.5)]);
    let snow = SemanticPattern {
        strength: 0.75,
        ..sample_pattern("snow", &["4"], 0.25)
    };
    scheduled(
        &engine_b,
        vec![sample_pattern("rain", &["2", "3"], 1.0), snow],
    );

    pull(&b, &a);
    pull(&a, &b);
    assert_eq!(
        a.replication().root().unwrap(),
        b.replication().root().unwrap()
    );

    let patterns = |engine: &MemorySpace| engine.cached_snapshot().unwrap().patterns;
    assert_eq!(
        format!("{:?}", patterns(&engine_a)),
        format!("{:?}", patterns(&engine_b))
    );

    let merged = engine_a.cached_snapshot().unwrap();
    assert!(merged.generated_at >= run.generated_at);
    assert_eq!(merged.stats.total_replays, 1);
    let [rain, snow] = &merged.patterns[..] else {
        panic!("{merged:?}")
    };
    assert_eq!(
        (reported_id(&rain.id), &rain.source_episodes[..]),
        ("rain", &["1", "2", "3"].map(String::from)[..])
    );
    assert_eq!(rain.schema_confidence, Confidence::exact(0.75));
    assert_eq!(
        (reported_id(&snow.id), snow.schema_confidence),
        ("snow", Confidence::exact(0.25))
    );
    assert_eq!(
        (snow.embedding, snow.strength),
        (sample_pattern("snow", &[], 0.0).embedding, 0.75)
    );
}

#[test]
fn the_guide_adds_the_adapter_in_88_lines_and_its_options_in_50() {
    let example = include_str!("../../examples/engram_adapter.rs");
    let (_, rest) = example.split_once("// BEGIN adapter\n").unwrap();
    let (adapter, _) = rest.split_once("// END adapter\n").unwrap();
    let guide = include_str!("../../docs/library/engram.md");
    assert!(guide.contains(adapter));

    for (heading, limit) in [("Required steps", 88), ("Optional steps", 50)] {
        let mut sections = guide.split("\n## ");
        let section = sections.find(|text| text.starts_with(heading)).unwrap();
        let blocks = section.split("```").skip(1).step_by(2);
        let lines: usize = blocks.map(|code| code.lines().count() - 1).sum();
        assert!(lines <= limit, "{heading}: {lines}");
    }
}

#[test]
fn the_only_belief_stays_removed_after_a_restart() {
    let _guard = METRICS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = tempfile::tempdir().unwrap();
    let open = || {
        let store = Store::open(folder.path().join("store")).unwrap();
        store.space("default").unwrap()
    };
    let patterns = || vec![sample_pattern("rain", &["1", "2"], 0.5)];
    {
        let space = open();
        scheduled(&engine(&space, folder.path()), patterns());
        remove_the_belief(&space);
    }

    let engine = engine(&open(), folder.path());
    let served = || engine.cached_snapshot().unwrap().patterns.len();
    assert_eq!(served(), 0);
    scheduled(&engine, patterns());
    assert_eq!(served(), 0);
}

/// The engine derives a pattern's id from its episodes, so the id keeps changing.
#[test]
fn engram_shows_one_belief_under_changing_ids() {
    let _guard = METRICS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = tempfile::tempdir().unwrap();
    let disk = TemporaryFiles::default();
    let store = store_with_log(disk.clone()).unwrap();
    let engine = engine(&store.space("default").unwrap(), folder.path());
    let rain = |id: &str, episodes: &[&str]| SemanticPattern {
        id: id.into(),
        ..sample_pattern("rain", episodes, 0.5)
    };
    for patterns in [
        vec![rain("1+2", &["1", "2"])],
        vec![rain("1+2+3", &["1", "2", "3"])],
        vec![],
    ] {
        scheduled(&engine, patterns);
    }

    let shown = || -> Vec<(String, usize)> {
        let patterns = engine.cached_snapshot().unwrap().patterns;
        patterns
            .into_iter()
            .map(|pattern| {
                (
                    reported_id(&pattern.id).into(),
                    pattern.source_episodes.len(),
                )
            })
            .collect()
    };
    assert_eq!(shown(), [("1+2".into(), 3)]);

    disk.set_free(Some(0));
    scheduled(
        &engine,
        vec![
            rain("2+3", &["2", "3"]),
            sample_pattern("snow", &["4"], 0.5),
        ],
    );
    assert_eq!(shown(), [("1+2".into(), 3), ("snow".into(), 1)]);
}

/// The metrics must be computed from the merged patterns of all nodes, not only the local ones.
#[test]
fn engram_writes_its_metrics_and_alert_log_for_all_nodes() {
    let _guard = METRICS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = tempfile::tempdir().unwrap();
    let registry = metrics::init();
    let a = Store::in_memory().unwrap().space("default").unwrap();
    let b = Store::in_memory().unwrap().space("default").unwrap();
    let engine_a = engine(&a, folder.path());
    let engine_b = engine(&b, folder.path());
    scheduled(&engine_b, vec![sample_pattern("snow", &["3", "4"], 0.25)]);
    pull(&a, &b);

    engine_a
        .service
        .set_alert_log_path(folder.path().join("a.jsonl"));
    assert_eq!(
        engine_a.service.alert_log_path(),
        folder.path().join("a.jsonl")
    );
    let runs = registry.counter_value(metrics::CONSOLIDATION_RUNS_TOTAL);

    let bad = SemanticPattern {
        strength: f32::NAN,
        ..sample_pattern("bad", &["5"], 0.5)
    };
    let rain = SemanticPattern {
        strength: 1.0,
        ..sample_pattern("rain", &["1"], 0.5)
    };
    let run = scheduled(&engine_a, vec![rain, bad]);
    assert_eq!(
        registry.counter_value("engram_consolidation_runs_total"),
        runs + 1
    );
    let ours = Monitor::new(a.store(), "", None).unwrap().metrics(false);
    assert!(
        ours.unwrap()
            .contains(r#"feed_failures_total{space="default"} 1"#)
    );

    let gauges = [
        ("engram_consolidation_freshness_seconds", 0.0),
        ("engram_consolidation_novelty_gauge", 1.0),
        ("engram_consolidation_novelty_variance", 0.0625),
        ("engram_consolidation_citation_churn", 100.0),
        ("engram_consolidation_citations_current", 3.0),
    ];
    for (name, value) in gauges {
        assert_eq!(registry.gauge_value(name), Some(value), "{name}");
    }

    let log = fs::read_to_string(engine_a.service.alert_log_path()).unwrap();
    let mut lines: Vec<Value> = log
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(lines.len(), engine_a.service.recent_updates().len());
    for line in &mut lines {
        line["pattern_id"] = reported_id(line["pattern_id"].as_str().unwrap()).into();
        let time = line["generated_at"].take();
        assert!(time.as_str().unwrap().parse::<Timestamp>().unwrap() >= run.generated_at.0);
        assert!(time.as_str().unwrap().ends_with('Z'), "{time}");
    }

    let generated_at = engine_a.cached_snapshot().unwrap().generated_at;
    let line = |id, confidence, citations, novelty| {
        json!({
            "pattern_id": id, "confidence_delta": confidence, "citation_delta": citations, "novelty": novelty,
            "generated_at": null, "snapshot_generated_at": generated_at, "source": "scheduler",
        })
    };
    assert_eq!(
        lines,
        [line("rain", 0.5, 1, 1.0), line("snow", 0.25, 2, 0.5)]
    );
}

#[test]
fn each_sync_counts_in_the_metrics() {
    let [a, b] = [(); 2].map(|()| {
        let store = Store::in_memory().unwrap();
        store.space("default").unwrap();
        let config = Config {
            listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
            ..Config::default()
        };
        store.cluster().connect(config).unwrap();
        store
    });
    b.cluster().join(&a.cluster().invite(&[]).unwrap()).unwrap();

    let monitor = Monitor::new(&b, "b", None).unwrap();
    let sync = || {
        b.cluster().wait(Duration::from_secs(180)).unwrap();
        monitor.update();
        let metrics = monitor.metrics(false).unwrap();
        ["pulls", "received_bytes", "comparing_seconds"].map(|name| {
            let prefix = format!("consilience_peer_{name}_total{{");
            let line = metrics.lines().find(|line| line.starts_with(&prefix));
            let (_, value) = line.unwrap().rsplit_once(' ').unwrap();
            value.parse::<f64>().unwrap()
        })
    };
    for (first, second) in sync().into_iter().zip(sync()) {
        assert!(0.0 < first && first < second, "{first} {second}");
    }
}

#[test]
fn old_episodes_in_a_recent_pattern_do_not_bring_a_belief_back() {
    let _guard = METRICS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = tempfile::tempdir().unwrap();
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let mut engine = engine(&space, folder.path());
    let episode = Episode {
        when: date(),
        what: "wet".into(),
    };
    let old = ["1", "2", "3"].map(|id| (id.into(), episode.clone()));
    engine.episodes = MemoryStore(old.into());

    scheduled(&engine, vec![sample_pattern("rain", &["1"], 0.5)]);
    remove_the_belief(&space);
    scheduled(
        &engine,
        vec![sample_pattern("rain", &["2", "3", "new"], 0.5)],
    );
    assert!(engine.cached_snapshot().unwrap().patterns.is_empty());
}

#[test]
fn a_run_of_a_dropped_tenant_is_not_a_failure() {
    let _guard = METRICS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = tempfile::tempdir().unwrap();
    let store = Store::in_memory().unwrap();
    let engine = engine(&store.space("s").unwrap(), folder.path());
    store.cluster().force_drop_space("s").unwrap();

    let failures = || metrics::init().counter_value(metrics::CONSOLIDATION_FAILURES_TOTAL);
    let before = failures();
    scheduled(&engine, vec![sample_pattern("rain", &["1"], 0.5)]);
    assert_eq!(failures(), before);
}

#[test]
fn a_store_of_the_adapter_of_ed8b0d28_keeps_its_beliefs_and_removals() {
    let _guard = METRICS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = tempfile::tempdir().unwrap();
    let open = || Store::open(folder.path().join("store")).unwrap();
    let patterns = || {
        let found = [
            ("rain", ["1", "2"]),
            ("snow", ["3", "4"]),
            ("fog", ["5", "6"]),
        ];
        Vec::from(found.map(|(id, episodes)| sample_pattern(id, &episodes, 0.5)))
    };
    {
        let store = open();
        let service = InMemoryConsolidationService::default();
        let earlier = adapter_ed8b0d28::Adapter::open(&store, "s", service).unwrap();
        earlier.set_alert_log_path(folder.path().join("earlier.jsonl"));
        earlier.update_cache(&run(patterns()), ConsolidationCacheSource::Scheduler);
        assert_eq!(earlier.cached_snapshot().unwrap().patterns.len(), 3);

        let space = store.space("s").unwrap();
        space.remove("snow").unwrap();
        space.erase(["fog"], Duration::ZERO).unwrap();
        store.maintenance().retract_episodes("s", ["1"]).unwrap();
    }

    let space = open().space("s").unwrap();
    let current = engine(&space, folder.path());
    scheduled(&current, patterns());
    assert_eq!(space.inspect().ids().unwrap(), ["rain"]);
    let served = current.cached_snapshot().unwrap().patterns;
    assert_eq!(served[0].source_episodes, ["2"]);
}
