//! Tests feeds, through which engines report all their patterns after each run.

use consilience::{ErrorKind, Observation, Space, Store};

use crate::support::pull;

fn rain(episodes: &[&str]) -> Observation {
    Observation::new("rain")
        .episodes(episodes)
        .embedding("rain", &[1.0, 0.5])
        .confidence(0.5)
}

fn episodes(space: &Space) -> Vec<String> {
    let pattern = space.get("rain").unwrap();
    pattern
        .iter()
        .flat_map(|pattern| &pattern.episodes)
        .map(ToString::to_string)
        .collect()
}

#[test]
fn a_repeated_report_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let other = Store::in_memory().unwrap().space("s").unwrap();
    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    assert_eq!(
        space
            .feed("engine")
            .unwrap()
            .report([rain(&["1", "2"])])
            .unwrap()
            .changed,
        1
    );

    // Another node retracts an episode and changes the description.
    pull(&other, &space);
    other.retract("rain", ["1"]).unwrap();
    other
        .observe(Observation::new("rain").embedding("showers", &[0.0, 1.0]))
        .unwrap();
    pull(&space, &other);
    let root = space.replication().root().unwrap();
    let versions = space.replication().versions().unwrap();
    drop(space);

    // The engine restarts and rediscovers its patterns one by one.
    let space = Store::open(folder.path()).unwrap().space("s").unwrap();
    let feed = space.feed("engine").unwrap();
    for report in [vec![], vec![rain(&["1", "2"])]] {
        assert_eq!(feed.report(report).unwrap().changed, 0);
        assert_eq!(
            (
                space.replication().root().unwrap(),
                space.replication().versions().unwrap()
            ),
            (root, versions.clone())
        );
    }

    // Only the new episode is added.
    assert_eq!(feed.report([rain(&["1", "2", "3"])]).unwrap().changed, 1);
    assert_eq!(episodes(&space), ["2", "3"]);
    assert_eq!(
        space.get("rain").unwrap().unwrap().label.unwrap(),
        "showers"
    );
}

#[test]
fn a_removed_pattern_returns_if_most_episodes_are_new() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let feed = space.feed("engine").unwrap();
    assert_eq!(feed.report([rain(&["1", "2"])]).unwrap().changed, 1);
    space.remove("rain").unwrap();
    for report in [
        rain(&["1"]),
        rain(&["1", "2", "3"]),
        rain(&["2", "3"]).confidence(0.9),
    ] {
        assert_eq!(feed.report([report]).unwrap().changed, 0);
        assert!(space.is_empty().unwrap());
    }

    assert_eq!(
        feed.report([rain(&["1", "2", "3", "4", "5"])])
            .unwrap()
            .changed,
        1
    );
    assert_eq!(episodes(&space), ["3", "4", "5"]);
    let pattern = space.get("rain").unwrap().unwrap();
    assert_eq!(
        (
            pattern.label.unwrap().as_str(),
            pattern.embedding.unwrap().len()
        ),
        ("rain", 2)
    );
}

#[test]
fn a_bad_pattern_does_not_block_the_others() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let feed = space.feed("engine").unwrap();
    let good = |number: u32| {
        Observation::new(format!("p-{number}"))
            .episodes(["1"])
            .confidence(1.000_000_1)
    };
    let bad = [
        Observation::new("x".repeat(300)),
        Observation::new("nan").confidence(f64::NAN),
    ];

    let report = feed
        .report((0..300).map(good).chain(bad).chain([good(300)]))
        .unwrap();
    assert_eq!((report.changed, space.len().unwrap()), (301, 301));
    let refused: Vec<&str> = report.refused.iter().map(|(id, _)| id.as_str()).collect();
    assert_eq!(refused, ["x".repeat(300).as_str(), "nan"]);
    assert!(
        report
            .refused
            .iter()
            .all(|(_, error)| error.kind() == ErrorKind::Invalid)
    );
    assert_eq!(space.feed("a/b").err().unwrap().kind(), ErrorKind::Invalid);
}

/// Older feeds made ordinary writes, and recorded which events were theirs in a separate space.
#[test]
fn writes_of_an_older_feed_still_count_as_automatic() {
    let store = Store::in_memory().unwrap();
    let space = store.space("s").unwrap();
    space
        .observe(rain(&["1", "2", "3"]).text("It rains."))
        .unwrap();
    let versions = serde_json::to_value(space.replication().versions().unwrap()).unwrap();
    let (actor, _) = versions["dots"].as_object().unwrap().iter().next().unwrap();
    let event = format!("\0event-{:016x}-1", actor.parse::<u64>().unwrap());
    let memory = Observation::new("rain").episodes(["1", "2", "3", &event]);
    let memory = memory.embedding("digest digest", &[0.0]);
    store
        .space(".feed/s/engine")
        .unwrap()
        .observe(memory)
        .unwrap();

    // A user retracts one episode and adds another.
    space.retract("rain", ["1"]).unwrap();
    space.cite("rain", ["9"]).unwrap();

    let feed = space.feed("engine").unwrap();
    assert_eq!(episodes(&space), ["2", "3", "9"]);
    assert_eq!(
        feed.report([rain(&["1", "2", "3"]).text("It pours.")])
            .unwrap()
            .changed,
        1
    );
    assert_eq!(episodes(&space), ["2", "3", "9"]);
    assert_eq!(
        space.get("rain").unwrap().unwrap().text.unwrap(),
        "It pours."
    );

    space.retract("rain", ["9"]).unwrap();
    let other = store.space("s").unwrap().feed("another").unwrap();
    space.remove("rain").unwrap();
    assert_eq!(other.report([rain(&["1", "2", "3"])]).unwrap().changed, 0);
}
