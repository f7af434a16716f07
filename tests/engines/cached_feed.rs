//! Tests `CachedFeed`: its cache, its behavior when the store fails, and its metrics.

use std::sync::Arc;

use consilience::storage::TemporaryFiles;
use consilience::testing::store_with_log;
use consilience::{
    CachedFeed, ErrorKind, ErrorReason, Monitor, Observation, Pattern, Space, Store,
};

use crate::support::pull;

const RAIN: [f32; 3] = [1.0, 0.0, 0.0];
const SNOW: [f32; 3] = [0.0, 1.0, 0.0];
const HAIL: [f32; 3] = [0.0, 0.0, 1.0];

/// An engine whose statistics are the number of the run.
type Engine = CachedFeed<Pattern, u32>;

fn engine(space: &Space) -> Engine {
    let feed = space.feed("engine").unwrap().by_meaning().unwrap();
    CachedFeed::new(feed, |belief| Some(belief.clone()))
}

/// An observation with one episode for each character of `episodes`.
fn pattern(id: &str, episodes: &str, embedding: [f32; 3]) -> Observation {
    Observation::new(id)
        .episodes(episodes.chars().map(String::from))
        .embedding(id, &embedding)
        .confidence(0.5)
}

fn store_run(engine: &Engine, run: &[Observation]) {
    assert_eq!(engine.report(run.to_vec(), 1).unwrap().refused, []);
}

fn fail_run(engine: &Engine, run: &[Observation]) {
    let error = engine.report(run.to_vec(), 2).unwrap_err();
    assert_eq!(error.reason(), Some(ErrorReason::DiskFull));
}

/// Formats each belief as `id:episodes`.
fn shown(engine: &Engine) -> Vec<String> {
    let format = |belief: &Pattern| {
        let episodes: String = belief.episodes.iter().map(ToString::to_string).collect();
        format!("{}:{episodes}", belief.id)
    };
    engine.snapshot().beliefs.iter().map(format).collect()
}

fn store_on_disk() -> (Store, Space, TemporaryFiles) {
    let disk = TemporaryFiles::default();
    let store = store_with_log(disk.clone()).unwrap();
    let space = store.space("default").unwrap();
    (store, space, disk)
}

#[test]
fn stored_and_unsaved_patterns_are_grouped_at_the_threshold_of_the_space() {
    let (_store, space, disk) = store_on_disk();
    let engine = engine(&space);
    space.observe(pattern("rain", "1", RAIN)).unwrap();
    space
        .observe(pattern("fog", "2", [0.87, 0.493, 0.0]))
        .unwrap();
    assert_eq!(shown(&engine).len(), 1);

    space.inspect().set_belief_threshold(0.95).unwrap();
    assert_eq!(shown(&engine), ["fog:2", "rain:1"]);

    disk.set_free(Some(0));
    fail_run(&engine, &[pattern("wind", "3", [0.87, 0.0, 0.493])]);
    assert_eq!(shown(&engine), ["fog:2", "rain:1", "wind:3"]);
}

#[test]
fn the_cache_is_rebuilt_only_after_a_local_or_remote_change() {
    let [here, there] = [(); 2].map(|()| Store::in_memory().unwrap().space("default").unwrap());
    let local = engine(&here);
    assert_eq!(local.snapshot().stats, 0);

    store_run(&local, &[pattern("rain", "12", RAIN)]);
    let first = local.snapshot();
    assert_eq!((first.beliefs.len(), first.stats), (1, 1));
    store_run(&local, &[pattern("rain", "12", RAIN)]);
    assert!(Arc::ptr_eq(&first.beliefs, &local.snapshot().beliefs));

    store_run(&engine(&there), &[pattern("snow", "3", SNOW)]);
    pull(&here, &there);
    assert_eq!(shown(&local), ["rain:12", "snow:3"]);
}

#[test]
fn unsaved_patterns_join_the_belief_with_the_same_meaning() {
    let (_, space, disk) = store_on_disk();
    let engine = engine(&space);
    store_run(&engine, &[pattern("rain", "12", RAIN)]);

    disk.set_free(Some(0));
    let run = [
        pattern("drizzle", "234", RAIN).confidence(0.75),
        pattern("snow", "5", SNOW),
        pattern("sleet", "56", SNOW),
    ];
    fail_run(&engine, &run);
    assert_eq!(shown(&engine), ["rain:1234", "snow:56"]);
    let snapshot = engine.snapshot();
    let confidence = snapshot.beliefs[0].confidence.unwrap().max;
    assert!((confidence - 0.75).abs() < 1e-6, "{confidence}");
    assert_eq!(snapshot.stats, 2);
    assert_eq!(space.len().unwrap(), 1);

    disk.set_free(None);
    store_run(&engine, &run);
    assert_eq!(shown(&engine), ["rain:1234", "snow:56"]);
    assert_eq!(space.len().unwrap(), 2);
}

#[test]
fn nothing_removed_or_retracted_shows_while_the_disk_is_full() {
    for is_by_meaning in [true, false] {
        let (_, space, disk) = store_on_disk();
        let open = || {
            if is_by_meaning {
                return engine(&space);
            }
            CachedFeed::new(space.feed("engine").unwrap(), |belief| Some(belief.clone()))
        };
        let engine = open();
        store_run(
            &engine,
            &[pattern("rain", "123", RAIN), pattern("snow", "45", SNOW)],
        );
        space.remove("rain").unwrap();
        space.retract("snow", ["5"]).unwrap();

        disk.set_free(Some(0));
        let run = [
            pattern("rain", "123", RAIN),
            pattern("drizzle", "237", RAIN),
            pattern("snow", "456", SNOW),
            pattern("hail", "8", HAIL),
        ];
        // The second engine starts while the disk is full.
        for engine in [engine, open()] {
            fail_run(&engine, &run);
            assert_eq!(shown(&engine), ["hail:8", "snow:46"], "{is_by_meaning}");
        }
    }
}

#[test]
fn a_removal_also_applies_to_an_earlier_unsaved_report() {
    let (_, space, disk) = store_on_disk();
    let engine = engine(&space);
    store_run(&engine, &[pattern("rain", "123", RAIN)]);
    disk.set_free(Some(0));
    fail_run(
        &engine,
        &[pattern("drizzle", "1234", RAIN), pattern("snow", "5", SNOW)],
    );
    assert_eq!(shown(&engine), ["rain:1234", "snow:5"]);

    disk.set_free(None);
    space.remove("rain").unwrap();
    assert_eq!(shown(&engine), ["snow:5"]);
    assert!(
        space.get("snow").unwrap().is_some(),
        "the report is retried"
    );
}

#[test]
fn a_closed_store_serves_the_last_beliefs_and_nothing_unsaved() {
    let (store, space, disk) = store_on_disk();
    let engine = engine(&space);
    store_run(&engine, &[pattern("rain", "1", RAIN)]);
    disk.set_free(Some(0));
    fail_run(&engine, &[pattern("snow", "2", SNOW)]);

    store.close();
    let error = engine.report([pattern("hail", "3", HAIL)], 3).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed);
    assert_eq!(shown(&engine), ["rain:1"]);
}

#[test]
fn int8_quantizes_the_stored_embeddings() {
    let space = Store::in_memory().unwrap().space("default").unwrap();
    store_run(
        &engine(&space).int8(),
        &[pattern("rain", "1", [1.0, 0.3, 0.0])],
    );
    let embedding = space.get("rain").unwrap().unwrap().embedding.unwrap();
    let error = (embedding[1] - 0.3).abs();
    assert!(0.0 < error && error <= 1.0 / 254.0, "{error}");
}

#[test]
fn metrics_are_labeled_with_the_space() {
    let store = Store::in_memory().unwrap();
    let [a, b, _] = ["a", "b", "no-feed"].map(|name| store.space(name).unwrap());
    let monitor = Monitor::new(&store, "node", None).unwrap();
    assert!(!monitor.metrics(false).unwrap().contains("feed_reports"));

    let engine_a = engine(&a);
    store_run(&engine_a, &[pattern("rain", "1", RAIN)]);
    store_run(&engine(&b), &[pattern("rain", "1", RAIN)]);
    monitor.update();

    let invalid = pattern("snow", "2", SNOW).confidence(f64::NAN);
    let report = engine_a.report([invalid.clone(), invalid], 2).unwrap();
    assert_eq!(report.refused.len(), 2);
    assert_eq!(engine_a.counters().failures, 1);

    let remote = Store::in_memory().unwrap().space("a").unwrap();
    remote.observe(pattern("rain", "3", SNOW)).unwrap();
    pull(&a, &remote);
    monitor.update();

    let metrics = monitor.metrics(false).unwrap();
    for sample in [
        r#"conflicts{space="a",kind="descriptions"} 1"#,
        r#"conflicts{space="b",kind="descriptions"} 0"#,
        r#"beliefs{space="b"} 1"#,
        r#"feed_reports_total{space="a"} 2"#,
        r#"feed_reports_total{space="b"} 1"#,
        r#"feed_failures_total{space="a"} 1"#,
        r#"feed_failures_total{space="b"} 0"#,
        r#"feed_refused_patterns_total{space="a"} 2"#,
        "node_feed_failures_total 1",
        "node_feed_refused_patterns_total 2",
    ] {
        let line = format!("\nconsilience_{sample}\n");
        assert!(metrics.contains(&line), "{sample} is missing:\n{metrics}");
    }
    assert!(!metrics.contains(r#"beliefs{space="no-feed"}"#));
}
